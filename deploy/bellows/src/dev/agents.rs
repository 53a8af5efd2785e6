//! The agents of a `dev` cluster. Each has the configuration of `bellows agent`, with a share of this machine.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::task::Poll;

use bellows_agent::{Agent, AgentConfig, Links, NodeIngress, ReplicaShutdown};
use bellows_ingress::IngressConfig;
use bellows_runtime::handle::LauncherCommand;
use bellows_types::error_chain;
use bellows_types::ports::{INGRESS_PORT, INGRESS_TLS_PORT, LINK_PORT};

use super::addresses::link_address;
use super::cluster::DevConfig;
use super::plan::NodePlan;
use crate::failure::Failure;

/// Joins the cluster and adopts the replicas of an earlier start.
pub async fn start(
    plan: &NodePlan,
    config: &DevConfig,
    ingress: IpAddr,
    controller: SocketAddr,
    token: &str,
) -> Result<Agent, Failure> {
    let config = AgentConfig {
        name: plan.name.clone(),
        state: plan.state.clone(),
        store: config.folders.store(),
        controllers: vec![format!("https://{controller}")],
        token: Some(token.to_owned()),
        image_max_age: bellows_agent::DEFAULT_IMAGE_MAX_AGE,
        join_timeout: bellows_agent::DEFAULT_JOIN_TIMEOUT,
        labels: labels(plan),
        capacity: Some(plan.capacity),
        ignore_machine_load: true,
        cgroup_parent: plan.cgroup.clone(),
        subnet: Some(plan.subnet),
        uid_base: plan.uid_base,
        // Starts without the ingress port if another program uses it.
        ingress: Some(NodeIngress {
            address: ingress,
            require_shared_ports: false,
            certificates: None,
            health: None,
            handover_time: bellows_agent::DEFAULT_HANDOVER_TIME,
            command: crate::ingress::command(),
            settings: IngressConfig {
                shared_ports: vec![INGRESS_PORT],
                on_demand_tls_port: Some(INGRESS_TLS_PORT),
                ..IngressConfig::default()
            },
        }),
        links: Links::Fixed(SocketAddr::from((link_address(plan), LINK_PORT))),
        name_servers: None,
        launcher: LauncherCommand::of_this_executable(),
        metrics: None,
    };
    let started = Agent::start(config).await;
    started.map_err(|error| Failure::failed(format!("cannot start {}: {}", plan.name, error_chain(&error))))
}

/// Odd nodes are in zone a, even ones in zone b, to try `spread` and `constraints`.
fn labels(plan: &NodePlan) -> BTreeMap<String, String> {
    let zone = if plan.number % 2 == 1 { "a" } else { "b" };
    BTreeMap::from([("zone".to_owned(), zone.to_owned())])
}

/// Stops an agent and all its replicas. The error says what could not be stopped.
pub async fn stop(agent: Agent) -> Result<(), String> {
    let name = agent.name().to_owned();
    agent.shutdown(ReplicaShutdown::End).await.map_err(|error| format!("{name}: {}", error_chain(&error)))
}

/// Waits until an agent fails, and returns its name and the reason.
pub async fn failure(agents: &[Agent]) -> String {
    let mut failures: Vec<_> = agents.iter().map(|agent| (agent.name(), Box::pin(agent.wait_for_failure()))).collect();
    std::future::poll_fn(|context| {
        let failed = failures.iter_mut().find_map(|(name, failure)| match failure.as_mut().poll(context) {
            Poll::Ready(reason) => Some(format!("{name}: {reason}")),
            Poll::Pending => None,
        });
        failed.map_or(Poll::Pending, Poll::Ready)
    })
    .await
}
