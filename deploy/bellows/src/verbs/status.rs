//! `bellows status`.

use bellows_proto::operator::{StatusRequest, StatusResponse};
use clap::Args;
use serde_json::json;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

const AFTER: &str = "\
Example, for a script that waits for a cluster:
  until bellows status > /dev/null 2>&1; do sleep 0.2; done

JSON: {cluster, controller, version, leading, observing, incarnation, term, nodes, nodes_up, apps, replicas_wanted, replicas_ready, \
dashboard, replica_range, app_range, leader, members, members_up}";

/// Show a summary of the cluster
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct StatusArgs {}

pub async fn run(_arguments: StatusArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let status = connection.call(async |client| client.status(StatusRequest {}).await).await?;
    if globals.json() {
        return output::json(&as_json(&status, connection.address()));
    }
    text(&status, connection.address()).iter().try_for_each(|line| output::line(line))
}

fn as_json(status: &StatusResponse, controller: &str) -> serde_json::Value {
    let fence = status.fence.unwrap_or_default();
    json!({
        "cluster": status.cluster,
        "controller": controller,
        "version": status.version,
        "leading": status.leading,
        "observing": status.observing,
        "incarnation": fence.incarnation,
        "term": fence.term,
        "nodes": status.nodes,
        "nodes_up": status.nodes_up,
        "apps": status.apps,
        "replicas_wanted": status.replicas_wanted,
        "replicas_ready": status.replicas_ready,
        "dashboard": status.dashboard,
        "replica_range": status.replica_range,
        "leader": status.leader,
        "members": status.members,
        "members_up": status.members_up,
        "app_range": status.app_range,
    })
}

fn text(status: &StatusResponse, controller: &str) -> Vec<String> {
    let fence = status.fence.unwrap_or_default();
    let role = match (status.observing, status.leading) {
        (true, _) => "observer, changes nothing",
        (false, true) => "leader",
        (false, false) => "follower",
    };
    let mut lines = vec![
        format!("cluster     {} (incarnation {}, term {})", status.cluster, fence.incarnation, fence.term),
        format!("controller  {controller}, {}, {role}", version(&status.version)),
        format!("nodes       {} of {} up", status.nodes_up, status.nodes),
        format!("apps        {}", status.apps),
        format!("replicas    {} of {} ready", status.replicas_ready, status.replicas_wanted),
    ];
    if status.members > 1 {
        lines.insert(
            2,
            format!(
                "quorum      {} of {} controllers up, the leader is at {}",
                status.members_up, status.members, status.leader
            ),
        );
    }
    if !status.dashboard.is_empty() {
        lines.push(format!("dashboard   {}", status.dashboard));
    }
    lines
}

fn version(controller: &str) -> String {
    match env!("CARGO_PKG_VERSION") {
        client if client == controller => format!("version {controller}"),
        client => format!("version {controller} (this command is version {client})"),
    }
}
