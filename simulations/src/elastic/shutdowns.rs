//! Servers get a shutdown notice, and then vanish or boot again, while leaders fail and the load changes.

use std::collections::BTreeMap;

use bellows_core::ids::NodeId;
use bellows_core::input::Request;
use bellows_core::model::command::{NodeState, Outcome};
use bellows_types::app::DisruptionBudget;
use bellows_types::{AppSpec, Millis, Timestamp};

use super::agent::{SimulatedNode, TIME_FOR_JOB};
use super::cluster::ElasticCluster;
use super::faults::{require, run_checked};
use super::scenarios::{fixed_app, pool, room_for};
use crate::random::RandomStream;

const ROUNDS: u64 = 8;
/// Enough for a new server to boot, and for a replica to start there.
const SPOT_NOTICE: Millis = Millis(120_000);
/// Too short for that.
const SHORT_NOTICE: Millis = Millis(30_000);
/// Longer than a server's boot, and than the leader waits for a silent node.
const SETTLING_SECONDS: u64 = 150;
const STOP_GRACE: Millis = Millis(10_000);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShutdownCounts {
    pub reclaimed: u64,
    pub reboots: u64,
    /// On the nodes when they got their notice.
    pub replicas: u64,
    pub leaders: u64,
}

/// # Errors
/// A server went down with a process, a replica was missing although there was time to replace it, or a node has the
/// wrong state afterwards.
pub fn run_with_shutdowns(seed: u64) -> Result<ShutdownCounts, String> {
    let mut random = RandomStream::new(seed, "shutdowns");
    let mut cluster = ElasticCluster::new(seed, vec![pool("burst", 8, 20)]);
    let fixed = cluster.join("node-1", room_for(8), BTreeMap::new()).ok_or("the first node has not joined")?;
    let app = |name, replicas| AppSpec { stop_grace: STOP_GRACE, ..fixed_app(name, replicas) };
    let applied = cluster.request(Request::apply([
        AppSpec { disruption_budget: Some(DisruptionBudget::Replicas(1)), ..app("careful", 9) },
        AppSpec { drain_deadline: TIME_FOR_JOB, ..app("worker", 2) }.with_ports(Vec::new()),
        app("web", 4),
    ]));
    require(matches!(applied, Some(Outcome::Apps { .. })), &format!("the apps were not applied: {applied:?}"))?;

    let mut counts = ShutdownCounts::default();
    for _ in 0..ROUNDS {
        let (tenant, name, replicas) = ("default".to_owned(), "web".to_owned(), random.between(1, 16) as u32);
        cluster.request(Request::Scale { tenant, name, replicas, expected: None });
        settle(&mut cluster)?;
        let nodes: Vec<NodeId> = cluster.agents.keys().copied().collect();
        let node = random.pick(&nodes).ok_or("no node is left")?;
        counts.replicas += cluster.agents[&node].processes.len() as u64;
        if node == fixed {
            counts.reboots += 1;
            reboot(&mut cluster, &mut random, node)?;
        } else {
            counts.reclaimed += 1;
            reclaim(&mut cluster, &mut random, node)?;
        }
    }
    settle(&mut cluster)?;
    Ok(ShutdownCounts { leaders: cluster.term, ..counts })
}

fn settle(cluster: &mut ElasticCluster) -> Result<(), String> {
    run_checked(cluster, SETTLING_SECONDS)?;
    let left = cluster.core.model().nodes.values().find(|node| node.shutdown.is_some());
    require(left.is_none(), &format!("a node still waits for its shutdown: {left:?}"))?;
    require(cluster.missing_replicas() == 0, &format!("at {}: replicas are missing", cluster.now.utc()))
}

fn reclaim(cluster: &mut ElasticCluster, random: &mut RandomStream, node: NodeId) -> Result<(), String> {
    if let Some(agent) = shut_down(cluster, random, node)? {
        cluster.cloud.servers.remove(&agent.name);
    }
    Ok(())
}

fn reboot(cluster: &mut ElasticCluster, random: &mut RandomStream, node: NodeId) -> Result<(), String> {
    let set_state = |state| Request::SetNodeState { node: "node-1".to_owned(), state };
    let declared = if random.permille(500) { NodeState::Cordoned } else { NodeState::Active };
    cluster.request(set_state(declared));
    let agent = shut_down(cluster, random, node)?.ok_or("the fixed node was removed")?;
    run_checked(cluster, random.between(5, 60))?;

    cluster.agents.insert(node, SimulatedNode::new(cluster.now, node, &agent.name, agent.facts));
    run_checked(cluster, 5)?;
    let state = cluster.core.model().nodes.get(&node).map(|known| known.state);
    require(state == Some(declared), &format!("after its boot, a node is {state:?} instead of {declared:?}"))?;
    cluster.request(set_state(NodeState::Active));
    Ok(())
}

/// Gives the notice, waits for its end, and removes the agent. Returns `None` if its pool has deleted the server by then.
fn shut_down(
    cluster: &mut ElasticCluster,
    random: &mut RandomStream,
    node: NodeId,
) -> Result<Option<SimulatedNode>, String> {
    let notice = if random.permille(750) { SPOT_NOTICE } else { SHORT_NOTICE };
    let at = cluster.now + notice;
    let Some(agent) = cluster.agents.get_mut(&node) else { return Ok(None) };
    agent.shuts_down_at = Some(at);
    // Each replica needs almost all of its `stop_grace`.
    agent.stop_times = vec![STOP_GRACE - Millis(1_000); agent.processes.len()];
    // The leader fails once: as it records the notice, or while the replacements start.
    let fails_at = cluster.now + Millis(random.below(notice.0 / 2_000) * 1_000);
    let fails_early = random.permille(300);
    cluster.fails_after = fails_early.then(|| (1, random.permille(500)));

    while cluster.now < at {
        if cluster.now == fails_at && !fails_early {
            cluster.change_leader(true);
        }
        run_checked(cluster, 1)?;
        require(notice < SPOT_NOTICE || cluster.missing_replicas() == 0, &gap(cluster.now, at))?;
    }
    let agent = cluster.agents.remove(&node);
    let running = agent.as_ref().map_or(0, |agent| agent.processes.len());
    require(running == 0, &format!("at {}: {node} shuts down with {running} processes", at.utc()))?;
    Ok(agent)
}

fn gap(now: Timestamp, shutdown: Timestamp) -> String {
    format!("at {}: replicas are missing {} before a shutdown", now.utc(), shutdown - now)
}
