//! `bellows stats`: what replicas use now.

use std::sync::Arc;

use bellows_agent_core::ReplicaId;
use bellows_proto::node::call_reply::Body;
use bellows_proto::node::{Stats, StatsCall};
use bellows_proto::types::{AppSpec, Resources, Usage};
use bellows_runtime::handle;

use super::exec::ExecError;
use super::{CallServer, ReplySender};
use crate::clock::SinceBoot;
use crate::event::ReplicaStatus;
use crate::replicas::containers::{ContainerRuntime, container_id};
use crate::replicas::launch::container_limits;
use crate::wire::convert;

impl CallServer {
    /// Answers for those of the replicas that are running.
    pub(super) async fn stats(&self, call: StatsCall, replies: ReplySender) -> Result<(), ExecError> {
        let mut running = Vec::new();
        for replica in call.replicas {
            let id = convert::replica(Some(replica))?;
            if let Ok(replica) = self.find_running(id).await {
                running.push((id, replica));
            }
        }
        let containers = self.containers.clone();
        let read = move || running.into_iter().filter_map(|(id, replica)| usage(&containers, id, &replica)).collect();
        let usages = tokio::task::spawn_blocking(read).await.map_err(|_| ExecError::Interrupted)?;
        Ok(replies.send(Body::Stats(Stats { usages })).await?)
    }
}

/// Returns `None` for a replica that has exited in the meantime.
fn usage(containers: &Arc<dyn ContainerRuntime>, id: ReplicaId, replica: &ReplicaStatus) -> Option<Usage> {
    let stats = containers.stats(&container_id(id, replica.attempt)).ok()?;
    let limits = replica.spec.as_ref().map(|spec| limits(spec));
    Some(wire_usage(id, replica.attempt, stats, limits))
}

/// A CPU of zero means no limit.
fn limits(spec: &AppSpec) -> Resources {
    let enforced = container_limits(spec);
    Resources { cpu_milli: if spec.no_cpu_limit { 0 } else { enforced.cpu_milli }, memory_bytes: enforced.memory_bytes }
}

fn wire_usage(replica: ReplicaId, attempt: u32, stats: handle::Stats, limits: Option<Resources>) -> Usage {
    let handle::Stats { usage, .. } = stats;
    Usage {
        replica: Some(replica.into()),
        attempt,
        at_ms: u64::try_from(SinceBoot::now().0.as_millis()).unwrap_or(u64::MAX),
        cpu_us: usage.cpu_us,
        memory_bytes: usage.memory_bytes,
        memory_peak_bytes: stats.memory_peak_bytes.unwrap_or(0),
        processes: usage.processes,
        read_bytes: stats.read_bytes,
        written_bytes: stats.written_bytes,
        received_bytes: stats.received_bytes,
        sent_bytes: stats.sent_bytes,
        connections: usage.connections,
        frozen: stats.frozen,
        limits,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_are_those_that_the_container_has() {
        let reserved = Resources { cpu_milli: 100, memory_bytes: 64 << 20 };
        let plain = AppSpec { resources: Some(reserved), ..AppSpec::default() };
        assert_eq!(limits(&plain), reserved);
        let raised = AppSpec { cpu_limit_milli: Some(500), memory_limit_bytes: Some(1 << 30), ..plain.clone() };
        assert_eq!(limits(&raised), Resources { cpu_milli: 500, memory_bytes: 1 << 30 });
        assert_eq!(limits(&AppSpec { no_cpu_limit: true, ..plain }), Resources { cpu_milli: 0, ..reserved });
    }
}
