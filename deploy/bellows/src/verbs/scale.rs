//! `bellows scale`.

use std::time::Instant;

use bellows_proto::operator::ScaleRequest;
use bellows_types::app::bounds::REPLICAS;
use clap::Args;

use crate::connection::{self, Connection};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::views::change;
use crate::output::{self, views};
use crate::waiting::{self, WaitTarget};

const AFTER: &str = "\
Examples:
  bellows scale web 50 --wait            until 50 replicas are ready; prints the time taken
  bellows scale web 0                    stop all replicas and keep the app
  bellows scale web 50 --wait -o json | jq .waited_ms

The load decides for an app with a policy: change the policy's min and max with `bellows apply`.

JSON: {id, app, tenant, generation, changed, image_digest, dry_run}, with --wait also wanted, ready, waited_ms";

/// Set an app's number of replicas
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ScaleArgs {
    /// The app's name
    app: String,

    /// Number of replicas
    #[arg(value_parser = replicas, allow_negative_numbers = true)]
    replicas: u32,

    #[command(flatten)]
    waiting: waiting::WaitFlags,

    /// Fail if the app is at another generation
    #[arg(long, value_name = "GENERATION")]
    expect: Option<u64>,
}

fn replicas(text: &str) -> Result<u32, String> {
    let possible = |count: &u32| REPLICAS.contains(*count);
    text.parse()
        .ok()
        .filter(possible)
        .ok_or_else(|| format!("expected a whole number from {} to {}, for example 3", REPLICAS.min, REPLICAS.max))
}

pub async fn run(arguments: ScaleArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    arguments.waiting.limit(&mut connection);
    let started = Instant::now();
    let request = ScaleRequest {
        tenant: globals.tenant.clone(),
        app: arguments.app.clone(),
        replicas: arguments.replicas,
        idempotency_key: connection::idempotency_key(),
        expected_generation: arguments.expect,
    };
    let response = connection.call(async |client| client.scale(request.clone()).await).await?;
    let target = WaitTarget {
        tenant: &globals.tenant,
        app: &arguments.app,
        generation: response.generation,
        revision: 0,
        confirm: false,
    };
    let waited = match arguments.waiting.wait {
        true => Some(waiting::until_settled(&mut connection, &target, &arguments.waiting, globals, started).await?),
        false => None,
    };
    let change = views::ChangeView { waited, ..change(response, &globals.tenant, &arguments.app) };
    if globals.json() { output::json(&change) } else { output::line(&text(&change, arguments.replicas)) }
}

fn text(change: &views::ChangeView, replicas: u32) -> String {
    let action = if change.changed { "scaled to" } else { "already has" };
    let noun = if replicas == 1 { "replica" } else { "replicas" };
    let ready = change.waited.map(|waited| waiting::ready_text(&waited)).unwrap_or_default();
    format!("{} {action} {replicas} {noun}, generation {}{ready}", change.app, change.generation)
}
