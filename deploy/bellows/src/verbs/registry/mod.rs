//! `bellows registry`.

mod docker_config;

use std::path::{Path, PathBuf};

use bellows_proto::operator::update_registry_request::Update;
use bellows_proto::operator::{ListRegistriesRequest, Registry, RegistryLogin, RegistryLogout, UpdateRegistryRequest};
use bellows_proto::types::RegistryOptions;
use bellows_registry::registry_host;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table, views};
use crate::tenant_scope::TenantFlags;

const LOGIN: &str = "\
The controller checks the password with the registry and stores it encrypted. Apps of all tenants can use it, unless it is stored for a tenant that has users.

Examples:
  bellows registry login registry.example.org                 use the result of `docker login`
  bellows registry login registry.example.org -u deploy       ask for the password
  echo \"$TOKEN\" | bellows registry login registry.example.org -u deploy --password-stdin

JSON: as one entry of `bellows registry ls`";

const LOGOUT: &str = "\
Example:
  bellows registry logout registry.example.org

JSON: as one entry of `bellows registry ls`";

const SET: &str = "\
Replaces all settings of the registry, and keeps its credentials. A mirror has its own settings and credentials.

Examples:
  bellows registry set registry.example.org --ca company-ca.pem
  bellows registry set localhost:5000 --plain-http
  bellows registry set docker.io --mirror mirror.example.org

JSON: as one entry of `bellows registry ls`";

const LS: &str = "\
Example:
  bellows registry ls

JSON: a list of {registry, tenant, username, plain_http, private_ca, mirrors, blocked}";

#[derive(Subcommand, Debug)]
pub enum RegistryCommand {
    /// Store the password of a registry in the cluster
    #[command(after_help = LOGIN)]
    Login(LoginArgs),
    /// Remove the password of a registry
    #[command(after_help = LOGOUT)]
    Logout(HostArgument),
    /// Set how the cluster connects to a registry
    #[command(after_help = SET)]
    Set(RegistrySetArgs),
    /// List registries with credentials or settings
    #[command(after_help = LS)]
    Ls(TenantFlags),
}

#[derive(Args, Debug)]
pub struct HostArgument {
    /// The registry's host, with its port unless that is the default; docker.io for Docker Hub
    #[arg(value_name = "REGISTRY", value_parser = registry_host)]
    host: String,
}

#[derive(Args, Debug)]
pub struct LoginArgs {
    #[command(flatten)]
    registry: HostArgument,

    /// User name [default: name and password from ~/.docker/config.json]
    #[arg(short, long, value_name = "NAME")]
    username: Option<String>,

    /// Read the password from standard input
    #[arg(long, requires = "username")]
    password_stdin: bool,
}

#[derive(Args, Debug)]
pub struct RegistrySetArgs {
    #[command(flatten)]
    registry: HostArgument,

    /// PEM file with certificate authorities to trust for this registry
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,

    /// Connect without TLS; passwords and images are then readable on the network
    #[arg(long, conflicts_with = "ca")]
    plain_http: bool,

    /// Registry to try first; can be repeated
    #[arg(long = "mirror", value_name = "HOST[/PREFIX]")]
    mirrors: Vec<String>,

    /// Never connect to this registry, only to its mirrors
    #[arg(long)]
    blocked: bool,
}

pub async fn run(command: RegistryCommand, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let (update, HostArgument { host }) = match command {
        RegistryCommand::Login(arguments) => (Update::Login(credentials(&arguments)?), arguments.registry),
        RegistryCommand::Logout(registry) => (Update::Logout(RegistryLogout {}), registry),
        RegistryCommand::Set(RegistrySetArgs { registry, ca, plain_http, mirrors, blocked }) => {
            let ca_pem = ca.as_deref().map(read_certificates).transpose()?.unwrap_or_default();
            (Update::Options(RegistryOptions { plain_http, ca_pem, mirrors, blocked }), registry)
        }
        RegistryCommand::Ls(tenants) => {
            let all = connection
                .call(async |client| client.list_registries(ListRegistriesRequest {}).await)
                .await?
                .registries;
            return if globals.json() {
                output::json(&all.into_iter().map(as_json).collect::<Value>())
            } else {
                tenants.all(&connection).print(
                    &table(all),
                    "registries with credentials or settings",
                    "Public images need none.",
                )
            };
        }
    };
    let request = UpdateRegistryRequest { tenant: connection.named_tenant(), host, update: Some(update) };
    let registry = connection.call(async |client| client.update_registry(request.clone()).await).await?;
    if matches!(request.update, Some(Update::Login(_))) {
        super::access::warn_if_shared("password", &registry.tenant, globals);
    }
    if globals.json() { output::json(&as_json(registry)) } else { table(vec![registry]).print("") }
}

fn credentials(arguments: &LoginArgs) -> Result<RegistryLogin, Failure> {
    match arguments.username.clone() {
        Some(username) => {
            Ok(RegistryLogin { username, password: crate::password::read("password", arguments.password_stdin)? })
        }
        None => docker_config::credentials(&arguments.registry.host),
    }
}

/// Checked here too, so that a private key is never sent.
fn read_certificates(path: &Path) -> Result<String, Failure> {
    let invalid = |problem: String| Failure::usage(format!("cannot use {}: {problem}", path.display()));
    let bytes = std::fs::read(path).map_err(|error| invalid(error.to_string()))?;
    let pem = bellows_appfile::saved_text::decode_lossy(&bytes);
    bellows_registry::check_certificates(&pem).map(|()| pem).map_err(|error| invalid(error.to_string()))
}

fn as_json(registry: Registry) -> Value {
    let options = registry.options.unwrap_or_default();
    json!({
        "registry": registry.host,
        "tenant": views::non_empty(registry.tenant),
        "username": views::non_empty(registry.username),
        "plain_http": options.plain_http,
        "private_ca": !options.ca_pem.is_empty(),
        "mirrors": options.mirrors,
        "blocked": options.blocked,
    })
}

fn table(registries: Vec<Registry>) -> Table {
    let mut table = Table::new(&["REGISTRY", "USER", "CONNECTION", "MIRRORS"]);
    for registry in registries {
        let options = registry.options.unwrap_or_default();
        let connection = match &options {
            RegistryOptions { blocked: true, .. } => "blocked",
            RegistryOptions { plain_http: true, .. } => "plain HTTP",
            RegistryOptions { ca_pem, .. } if !ca_pem.is_empty() => "TLS, private CA",
            _ => "TLS",
        };
        let user = views::non_empty(registry.username).unwrap_or_else(|| "(anonymous)".to_owned());
        let user = if registry.tenant.is_empty() { user } else { format!("{user} (tenant {})", registry.tenant) };
        table.row(vec![registry.host, user, connection.to_owned(), options.mirrors.join(", ")]);
    }
    table
}
