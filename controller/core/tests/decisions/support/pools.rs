//! A test cluster with node pools, and their provider.

use std::collections::BTreeSet;

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::{Input, NodeFacts};
use bellows_core::task::{ProviderCall, Task, TaskResult};
use bellows_types::pool::PoolSpec;
use bellows_types::{AppSpec, Millis};

use super::TestCluster;
use super::app::{app, apply, resources};

/// One fixed node and a pool. Each has room for two replicas.
pub struct PoolCluster {
    pub cluster: TestCluster,
    pub listed: BTreeSet<String>,
    pub created: Vec<String>,
    pub deleted: Vec<String>,
    pub does_list_fail: bool,
    /// The name of a pool whose provider creates no server.
    pub out_of_stock: Option<&'static str>,
}

pub fn pool() -> PoolSpec {
    let labels = [("kind".to_owned(), "cloud".to_owned())].into();
    PoolSpec {
        name: "burst".to_owned(),
        size: resources(1_000, 1_024),
        labels,
        max: 3,
        join_timeout: Millis(200_000),
        unneeded_after: Millis(10_000),
        ..PoolSpec::default()
    }
}

impl PoolCluster {
    pub fn new(pool: PoolSpec, spec: AppSpec) -> Self {
        Self::with_pools(vec![pool], spec)
    }

    pub fn with_pools(pools: Vec<PoolSpec>, spec: AppSpec) -> Self {
        let mut cluster = TestCluster::new(Config { pools, ..Config::default() });
        cluster.join("n1", resources(1_000, 1_024), Default::default());
        cluster.run(Millis(100));
        cluster.request(apply(spec));
        Self {
            cluster,
            listed: BTreeSet::new(),
            created: Vec::new(),
            deleted: Vec::new(),
            does_list_fail: false,
            out_of_stock: None,
        }
    }

    pub fn with_servers(replicas: u32) -> Self {
        let mut own = Self::new(pool(), app("web", replicas));
        own.run(5);
        for key in own.created.clone() {
            own.join(&key);
        }
        own.run(7);
        own
    }

    pub fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.cluster.run(Millis(1_000));
            for (id, task) in std::mem::take(&mut self.cluster.tasks) {
                let Task::Provider(_, call) = task else { continue };
                let result = self.answer(call);
                self.cluster.step(Input::TaskEnded { id, result });
            }
        }
    }

    fn answer(&mut self, call: ProviderCall) -> TaskResult {
        match call {
            ProviderCall::List if self.does_list_fail => return TaskResult::Failed("no access".to_owned()),
            ProviderCall::List => return TaskResult::Listed(self.listed.clone()),
            ProviderCall::Create(key) if self.out_of_stock == Some(pool_name(&key)) => {
                return TaskResult::Failed("out of stock".to_owned());
            }
            ProviderCall::Create(key) => {
                self.listed.insert(key.clone());
                self.created.push(key);
            }
            ProviderCall::Delete(key) => {
                self.listed.remove(&key);
                self.deleted.push(key);
            }
        }
        TaskResult::Done
    }

    pub fn join(&mut self, key: &str) -> NodeId {
        self.cluster.join(key, pool().size, pool().labels)
    }

    /// Runs the cluster. Each server joins a second after its creation, as its pool has promised.
    pub fn run_with_boots(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.run(1);
            let has_joined = |key: &&String| self.cluster.agents.values().any(|agent| agent.name == **key);
            for key in self.listed.iter().filter(|key| !has_joined(key)).cloned().collect::<Vec<_>>() {
                let pools = &self.cluster.core.config().pools;
                let pool = pools.iter().find(|pool| pool.is_key(&key)).expect("a pool has created it").clone();
                let PoolSpec { size: capacity, labels, architecture, .. } = pool;
                self.cluster.join_as(&key, NodeFacts { capacity, labels, architecture, ..NodeFacts::default() });
            }
        }
    }

    /// Returns the pool of each server that exists.
    pub fn fleet(&self) -> Vec<&str> {
        self.listed.iter().map(|key| pool_name(key)).collect()
    }

    pub fn running(&self) -> usize {
        self.cluster.running(self.cluster.app("web")).len()
    }

    pub fn explained(&self) -> String {
        format!(
            "{:?} {:?}",
            self.cluster.core.view().explain_app(self.cluster.app("web")),
            self.cluster.core.view().pools()
        )
    }
}

pub fn pool_name(key: &str) -> &str {
    key.rsplit_once('-').map_or(key, |(name, _)| name)
}
