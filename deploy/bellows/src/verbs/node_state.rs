//! `bellows cordon`, `uncordon` and `drain`: change whether a node accepts replicas.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bellows_proto::operator::node::Liveness;
use bellows_proto::operator::set_node_state_request::State;
use bellows_proto::operator::{
    ListAppsRequest, ListNodesRequest, ListReplicasRequest, NodeChanged, SetNodeStateRequest,
};
use clap::Args;
use serde_json::json;

use crate::connection::{self, Connection};
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output::views::{self, AppView, ReplicaView};
use crate::{output, units};

/// How often `--wait` counts the node's replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often `--wait` shows which replicas are left.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// How long `--wait` waits after the deadline: the usual longest `stop_grace` with a margin.
const STOP_MARGIN: Duration = Duration::from_secs(60);

/// Stop placing replicas on a node; those that run there stay
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  bellows cordon n1\n\nJSON: {id, node, state}")]
pub struct CordonArgs {
    /// The node's name
    node: String,
}

/// Allow replicas on a node again after `cordon` or `drain`
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  bellows uncordon n1\n\nJSON: {id, node, state}")]
pub struct UncordonArgs {
    /// The node's name
    node: String,
}

const AFTER_DRAIN: &str = "\
Each replica is first replaced on another node, then parked (it gets no new requests), and stopped when it is idle. Replicas that are still busy at the \
deadline are stopped too, unless they have a volume. The only replica of a Compose service stops first, and its files are copied to the next node.

Examples:
  bellows drain n1 --wait                until the node has no replicas
  bellows drain n1 --deadline 30s        give busy replicas less time
  bellows uncordon n1                    allow replicas on it again

JSON: {id, node, state}";

/// Move a node's replicas to other nodes
#[derive(Args, Debug)]
#[command(after_help = AFTER_DRAIN)]
pub struct DrainArgs {
    /// The node's name
    node: String,

    /// How long busy replicas may take to become idle
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = units::duration_ms)]
    deadline: u64,

    /// Wait until the node has no replicas, and their files are copied
    #[arg(long)]
    wait: bool,

    /// Also move its volumes and wait for that. Each app is stopped during its copy. Otherwise replicas with volumes stay
    #[arg(long)]
    move_volumes: bool,
}

pub async fn cordon(arguments: CordonArgs, globals: &Globals) -> Result<(), Failure> {
    let message = "accepts no new replicas; `bellows uncordon` allows them again";
    set_and_print(&arguments.node, State::Cordoned, "cordoned", message, globals).await
}

pub async fn uncordon(arguments: UncordonArgs, globals: &Globals) -> Result<(), Failure> {
    set_and_print(&arguments.node, State::Active, "active", "accepts replicas again", globals).await
}

pub async fn drain(arguments: DrainArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let node = &arguments.node;
    let request = SetNodeStateRequest {
        deadline_ms: arguments.deadline,
        move_volumes: arguments.move_volumes,
        ..request(node, State::Draining)
    };
    let NodeChanged { id, operation, .. } =
        connection.call(async |client| client.set_node_state(request.clone()).await).await?;
    if let Some(started) = operation {
        super::operation::follow(&mut connection, started, globals).await?;
    }
    if !arguments.wait {
        let message = "is draining; `bellows nodes` shows how many replicas are left";
        return print(id, node, "draining", message, globals);
    }
    let timeout = Duration::from_millis(arguments.deadline) + STOP_MARGIN;
    match tokio::time::timeout(timeout, until_empty(&mut connection, node, globals)).await {
        Ok(Ok(0)) => print(id, node, "draining", "has no replicas left", globals),
        Ok(left) => left.and_then(|_| {
            print(id, node, "draining", "has only replicas with volumes left; --move-volumes moves them", globals)
        }),
        Err(_) => Err(not_empty(node)),
    }
}

async fn set_and_print(
    node: &str,
    state: State,
    state_name: &str,
    message: &str,
    globals: &Globals,
) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let request = request(node, state);
    let changed = connection.call(async |client| client.set_node_state(request.clone()).await).await?;
    if changed.shutting_down {
        let message = format!(
            "drains for the shutdown of its server, and is {state_name} after the next boot, or after \
             `bellows shutdown-notice --cancel` on that server"
        );
        return print(changed.id, node, "draining", &message, globals);
    }
    print(changed.id, node, state_name, message, globals)
}

fn request(node: &str, state: State) -> SetNodeStateRequest {
    let idempotency_key = connection::idempotency_key();
    SetNodeStateRequest { node: node.to_owned(), state: state.into(), idempotency_key, ..Default::default() }
}

fn print(id: u32, node: &str, state: &str, message: &str, globals: &Globals) -> Result<(), Failure> {
    match globals.json() {
        true => output::json(&json!({ "id": format!("n{id}"), "node": node, "state": state })),
        false => output::line(&format!("{node} {message}")),
    }
}

/// Returns the number of replicas that stay with their volumes.
async fn until_empty(connection: &mut Connection, name: &str, globals: &Globals) -> Result<u32, Failure> {
    let mut interval = tokio::time::interval(POLL_INTERVAL);
    let mut next_report = Instant::now() + REPORT_INTERVAL;
    let mut reported = Vec::new();
    loop {
        interval.tick().await;
        let response = connection.call(async |client| client.list_nodes(ListNodesRequest {}).await).await?;
        match response.nodes.iter().find(|node| node.name == name) {
            None => return Err(Failure::not_found(format!("node \"{name}\" was removed while it was draining"))),
            // A new leader does not know yet what the node has.
            Some(node) if node.liveness() == Liveness::Unknown => {}
            Some(node) if node.replicas == node.replicas_with_volumes && node.moving_services == 0 => {
                return Ok(node.replicas);
            }
            Some(_) => {}
        }
        if !globals.json() && Instant::now() >= next_report {
            let remaining = remaining_replicas(connection, name, &globals.tenant).await?;
            remaining
                .iter()
                .filter(|line| !reported.contains(*line))
                .for_each(|line| output::message!("waiting for {line}"));
            reported = remaining;
            next_report = Instant::now() + REPORT_INTERVAL;
        }
    }
}

/// Describes each replica on the node, and why it is still there.
async fn remaining_replicas(connection: &mut Connection, node: &str, tenant: &str) -> Result<Vec<String>, Failure> {
    let apps = connection.call(async |client| client.list_apps(ListAppsRequest::default()).await).await?.apps;
    let reasons: BTreeMap<String, String> =
        apps.into_iter().map(AppView::from).map(|app| (app.app, views::reason_text(&app.reason))).collect();
    let request = ListReplicasRequest { tenant: tenant.to_owned(), ..ListReplicasRequest::default() };
    let replicas = connection.call(async |client| client.list_replicas(request.clone()).await).await?.replicas;
    let describe = |replica: ReplicaView| {
        let cause = match (replica.state, replica.parked, reasons.get(&replica.app)) {
            ("stopping", ..) => "it is stopping".to_owned(),
            (_, true, _) => "it finishes its requests".to_owned(),
            (.., Some(reason)) if !reason.is_empty() => format!("it has no replacement: {reason}"),
            _ => "its replacement is not ready".to_owned(),
        };
        format!("replica {} of app {}: {cause}", replica.id, replica.app)
    };
    Ok(replicas.into_iter().filter(|replica| replica.node == node).map(ReplicaView::from).map(describe).collect())
}

fn not_empty(node: &str) -> Failure {
    let margin = units::show_ms(STOP_MARGIN.as_millis() as u64);
    Failure::new(
        FailureKind::TimedOut,
        format!("node \"{node}\" still has replicas or their files {margin} after the deadline"),
    )
    .hint(format!("draining continues; `bellows explain {node}` shows what is missing"))
}
