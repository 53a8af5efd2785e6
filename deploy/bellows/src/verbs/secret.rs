//! `bellows secret`.

use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};

use bellows_appfile::saved_text;
use bellows_proto::operator::{ObjectRequest, Secret, SetSecretRequest, TenantRequest};
use bellows_types::app::mounts::MAX_SECRET_BYTES;
use clap::Subcommand;
use serde_json::json;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::output::views::SecretView;
use crate::password;
use crate::tenant_scope::TenantFlags;

#[derive(Subcommand, Debug)]
pub enum SecretCommand {
    /// Store a secret from a prompt, a file or standard input, and roll it out to the apps that use it
    ///
    /// Text is stored as UTF-8 without a byte order mark. Line ends after a single line are dropped.
    #[command(
        after_help = "Examples:\n  bellows secret set db-password\n  bellows secret set tls-key --file tls.key\n\nJSON: {secret, tenant, version, at_unix_ms, apps}"
    )]
    Set {
        /// Name within the tenant
        name: String,
        /// Read the value from this file
        #[arg(short, long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Accept any bytes, and store them unchanged
        #[arg(long)]
        binary: bool,
    },
    /// List secrets, without their values
    #[command(
        after_help = "Example:\n  bellows secret ls\n\nJSON: a list of {secret, tenant, version, at_unix_ms, apps}"
    )]
    Ls(TenantFlags),
    /// Remove a secret that no app uses, with all its versions
    #[command(after_help = "Example:\n  bellows secret rm db-password\n\nJSON: {secret}")]
    Rm {
        /// Name within the tenant
        name: String,
    },
}

pub async fn run(command: SecretCommand, globals: &Globals) -> Result<(), Failure> {
    let (mut connection, tenant) = (Connection::open(globals)?, globals.tenant.clone());
    match command {
        SecretCommand::Set { name, file, binary } => {
            let request =
                SetSecretRequest { keep_files_of: Vec::new(), tenant, name, value: read(file.as_deref(), binary)? };
            let secret = connection.call(async |client| client.set_secret(request.clone()).await).await?;
            let released = if secret.apps.is_empty() {
                String::new()
            } else {
                format!("; rolling out to {}", secret.apps.join(", "))
            };
            for app in &secret.apps_in_rollout {
                output::message!(
                    "note: app {app} keeps the old value until its unfinished rollout succeeds. If that is failing, run \
                     `bellows rollback {app}` and set the secret again"
                );
            }
            output::result(
                globals,
                &SecretView::from(secret.clone()),
                &format!("{} is at version {}{released}", secret.name, secret.version),
            )
        }
        SecretCommand::Ls(tenants) => list(tenants, &mut connection, globals).await,
        SecretCommand::Rm { name } => {
            connection
                .call(async |client| {
                    client.remove_secret(ObjectRequest { tenant: tenant.clone(), name: name.clone() }).await
                })
                .await?;
            output::result(globals, &json!({ "secret": name }), &format!("{name} removed"))
        }
    }
}

async fn list(tenants: TenantFlags, connection: &mut Connection, globals: &Globals) -> Result<(), Failure> {
    let scope = tenants.or_current(connection, globals).await?;
    let request = TenantRequest { tenant: scope.requested() };
    let secrets = connection.call(async |client| client.list_secrets(request.clone()).await).await?.secrets;
    if globals.json() {
        return output::json(&Vec::from_iter(secrets.into_iter().map(SecretView::from)));
    }
    let mut table = scope.table(&["SECRET", ">VERSION", "SET", "APPS"]);
    for Secret { tenant, name, version, at_unix_ms, apps, .. } in secrets {
        table
            .row(scope.cells(&tenant, vec![name, version.to_string(), output::local_time(at_unix_ms), apps.join(",")]));
    }
    scope.print(&table, "secrets", "`bellows secret set NAME` stores one.")
}

fn read(file: Option<&Path>, binary: bool) -> Result<Vec<u8>, Failure> {
    let source: Box<dyn Read> = match file.filter(|path| *path != Path::new("-")) {
        Some(path) => Box::new(
            std::fs::File::open(path)
                .map_err(|error| Failure::not_found(format!("cannot read {}: {error}", path.display())))?,
        ),
        None if std::io::stdin().is_terminal() => return password::read("secret", false).map(String::into_bytes),
        None => Box::new(std::io::stdin()),
    };
    let mut value = Vec::new();
    if source.take(MAX_SECRET_BYTES as u64 + 1).read_to_end(&mut value)? > MAX_SECRET_BYTES {
        return Err(Failure::usage("the value is larger than 512 KiB")
            .hint("keep the data in a volume or an image, and only its key in a secret"));
    }
    if !binary {
        let text = saved_text::decode(&value).ok_or_else(|| {
            Failure::usage("the value is binary, or text in another encoding than UTF-8")
                .hint("convert it, or pass --binary")
        })?;
        value = saved_text::secret_value(&text).into();
    }
    if value.is_empty() {
        Err(Failure::usage("the value is empty").hint("check the file or the command before the pipe"))
    } else {
        Ok(value)
    }
}
