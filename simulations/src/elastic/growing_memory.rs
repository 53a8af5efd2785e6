//! Apps without `resources.memory` whose memory grows after each start, on nodes that hold half of them.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::ids::{AppId, ReplicaId};
use bellows_core::input::Request;
use bellows_types::app::ReplicaLimits;
use bellows_types::{AppSpec, Bytes, CpuMilli, Resources};

use super::cluster::ElasticCluster;
use super::faults::{require, run_checked};
use super::scenarios::fixed_app;
use crate::random::RandomStream;

const APPS: usize = 30;
const NODES: u64 = 3;
const MOST_MEBIBYTES: u64 = 400;
/// Each replica has reached its size after this time.
const GROWTH_SECONDS: u64 = 20;

struct GrowingApp {
    spec: AppSpec,
    /// What a replica uses in the end.
    size: Bytes,
    /// What it adds in each second until then.
    step: Bytes,
}

struct GrowthRun {
    cluster: ElasticCluster,
    random: RandomStream,
    apps: BTreeMap<AppId, GrowingApp>,
}

/// Runs each app once, then wakes them at random under changes of leader, and at last lets them leak and releases them.
///
/// # Errors
/// A node ran out of memory, reservations were far above use, growth evicted a replica, or a release did not finish.
pub fn run_with_growing_memory(seed: u64) -> Result<(), String> {
    let mut run = GrowthRun::new(seed)?;
    let apps: Vec<AppId> = run.apps.keys().copied().collect();
    for some in apps.chunks(NODES as usize) {
        some.iter().for_each(|app| run.scale(*app, 1));
        run.pass(GROWTH_SECONDS + 5)?;
        some.iter().for_each(|app| run.scale(*app, 0));
    }
    run.wake_at_random(&apps)?;
    run.leak_and_release()
}

impl GrowthRun {
    fn new(seed: u64) -> Result<Self, String> {
        let mut random = RandomStream::new(seed, "growing memory");
        let mut cluster = ElasticCluster::new(seed, Vec::new());
        let mut apps = BTreeMap::new();
        for number in 0..APPS {
            let mut spec = fixed_app(&format!("app-{number}"), 0);
            spec.template.main.resources =
                Resources { cpu: ReplicaLimits::DEFAULT_CPU, memory: ReplicaLimits::DEFAULT_MEMORY };
            spec.template.main.limits.memory_limit = Some(Bytes(1 << 40));
            spec.measures_memory = true;
            cluster.request(Request::apply([spec.clone()]));
            let size = Bytes(random.between(20, MOST_MEBIBYTES) << 20);
            let step = Bytes(size.0.div_ceil(random.between(1, GROWTH_SECONDS)));
            apps.insert(cluster.app(&spec.name), GrowingApp { spec, size, step });
        }
        let memory = Bytes(apps.values().map(|app| app.size.0).sum::<u64>() / 2 / NODES);
        for number in 0..NODES {
            let capacity = Resources { cpu: CpuMilli(8_000), memory };
            cluster.join(&format!("node-{number}"), capacity, BTreeMap::new()).ok_or("a node has not joined")?;
        }
        Ok(Self { cluster, random, apps })
    }

    fn scale(&mut self, app: AppId, replicas: u32) {
        let AppSpec { tenant, name, .. } = self.apps[&app].spec.clone();
        self.cluster.request(Request::Scale { tenant, name, replicas, expected: None });
    }

    /// The core's invariants hold meanwhile, and no node's reservations exceed its capacity.
    fn pass(&mut self, seconds: u64) -> Result<(), String> {
        for _ in 0..seconds {
            for process in self.cluster.agents.values_mut().flat_map(|agent| agent.processes.values_mut()) {
                let app = &self.apps[&process.app];
                process.memory = app.size.min(process.memory + app.step);
            }
            run_checked(&mut self.cluster, 1)?;
            let mut nodes = self.cluster.core.state().into_iter().flat_map(|state| state.nodes());
            require(nodes.all(|(_, node)| node.reserved.fits(&node.facts.capacity)), "a node is overbooked")?;
        }
        Ok(())
    }

    fn wake_at_random(&mut self, apps: &[AppId]) -> Result<(), String> {
        for _ in 0..100 {
            let app = self.random.pick(apps).ok_or("there is no app")?;
            let replicas = self.random.below(3) as u32;
            self.scale(app, replicas);
            if self.random.below(20) == 0 {
                self.cluster.change_leader(true);
            }
            self.pass(2)?;
            for agent in self.cluster.agents.values() {
                let used = agent.processes.values().fold(Bytes(0), |sum, process| sum + process.memory);
                require(used <= agent.facts.capacity.memory, &format!("{} has run out of memory", agent.name))?;
            }
        }

        self.pass(GROWTH_SECONDS + 20)?;
        let nodes = || self.cluster.core.state().into_iter().flat_map(|state| state.nodes()).map(|(_, node)| node);
        let reserved: u64 = nodes().map(|node| node.reserved.memory.0).sum();
        let used: u64 = nodes().map(|node| node.measured.used.memory.0).sum();
        require(
            used > 0 && reserved * 10 <= used * 14,
            &format!("{} are reserved for {}", Bytes(reserved), Bytes(used)),
        )
    }

    fn running(&self) -> BTreeSet<(AppId, ReplicaId)> {
        let processes = self.cluster.agents.values().flat_map(|agent| &agent.processes);
        processes.map(|(id, process)| (process.app, *id)).collect()
    }

    /// Replicas that wait for capacity may evict others by their rank, so none waits here.
    fn leak_and_release(&mut self) -> Result<(), String> {
        let count = |running: &BTreeSet<(AppId, ReplicaId)>, app| running.iter().filter(|(of, _)| *of == app).count();
        let running = self.running();
        let apps: Vec<AppId> = self.apps.keys().copied().collect();
        apps.iter().for_each(|app| self.scale(*app, count(&running, *app) as u32));
        self.pass(GROWTH_SECONDS)?;

        let before = self.running();
        self.apps.values_mut().for_each(|app| app.size = Bytes(app.size.0 * self.random.between(10, 20) / 10));
        self.pass(2 * GROWTH_SECONDS)?;
        require(self.running() == before, "growth has stopped a replica")?;

        let (app, _) = self.random.pick(&Vec::from_iter(before.iter().copied())).ok_or("no replica runs")?;
        let AppSpec { tenant, name, .. } = self.apps[&app].spec.clone();
        self.cluster.request(Request::Revise {
            tenant,
            name: name.clone(),
            roll_back_to: None,
            folders: Default::default(),
        });
        self.pass(120)?;
        let after = self.running();
        require(before.difference(&after).all(|(of, _)| *of == app), "a release has stopped a replica of another app")?;
        let new_ones = after.difference(&before).count();
        require(new_ones == count(&before, app), &format!("the release of {name} has started {new_ones} replicas"))
    }
}
