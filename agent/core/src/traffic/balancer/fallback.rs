//! Requests for an app about which the leader has not reported to this ingress.
//!
//! The replicas of the fallback route become ordinary backends. The leader's first full report therefore removes those that it does not name.

use super::AppBalancer;
use crate::ids::ReplicaId;
use crate::traffic::update::{FallbackReplica, Owner, RoutedReplica};
use crate::units::Timestamp;

/// These replicas were ready before this ingress learned of them, so they have no slow start.
const READY_SINCE: Timestamp = Timestamp(0);

impl AppBalancer {
    /// Makes the app's fallback route the remote replicas and the policy, unless the leader has reported.
    pub(super) fn use_fallback(&mut self) {
        let app = self.app.clone().filter(|_| !self.has_report);
        let Some(fallback) = app.as_ref().and_then(|app| app.fallback.as_ref()) else { return };
        let is_named = |id: &ReplicaId| fallback.replicas.iter().any(|replica| replica.id == *id);
        let removed: Vec<ReplicaId> = self.remote_replicas().filter(|id| !is_named(id)).collect();
        removed.into_iter().for_each(|id| self.remove(id, false));
        self.policy.clone_from(&fallback.policy);
        for FallbackReplica { id, node, owner, standby } in fallback.replicas.iter().cloned() {
            // A replica of this node becomes local with the agent's report, and stays so.
            let owner = Owner::Remote(owner);
            let replica = RoutedReplica {
                replica: id,
                owner,
                node,
                ready: true,
                parked: standby,
                standby,
                ..RoutedReplica::default()
            };
            self.update_routed(READY_SINCE, replica);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use bellows_types::NodeId;

    use super::*;
    use crate::traffic::{
        BackendUpdate, FallbackRoute, LocalReplica, RequestDecision, RequestOutcome, RouteChange, RouteTable,
        RoutedApp, TrafficPolicy, VolumeRoute,
    };
    use crate::{AppId, Bytes};

    const NOW: Timestamp = Timestamp(1);

    fn id(number: u32) -> ReplicaId {
        ReplicaId { counter: number.into(), ..ReplicaId::default() }
    }

    /// Each replica is on the node with its number, and takes one request at a time.
    fn app(replicas: &[u32]) -> RoutedApp {
        let replica =
            |n: &u32| FallbackReplica { id: id(*n), node: NodeId(*n), owner: format!("n{n}:1"), standby: false };
        let policy = TrafficPolicy { limit: Some(1), ..TrafficPolicy::default() };
        let fallback = FallbackRoute { replicas: replicas.iter().map(replica).collect(), policy };
        RoutedApp { fallback: Some(fallback), ..RoutedApp::default() }
    }

    fn report(full: bool, number: u32) -> BackendUpdate {
        let owner = Owner::Remote(format!("n{number}:1"));
        let replica = RoutedReplica { replica: id(number), owner, ready: true, ..RoutedReplica::default() };
        BackendUpdate { version: 1, full, replicas: vec![replica], ..BackendUpdate::default() }
    }

    /// Returns the replicas that get some requests which follow each other.
    fn used(balancer: &AppBalancer) -> Vec<u64> {
        let mut balancer = balancer.clone();
        let mut used = BTreeSet::new();
        for _ in 0..8 {
            if let RequestDecision::Forward(replica) = balancer.arrive(NOW, Bytes(0), None).1 {
                used.insert(replica.counter);
                balancer.done(NOW, replica, RequestOutcome::Answered);
            }
        }
        used.into_iter().collect()
    }

    #[test]
    fn the_fallback_route_is_used_only_without_a_report() {
        let mut balancer = AppBalancer::default();
        balancer.set_app(NOW, app(&[1, 2]).into());
        assert_eq!(used(&balancer), [1, 2]);
        balancer.set_app(NOW, app(&[2, 3]).into());
        assert_eq!(used(&balancer), [2, 3]);
        balancer.update(NOW, report(false, 4));
        assert_eq!(used(&balancer), [2, 3, 4], "a new leader knows only some replicas");
        balancer.update(NOW, report(true, 4));
        balancer.set_app(NOW, app(&[5]).into());
        assert_eq!(used(&balancer), [4]);
        balancer.forget_remote();
        assert_eq!(used(&balancer), [5]);
    }

    #[test]
    fn it_takes_held_requests_up_to_its_limit() {
        let mut balancer = AppBalancer::default();
        for _ in 0..2 {
            assert_eq!(balancer.arrive(NOW, Bytes(0), None).1, RequestDecision::Hold);
        }
        let dequeued = balancer.set_app(NOW, app(&[1]).into());
        assert_eq!(Vec::from_iter(dequeued.into_iter().map(|one| one.decision)), [RequestDecision::Forward(id(1))]);
        assert_eq!(balancer.backend(id(1)).map(|backend| &backend.owner), Some(&Owner::Remote("n1:1".to_owned())));
    }

    #[test]
    fn only_the_node_with_the_volumes_gets_requests() {
        let volumes = VolumeRoute { node: Some(NodeId(2)), ..VolumeRoute::default() };
        let mut balancer = AppBalancer::default();
        balancer.set_app(NOW, RoutedApp { volumes, ..app(&[1, 2]) }.into());
        assert_eq!(used(&balancer), [2]);
    }

    #[test]
    fn the_agents_report_decides_about_a_replica_of_this_node() {
        let local = |number, parked| LocalReplica {
            replica: id(number),
            ready: true,
            parked,
            trial: true,
            ..LocalReplica::default()
        };
        let mut balancer = AppBalancer::default();
        balancer.update_local(NOW, local(1, true));
        balancer.set_app(NOW, app(&[1, 2]).into());
        balancer.update_local(NOW, local(2, false));
        balancer.update_local(NOW, local(3, false));
        assert_eq!(used(&balancer), [2], "1 is parked, and 3 is on trial");
        assert_eq!(balancer.backend(id(2)).map(|backend| &backend.owner), Some(&Owner::Local));
    }

    #[test]
    fn it_is_kept_until_a_new_leader_sends_one_for_the_same_app() {
        let mut table = RouteTable::default();
        let mut learn = |app| {
            table.update(&RouteChange { full: true, changed: vec![Arc::new(app)], removed: Vec::new() });
            table.app(AppId(0)).and_then(|app| app.fallback.as_ref()).map(|fallback| fallback.replicas.len())
        };
        assert_eq!(learn(app(&[1, 2])), Some(2));
        assert_eq!(learn(RoutedApp::default()), Some(2));
        assert_eq!(learn(app(&[])), Some(0));
        assert_eq!(learn(RoutedApp { name: "other".to_owned(), ..RoutedApp::default() }), None);
    }
}
