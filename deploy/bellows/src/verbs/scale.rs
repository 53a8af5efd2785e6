//! `bellows scale`.

use std::time::Instant;

use bellows_appfile::units::{duration_ms, show_ms};
use bellows_proto::operator::ScaleRequest;
use bellows_types::app::bounds::{OVERRIDE_MS, REPLICAS};
use bellows_types::reason::count;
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
  bellows scale web 20 --for 1h          override the policy; it decides again after an hour
  bellows scale web --resume             cancel the override now
  bellows scale web 50 --wait -o json | jq .waited_ms

An app with a policy needs --for. The override applies instead of its min, max and schedule, and survives rollouts.

JSON: {id, app, tenant, generation, changed, image_digest, dry_run}, with --wait also wanted, ready, waited_ms";

/// Set an app's number of replicas
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ScaleArgs {
    /// The app's name
    app: String,

    /// Number of replicas
    #[arg(value_parser = replicas, allow_negative_numbers = true, required_unless_present = "resume")]
    replicas: Option<u32>,
    /// Override the app's policy for this time, for example 30m or 2h
    #[arg(long = "for", value_name = "DURATION", value_parser = override_ms)]
    for_ms: Option<u64>,
    /// Cancel an override, so that the policy decides again
    #[arg(long, conflicts_with_all = ["replicas", "for_ms"])]
    resume: bool,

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

fn override_ms(text: &str) -> Result<u64, String> {
    let length = duration_ms(text)?;
    OVERRIDE_MS.contains(length).then_some(length).ok_or_else(|| "expected 1s to 31 days, for example 1h".to_owned())
}

pub async fn run(arguments: ScaleArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    arguments.waiting.limit(&mut connection);
    let started = Instant::now();
    let request = ScaleRequest {
        tenant: globals.tenant.clone(),
        app: arguments.app.clone(),
        replicas: arguments.replicas.unwrap_or(0),
        for_ms: arguments.for_ms.unwrap_or(0),
        resume: arguments.resume,
        stopped: None,
        idempotency_key: connection::idempotency_key(),
        expected_generation: arguments.expect,
    };
    let response = connection.call(async |client| client.scale(request.clone()).await).await?;
    let target = WaitTarget {
        tenant: &globals.tenant,
        app: &arguments.app,
        generation: response.generation,
        ..Default::default()
    };
    let waited = match arguments.waiting.wait {
        true => Some(waiting::until_settled(&mut connection, &target, &arguments.waiting, globals, started).await?),
        false => None,
    };
    let change = views::ChangeView { waited, ..change(response, &globals.tenant, &arguments.app) };
    if globals.json() { output::json(&change) } else { output::line(&text(&change, &arguments)) }
}

fn text(change: &views::ChangeView, arguments: &ScaleArgs) -> String {
    let action = match arguments.replicas.map(|replicas| count(replicas, "replica", "replicas")) {
        Some(replicas) if change.changed => format!("scaled to {replicas}"),
        Some(replicas) => format!("already has {replicas}"),
        None if change.changed => "follows its policy again".to_owned(),
        None => "already follows its policy".to_owned(),
    };
    let length = arguments.for_ms.map(|length| format!(" for {}", show_ms(length))).unwrap_or_default();
    let ready = change.waited.map(|waited| waiting::ready_text(&waited)).unwrap_or_default();
    format!("{} {action}{length}, generation {}{ready}", change.app, change.generation)
}
