//! `bellows token`.

use bellows_proto::operator::{CreateMemberTokenRequest, CreateTokenRequest, CreateTokenResponse};
use clap::Args;
use serde_json::json;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::units;

const AFTER: &str = "\
Examples:
  bellows token                          the token on stdout, instructions on stderr
  bellows agent --controller HOST:PORT --token \"$(bellows token --valid 10m)\"

Treat the token as a password: until it expires, it can add servers to the cluster.

JSON: {token, expires_unix_ms, controller}";

pub const DEFAULT_VALID_MS: u64 = 3_600_000;

/// Create a token that lets servers join the cluster
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct TokenArgs {
    /// How long the token is valid
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = units::duration_ms)]
    valid: u64,

    /// Admit one controller instead of agents
    #[arg(long)]
    controller: bool,
}

pub async fn run(arguments: TokenArgs, globals: &Globals) -> Result<(), Failure> {
    if arguments.valid == 0 {
        return Err(Failure::usage("--valid must be longer than 0s, for example 10m"));
    }
    if arguments.controller {
        return for_controller(arguments.valid, None, globals).await;
    }
    let mut connection = Connection::open(globals)?;
    let request = CreateTokenRequest { valid_ms: arguments.valid };
    let response = connection.call(async |client| client.create_token(request).await).await?;
    print(&response, &connection, arguments.valid, "bellows agent --controller", globals)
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
        return output::json(
            &json!({ "token": response.token, "expires_unix_ms": response.expires_unix_ms, "controller": controller }),
        );
    }
    let valid = units::show_ms(valid_ms);
    match controller.strip_prefix("127.0.0.1:") {
        Some(port) => {
            eprintln!("Run on the new server within {valid}, with this machine's address as HOST:");
            eprintln!("  {command} HOST:{port} --token TOKEN");
        }
        None => {
            eprintln!("Run on the new server within {valid}:");
            eprintln!("  {command} {controller} --token TOKEN");
        }
    }
    output::line(&response.token)
}
