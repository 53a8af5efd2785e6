//! `bellows token`.

use bellows_proto::access::{ListJoinTokensRequest, RemoveJoinTokenRequest};
use bellows_proto::operator::{CreateMemberTokenRequest, CreateTokenRequest, CreateTokenResponse};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table, views};
use crate::units;

const AFTER: &str = "\
Examples:
  bellows token                          the token on stdout, instructions on stderr
  bellows agent --controller HOST:PORT --token \"$(bellows token --valid 10m)\"
  bellows token --script -- --label zone=a | ssh root@10.0.0.6 sh

With --script, the new server needs no copy of Bellows. The script downloads the executable from a controller, checks its SHA-256, and \
installs the agent as a service. It also works as the user data of a cloud server.

Treat the token as a password: until it expires, it can add servers to the cluster.

JSON: {token, id, expires_unix_ms, controller}. With --script: {token, id, expires_unix_ms, controllers, script}";

pub const DEFAULT_VALID_MS: u64 = 3_600_000;

/// Create a token that lets servers join the cluster
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct TokenArgs {
    #[command(subcommand)]
    command: Option<JoinTokenCommand>,

    /// How long the token is valid
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = units::duration_ms)]
    valid: u64,

    /// Admit one controller instead of agents
    #[arg(long)]
    controller: bool,

    /// Admit only one server
    #[arg(long)]
    once: bool,

    /// Print a shell script that installs Bellows on one new server and joins it
    #[arg(long, conflicts_with = "controller")]
    script: bool,

    /// With --script: further flags of `bellows agent`
    #[arg(last = true, requires = "script")]
    flags: Vec<String>,
}

#[derive(Subcommand, Debug)]
enum JoinTokenCommand {
    /// List the join tokens that have not expired
    #[command(
        after_help = "Example:\n  bellows token ls\n\nJSON: a list of {id, admits: agent|controller, once, created_by, used_by, expires_unix_ms}"
    )]
    Ls,
    /// Revoke a join token; servers that have joined stay
    #[command(after_help = "Example:\n  bellows token rm 3f9a1c0b7d2e\n\nJSON: {id}")]
    Rm {
        /// Its id in `bellows token ls`, or the whole token
        id: String,
    },
}

pub async fn run(arguments: TokenArgs, globals: &Globals) -> Result<(), Failure> {
    match arguments.command {
        Some(JoinTokenCommand::Ls) => return list(globals).await,
        Some(JoinTokenCommand::Rm { id }) => return remove(id, globals).await,
        None => {}
    }
    if arguments.valid == 0 {
        return Err(Failure::usage("--valid must be longer than 0s, for example 10m"));
    }
    if arguments.controller {
        return for_controller(arguments.valid, None, globals).await;
    }
    if arguments.script {
        return print_script(arguments, globals).await;
    }
    let mut connection = Connection::open(globals)?;
    let request = CreateTokenRequest { valid_ms: arguments.valid, single_use: arguments.once, ..Default::default() };
    let response = connection.call(async |client| client.create_token(request.clone()).await).await?;
    print(&response, &connection, arguments.valid, "bellows agent --controller", globals)
}

async fn print_script(arguments: TokenArgs, globals: &Globals) -> Result<(), Failure> {
    // The client-only build does not know the agent's flags.
    #[cfg(feature = "server")]
    super::agent::check_script_flags(&[], &arguments.flags)?;
    let mut connection = Connection::open(globals)?;
    let request = CreateTokenRequest {
        valid_ms: arguments.valid,
        single_use: true,
        with_script: true,
        agent_flags: arguments.flags,
    };
    let response = connection.call(async |client| client.create_token(request.clone()).await).await?;
    if response.controllers.iter().all(|address| address.starts_with("127.")) {
        output::message!(
            "warning: the script has only a loopback address of the controller; for other servers, restart the controller with --advertise HOST"
        );
    }
    if globals.json() {
        return output::json(&json!({
            "token": response.token,
            "id": response.id,
            "expires_unix_ms": response.expires_unix_ms,
            "controllers": response.controllers,
            "script": response.script,
        }));
    }
    output::message!("Run this script as root on one new server within {}.", units::show_ms(arguments.valid));
    output::text(&response.script)
}

async fn list(globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let tokens =
        connection.call_access(async |client| client.list_join_tokens(ListJoinTokensRequest {}).await).await?.tokens;
    let (mut table, mut rows) = (Table::new(&["ID", "ADMITS", "CREATED BY", "USED BY", "EXPIRES"]), Vec::new());
    for token in tokens {
        let kind = if token.for_controller { "controller" } else { "agent" };
        let admits = if token.single_use { format!("one {kind}") } else { format!("{kind}s") };
        table.row(vec![
            token.id.clone(),
            admits,
            token.created_by.clone(),
            token.used_by.clone(),
            output::local_time(token.expires_unix_ms),
        ]);
        rows.push(json!({
            "id": token.id,
            "admits": kind,
            "once": token.single_use,
            "created_by": token.created_by,
            "used_by": views::non_empty(token.used_by),
            "expires_unix_ms": token.expires_unix_ms,
        }));
    }
    if globals.json() {
        output::json(&rows)
    } else {
        table.print("There are no join tokens. `bellows token` creates one.")
    }
}

async fn remove(id: String, globals: &Globals) -> Result<(), Failure> {
    let (mut connection, request) = (Connection::open(globals)?, RemoveJoinTokenRequest { id });
    let id = connection.call_access(async |client| client.remove_join_token(request.clone()).await).await?.id;
    output::result(globals, &json!({ "id": id }), &format!("join token {id} revoked"))
}

pub async fn for_controller(valid_ms: u64, replaces: Option<u64>, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let response =
        bellows_cli::requests::member_token(&mut connection, CreateMemberTokenRequest { valid_ms, replaces }).await?;
    print(&response, &connection, valid_ms, "bellows controller --join", globals)
}

fn print(
    response: &CreateTokenResponse,
    connection: &Connection,
    valid_ms: u64,
    command: &str,
    globals: &Globals,
) -> Result<(), Failure> {
    let controller = connection.address().trim_start_matches("https://").to_owned();
    if globals.json() {
        return output::json(&json!({
            "token": response.token,
            "id": views::non_empty(response.id.clone()),
            "expires_unix_ms": response.expires_unix_ms,
            "controller": controller,
        }));
    }
    let valid = units::show_ms(valid_ms);
    match controller.strip_prefix("127.0.0.1:") {
        Some(port) => {
            output::message!("Run on the new server within {valid}, with this machine's address as HOST:");
            output::message!("  {command} HOST:{port} --token TOKEN");
        }
        None => {
            output::message!("Run on the new server within {valid}:");
            output::message!("  {command} {controller} --token TOKEN");
        }
    }
    output::line(&response.token)
}
