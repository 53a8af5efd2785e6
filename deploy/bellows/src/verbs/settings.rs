//! `bellows settings`.

use bellows_controller::{PermittedOption, PermittedOptions, settings_to_wire};
use bellows_proto::operator::UpdateSettingsRequest;
use bellows_runtime::names;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub enum SettingsCommand {
    /// List what apps may use beyond the defaults
    #[command(
        after_help = "Example:\n  bellows settings ls\n\nJSON: [{setting, tenant, name}]; tenant is null for all tenants"
    )]
    Ls,
    /// Allow apps a capability, a system call or a host folder
    #[command(
        after_help = "Example:\n  bellows settings add --allow-capability ops:sys_ptrace\n\nJSON: as `bellows settings ls`"
    )]
    Add(AllowFlags),
    /// Withdraw a permission; apps that have it keep running until they are applied again
    #[command(
        after_help = "Example:\n  bellows settings rm --allow-capability ops:sys_ptrace\n\nJSON: as `bellows settings ls`"
    )]
    Rm(AllowFlags),
}

#[derive(Args, Debug)]
pub struct AllowFlags {
    /// Additional Linux capability that apps of one tenant, or of all, may request with `add_capabilities`; can be repeated
    #[arg(long = "allow-capability", value_name = "[TENANT:]NAME", value_parser = allowed_capability)]
    allowed_capabilities: Vec<PermittedOption>,

    /// Additional system call that apps of one tenant, or of all, may request with `add_calls`; can be repeated
    #[arg(long = "allow-call", value_name = "[TENANT:]NAME", value_parser = allowed_call)]
    allowed_calls: Vec<PermittedOption>,

    /// Folder of the nodes that apps of one tenant, or of all, may mount read-only with `host_folders`; can be repeated
    #[arg(long = "allow-host-folder", value_name = "[TENANT:]PATH", value_parser = allowed_folder)]
    allowed_folders: Vec<PermittedOption>,

    /// The same for a folder that apps may also change
    #[arg(long = "allow-writable-host-folder", value_name = "[TENANT:]PATH", value_parser = allowed_folder)]
    allowed_writable_folders: Vec<PermittedOption>,
}

fn allowed_capability(text: &str) -> Result<PermittedOption, String> {
    allowance(text, &names::grantable_capabilities().collect::<Vec<_>>())
}

fn allowed_call(text: &str) -> Result<PermittedOption, String> {
    allowance(text, &names::grantable_syscalls().collect::<Vec<_>>())
}

/// `available` has the names that the runtime supports.
fn allowance(text: &str, available: &[&str]) -> Result<PermittedOption, String> {
    let (tenant, name) = match text.split_once(':') {
        Some((tenant, name)) => (Some(tenant.to_owned()), name),
        None => (None, text),
    };
    match available.contains(&name) {
        true => Ok(PermittedOption { tenant, name: name.to_owned() }),
        false => Err(format!("\"{name}\" cannot be allowed; available: {}", available.join(", "))),
    }
}

fn allowed_folder(text: &str) -> Result<PermittedOption, String> {
    let (tenant, path) = text
        .split_once(':')
        .filter(|_| !text.starts_with('/'))
        .map_or((None, text), |(tenant, path)| (Some(tenant), path));
    match path.starts_with('/') && !path.split('/').any(|part| part == "..") {
        true => Ok(PermittedOption { tenant: tenant.map(str::to_owned), name: path.to_owned() }),
        false => Err("expected an absolute path without `..`, for example /srv/media".to_owned()),
    }
}

impl From<AllowFlags> for PermittedOptions {
    fn from(flags: AllowFlags) -> Self {
        Self {
            capabilities: flags.allowed_capabilities,
            calls: flags.allowed_calls,
            host_folders: flags.allowed_folders,
            writable_host_folders: flags.allowed_writable_folders,
        }
    }
}

pub async fn run(command: SettingsCommand, globals: &Globals) -> Result<(), Failure> {
    let request = match command {
        SettingsCommand::Ls => UpdateSettingsRequest::default(),
        SettingsCommand::Add(flags) => {
            UpdateSettingsRequest { add: Some(settings_to_wire(flags.into())), remove: None }
        }
        SettingsCommand::Rm(flags) => UpdateSettingsRequest { add: None, remove: Some(settings_to_wire(flags.into())) },
    };
    let settings =
        Connection::open(globals)?.call(async |client| client.update_settings(request.clone()).await).await?;
    let lists = [
        ("allow-capability", settings.capabilities),
        ("allow-call", settings.calls),
        ("allow-host-folder", settings.host_folders),
        ("allow-writable-host-folder", settings.writable_host_folders),
    ];
    let rows =
        lists.into_iter().flat_map(|(setting, list)| list.into_iter().map(move |one| (setting, one.tenant, one.name)));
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
