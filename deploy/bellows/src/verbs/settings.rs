//! `bellows settings`.

use std::path::PathBuf;

use bellows_linux::{capabilities, syscalls};
use bellows_proto::operator::UpdateSettingsRequest;
use bellows_proto::types::{AccessSettings, AcmeSettings, Permission, Settings};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub enum SettingsCommand {
    /// List the settings that differ from the defaults
    #[command(
        after_help = "Example:\n  bellows settings ls\n\nJSON: [{setting, tenant, name}]; tenant is null for all tenants"
    )]
    Ls,
    /// Allow apps a capability, a system call or a host folder, set the authority for `tls: auto`, or require a log-in
    #[command(
        after_help = "Examples:\n  bellows settings add --allow-capability ops:sys_ptrace\n  bellows settings add --acme-email ops@example.org\n\nJSON: as `bellows settings ls`"
    )]
    Add {
        #[command(flatten)]
        allow: AllowFlags,
        #[command(flatten)]
        acme: AcmeFlags,
        #[command(flatten)]
        access: AccessFlags,
    },
    /// Withdraw a permission, or reset a setting; apps that have the permission keep running until they are applied again
    #[command(
        after_help = "Example:\n  bellows settings rm --allow-capability ops:sys_ptrace\n\nEach flag undoes what it does in `bellows settings add`.\n\nJSON: as `bellows settings ls`",
        mut_arg("require_login", |flag| flag.help("Show the dashboard without a log-in again; refused while there are users, tokens of a tenant, or --require-metrics-token")),
        mut_arg("require_metrics_token", |flag| flag.help("Serve /metrics and /targets without a token again"))
    )]
    Rm {
        #[command(flatten)]
        allow: AllowFlags,
        #[command(flatten)]
        acme: AcmeResetFlags,
        #[command(flatten)]
        access: AccessFlags,
    },
}

#[derive(Args, Debug)]
pub struct AcmeFlags {
    /// Directory of the ACME authority; after a change, all certificates are requested again [default: Let's Encrypt]
    #[arg(long, value_name = "URL", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    acme_directory: Option<String>,

    /// Further root certificates for connections to that directory, in PEM
    #[arg(long, value_name = "FILE")]
    acme_ca: Option<PathBuf>,

    /// Contact address of the cluster's account at the authority
    #[arg(long, value_name = "ADDRESS", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    acme_email: Option<String>,
}

#[derive(Args, Debug)]
pub struct AcmeResetFlags {
    /// Request certificates from Let's Encrypt
    #[arg(long)]
    acme_directory: bool,

    /// Trust only the controllers' system certificates for the directory
    #[arg(long)]
    acme_ca: bool,

    /// Give the authority no contact address
    #[arg(long)]
    acme_email: bool,
}

#[derive(Args, Debug)]
pub struct AccessFlags {
    /// The dashboard shows nothing without a log-in; the first user turns this on
    #[arg(long)]
    require_login: bool,
    /// /metrics and /targets need an API token with the action `monitor`
    #[arg(long)]
    require_metrics_token: bool,
    /// Host name on which several tenants may have routes; can be repeated
    #[arg(long = "shared-host", value_name = "HOST")]
    shared_hosts: Vec<String>,
}

impl AcmeFlags {
    fn read(self) -> Result<AcmeSettings, Failure> {
        let read = |path: PathBuf| match std::fs::read_to_string(&path) {
            Ok(pem) if pem.is_empty() => {
                Err(Failure::usage(format!("{} is empty", path.display())).hint("pass certificates in PEM"))
            }
            Ok(pem) => Ok(pem),
            Err(error) => Err(Failure::not_found(format!("cannot read {}: {error}", path.display()))),
        };
        Ok(AcmeSettings {
            directory: self.acme_directory.unwrap_or_default(),
            ca_pem: self.acme_ca.map(read).transpose()?.unwrap_or_default(),
            email: self.acme_email.unwrap_or_default(),
        })
    }
}

/// The controller resets each field that is not empty.
impl From<AcmeResetFlags> for AcmeSettings {
    fn from(flags: AcmeResetFlags) -> Self {
        let mark = |is_reset| if is_reset { "reset".to_owned() } else { String::new() };
        Self { directory: mark(flags.acme_directory), ca_pem: mark(flags.acme_ca), email: mark(flags.acme_email) }
    }
}

fn to_wire(allow: AllowFlags, acme: AcmeSettings, access: AccessFlags) -> Option<Settings> {
    let acme = Some(acme).filter(|acme| *acme != AcmeSettings::default());
    let AccessFlags { require_login, require_metrics_token, shared_hosts } = access;
    let access = Some(AccessSettings { require_login, require_metrics_token, shared_hosts })
        .filter(|access| *access != AccessSettings::default());
    Some(Settings { acme, access, ..allow.into() })
}

#[derive(Args, Debug)]
pub struct AllowFlags {
    /// Additional Linux capability that apps of one tenant, or of all, may request with `add_capabilities`; can be repeated
    #[arg(long = "allow-capability", value_name = "[TENANT:]NAME", value_parser = allowed_capability)]
    allowed_capabilities: Vec<Permission>,

    /// Additional system call that apps of one tenant, or of all, may request with `add_calls`; can be repeated
    #[arg(long = "allow-call", value_name = "[TENANT:]NAME", value_parser = allowed_call)]
    allowed_calls: Vec<Permission>,

    /// Folder of the nodes that apps of one tenant, or of all, may mount read-only with `host_folders`; can be repeated
    #[arg(long = "allow-host-folder", value_name = "[TENANT:]PATH", value_parser = allowed_folder)]
    allowed_folders: Vec<Permission>,

    /// The same for a folder that apps may also change
    #[arg(long = "allow-writable-host-folder", value_name = "[TENANT:]PATH", value_parser = allowed_folder)]
    allowed_writable_folders: Vec<Permission>,
}

fn allowed_capability(text: &str) -> Result<Permission, String> {
    allowance(text, &capabilities::grantable().collect::<Vec<_>>())
}

fn allowed_call(text: &str) -> Result<Permission, String> {
    allowance(text, &syscalls::GRANTABLE)
}

/// `available` has the names that the runtime supports.
fn allowance(text: &str, available: &[&str]) -> Result<Permission, String> {
    let (tenant, name) = match text.split_once(':') {
        Some((tenant, name)) => (Some(tenant.to_owned()), name),
        None => (None, text),
    };
    match available.contains(&name) {
        true => Ok(Permission { tenant, name: name.to_owned() }),
        false => Err(format!("\"{name}\" cannot be allowed; available: {}", available.join(", "))),
    }
}

fn allowed_folder(text: &str) -> Result<Permission, String> {
    let (tenant, path) = text
        .split_once(':')
        .filter(|_| !text.starts_with('/'))
        .map_or((None, text), |(tenant, path)| (Some(tenant), path));
    match path.starts_with('/') && !path.split('/').any(|part| part == "..") {
        true => Ok(Permission { tenant: tenant.map(str::to_owned), name: path.to_owned() }),
        false => Err("expected an absolute path without `..`, for example /srv/media".to_owned()),
    }
}

impl From<AllowFlags> for Settings {
    fn from(flags: AllowFlags) -> Self {
        Self {
            capabilities: flags.allowed_capabilities,
            calls: flags.allowed_calls,
            host_folders: flags.allowed_folders,
            writable_host_folders: flags.allowed_writable_folders,
            ..Self::default()
        }
    }
}

pub async fn run(command: SettingsCommand, globals: &Globals) -> Result<(), Failure> {
    let request = match command {
        SettingsCommand::Ls => UpdateSettingsRequest::default(),
        SettingsCommand::Add { allow, acme, access } => {
            UpdateSettingsRequest { add: to_wire(allow, acme.read()?, access), remove: None }
        }
        SettingsCommand::Rm { allow, acme, access } => {
            UpdateSettingsRequest { add: None, remove: to_wire(allow, acme.into(), access) }
        }
    };
    let mut connection = Connection::open(globals)?;
    let settings = connection.call(async |client| client.update_settings(request.clone()).await).await?;
    let rows = output::views::setting_rows(settings).into_iter();
    if globals.json() {
        return output::json(
            &rows
                .map(|(setting, tenant, name)| json!({ "setting": setting, "tenant": tenant, "name": name }))
                .collect::<Vec<_>>(),
        );
    }
    let mut table = Table::new(&["SETTING", "TENANT", "NAME"]);
    rows.for_each(|(setting, tenant, name)| {
        table.row(vec![setting.to_owned(), tenant.unwrap_or("all".to_owned()), name])
    });
    table.print("apps may use nothing beyond the defaults")
}
