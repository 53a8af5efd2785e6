//! `bellows rm`.

use std::time::Instant;

use bellows_proto::operator::RemoveAppRequest;
use clap::Args;

use crate::connection::{self, Connection};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::views::change;
use crate::output::{self, views};
use crate::waiting::{self, WaitTarget};

const AFTER: &str = "\
Examples:
  bellows rm web --wait                  until its last replica has stopped
  bellows rm web --expect 7              only if the app is still at generation 7

A worker may finish its job first, within its `drain_deadline`. `bellows kill REPLICA` kills one that hangs.

JSON: {id, app, tenant, generation, changed, image_digest, dry_run}, with --wait also wanted, ready, waited_ms";

/// Remove an app and stop its replicas
#[derive(Args, Debug)]
#[command(after_help = AFTER, mut_arg("wait", |flag| flag.help("Wait until its replicas have stopped")))]
pub struct RmArgs {
    /// The app's name
    app: String,

    #[command(flatten)]
    waiting: waiting::WaitFlags,

    /// Fail if the app is at another generation
    #[arg(long, value_name = "GENERATION")]
    expect: Option<u64>,
}

pub async fn run(arguments: RmArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    arguments.waiting.limit(&mut connection);
    let started = Instant::now();
    let request = RemoveAppRequest {
        tenant: globals.tenant.clone(),
        app: arguments.app.clone(),
        idempotency_key: connection::idempotency_key(),
        expected_generation: arguments.expect,
    };
    let response = connection.call(async |client| client.remove_app(request.clone()).await).await?;
    let target = WaitTarget {
        tenant: &globals.tenant,
        app: &arguments.app,
        generation: response.generation,
        removed_id: Some(response.id),
        ..Default::default()
    };
    let waited = match arguments.waiting.wait {
        true => Some(waiting::until_settled(&mut connection, &target, &arguments.waiting, globals, started).await?),
        false => None,
    };
    let change = views::ChangeView { waited, ..change(response, &globals.tenant, &arguments.app) };
    if globals.json() { output::json(&change) } else { output::line(&text(&change)) }
}

fn text(change: &views::ChangeView) -> String {
    let app = &change.app;
    match change.waited.map(|waited| waited.waited_ms) {
        Some(ms) => format!("{app} removed; its last replica stopped after {}.{:03} s", ms / 1_000, ms % 1_000),
        None => format!("{app} removed; its replicas are stopping"),
    }
}
