//! Which replicas may get an app's requests: only its own, and only those with the newest data.

use std::collections::BTreeMap;

use bellows_types::{NodeId, VolumeGeneration};

use super::route_table::RoutedApp;

/// Where the leader says that an app's data is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeRoute {
    /// Incarnation of the leader's fence. Another incarnation may return to a lower generation, once it has confirmed it.
    pub incarnation: u64,
    /// The newest generation of each volume, by name.
    pub generations: BTreeMap<String, VolumeGeneration>,
    /// The node with these generations. `None` for an app without volumes.
    pub node: Option<NodeId>,
    /// The leader was restored from a backup, and still waits for a node that may have newer generations.
    pub is_unconfirmed: bool,
}

/// What a replica of this node runs, by its own spec and mounts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalOrigin {
    pub tenant: String,
    pub name: String,
    /// The generation of each volume that it has mounted, by name.
    pub generations: BTreeMap<String, VolumeGeneration>,
}

/// What an ingress knows about the data behind a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BackendOrigin {
    Local(LocalOrigin),
    Remote(NodeId),
}

impl VolumeRoute {
    /// Returns this route, without lowering a generation of an earlier one.
    fn after(&self, earlier: &Self) -> Self {
        let mut merged = self.clone();
        if self.incarnation != earlier.incarnation && !self.is_unconfirmed {
            return merged;
        }
        for (name, seen) in &earlier.generations {
            let generation = merged.generations.entry(name.clone()).or_insert(*seen);
            if *generation < *seen {
                *generation = *seen;
                merged.node = earlier.node;
                merged.incarnation = earlier.incarnation;
            }
        }
        merged
    }
}

impl RoutedApp {
    /// Returns the app as an ingress stores it that knew `earlier` under the same id.
    pub(super) fn after(&self, earlier: &Self) -> Self {
        let mut merged = self.clone();
        if (&self.tenant, &self.name) == (&earlier.tenant, &earlier.name) {
            merged.volumes = self.volumes.after(&earlier.volumes);
            merged.fallback = merged.fallback.or_else(|| earlier.fallback.clone());
        }
        merged
    }

    pub(super) fn may_use(&self, origin: &BackendOrigin) -> bool {
        match origin {
            BackendOrigin::Local(local) => self.owns(local) && !self.has_newer_data_than(local),
            BackendOrigin::Remote(node) => self.volumes.node.is_none_or(|with_data| with_data == *node),
        }
    }

    /// An app id can mean another app after a cluster was restored. An app without a tenant is not compared.
    fn owns(&self, local: &LocalOrigin) -> bool {
        self.tenant.is_empty() || (&self.tenant, &self.name) == (&local.tenant, &local.name)
    }

    fn has_newer_data_than(&self, local: &LocalOrigin) -> bool {
        let newest = &self.volumes.generations;
        local.generations.iter().any(|(name, mounted)| newest.get(name).is_some_and(|newest| mounted < newest))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::traffic::{
        Admission, AppBalancer, BackendUpdate, LocalReplica, Owner, RequestDecision, RouteChange, RouteTable,
        RoutedReplica,
    };
    use crate::{AppId, Bytes, ReplicaId, Timestamp};

    const NOW: Timestamp = Timestamp(1);

    fn data(generation: u64) -> BTreeMap<String, VolumeGeneration> {
        BTreeMap::from([("data".to_owned(), VolumeGeneration(generation))])
    }

    fn db(incarnation: u64, generation: u64, node: u32) -> Arc<RoutedApp> {
        let volumes =
            VolumeRoute { incarnation, generations: data(generation), node: Some(NodeId(node)), is_unconfirmed: false };
        Arc::new(RoutedApp { tenant: "a".to_owned(), name: "db".to_owned(), volumes, ..RoutedApp::default() })
    }

    #[test]
    fn a_local_replica_needs_the_name_and_the_newest_data() {
        let cases = [
            ("a", "db", 5, true),
            ("a", "db", 6, true),
            ("a", "db", 4, false),
            ("b", "db", 5, false),
            ("a", "web", 5, false),
        ];
        for (tenant, name, generation, eligible) in cases {
            let origin =
                LocalOrigin { tenant: tenant.to_owned(), name: name.to_owned(), generations: data(generation) };
            let replica = LocalReplica { ready: true, origin, ..LocalReplica::default() };
            let mut balancer = AppBalancer::default();
            balancer.update_local(NOW, replica.clone());
            balancer.set_app(NOW, db(1, 5, 1));
            for _ in 0..2 {
                assert_eq!(
                    balancer.arrive(NOW, Bytes(0), None).1 == RequestDecision::Forward(replica.replica),
                    eligible,
                    "{replica:?}"
                );
                assert_eq!(balancer.admit(NOW, replica.replica) == Admission::Admitted, eligible, "{replica:?}");
                balancer.update_local(NOW, replica.clone());
            }
        }
    }

    #[test]
    fn requests_follow_the_volumes_to_another_node() {
        let on = |node: u32| RoutedReplica {
            replica: ReplicaId { counter: node.into(), ..ReplicaId::default() },
            owner: Owner::Remote(format!("n{node}:1")),
            node: NodeId(node),
            ready: true,
            ..RoutedReplica::default()
        };
        let mut balancer = AppBalancer::default();
        balancer.set_app(NOW, db(1, 5, 2));
        balancer.update(NOW, BackendUpdate { full: true, replicas: vec![on(2), on(3)], ..BackendUpdate::default() });
        for _ in 0..2 {
            assert_eq!(balancer.arrive(NOW, Bytes(0), None).1, RequestDecision::Forward(on(2).replica));
        }
        balancer.set_app(NOW, db(1, 6, 4));
        assert_eq!(balancer.arrive(NOW, Bytes(0), None).1, RequestDecision::Hold);
        let dequeued = balancer.set_app(NOW, db(1, 7, 3));
        assert_eq!(dequeued[0].decision, RequestDecision::Forward(on(3).replica));
    }

    #[test]
    fn only_another_incarnation_that_has_confirmed_it_lowers_a_generation() {
        let mut table = RouteTable::default();
        let mut learn = |app| {
            table.update(&RouteChange { full: true, changed: vec![app], removed: Vec::new() });
            table.app(AppId(0)).map(|app| app.volumes.clone())
        };
        learn(db(1, 5, 2));
        assert_eq!(learn(db(1, 4, 1)), Some(db(1, 5, 2).volumes.clone()));
        let volumes = VolumeRoute { incarnation: 1, ..VolumeRoute::default() };
        let without_volumes = learn(Arc::new(RoutedApp { volumes, ..(*db(1, 0, 0)).clone() }));
        assert_eq!(
            without_volumes,
            Some(VolumeRoute { incarnation: 1, generations: data(5), ..VolumeRoute::default() })
        );
        let volumes = VolumeRoute { is_unconfirmed: true, ..db(2, 4, 1).volumes.clone() };
        let unconfirmed = learn(Arc::new(RoutedApp { volumes, ..(*db(2, 0, 0)).clone() }));
        assert_eq!(unconfirmed.map(|route| route.generations), Some(data(5)));
        assert_eq!(learn(db(2, 4, 1)), Some(db(2, 4, 1).volumes.clone()));
    }
}
