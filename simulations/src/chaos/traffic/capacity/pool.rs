//! A node pool. Its servers exist from the beginning, and count as removed until the provider creates them.

use bellows_core::task::{ProviderCall, TaskResult};
use bellows_types::pool::PoolSpec;
use bellows_types::units::{Bytes, CpuMilli, Millis, Resources};

use crate::chaos::event::ServerIndex;
use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::TrafficEvent;
use crate::random::RandomStream;

/// Each is created once.
pub(crate) const POOL_SERVERS: u32 = 6;
const SIZE: Resources = Resources { cpu: CpuMilli(1_200), memory: Bytes(600 << 20) };
const BOOT_MS: u64 = 10_000;

pub(crate) fn draw_pools(seed: u64) -> Vec<PoolSpec> {
    let pool = PoolSpec {
        name: "pool".to_owned(),
        size: SIZE,
        max: 2,
        join_timeout: Millis(120_000),
        unneeded_after: Millis(30_000),
        ..PoolSpec::default()
    };
    RandomStream::new(seed, "pools").permille(250).then_some(pool).into_iter().collect()
}

impl Simulation {
    /// Call it before the first event.
    pub(crate) fn set_pool_servers_aside(&mut self) {
        for server in self.pool_servers() {
            let server = &mut self.servers[server];
            (server.capacity, server.on, server.removed) = (SIZE, false, true);
            server.name.clear();
        }
    }

    fn pool_servers(&self) -> std::ops::Range<ServerIndex> {
        self.servers.len() - POOL_SERVERS as usize..self.servers.len()
    }

    pub(crate) fn call_provider(&mut self, call: ProviderCall) -> Result<TaskResult, String> {
        let named = |key: &str| self.pool_servers().find(|server| self.servers[*server].name == key);
        match call {
            ProviderCall::List => {
                let existing = self.pool_servers().map(|server| &self.servers[server]).filter(|server| server.exists);
                return Ok(TaskResult::Listed(existing.map(|server| server.name.clone()).collect()));
            }
            ProviderCall::Create(key) => {
                let server = named("").ok_or("the provider has no more servers")?;
                self.counts.count("pool servers created");
                (self.servers[server].name, self.servers[server].exists) = (key, true);
                self.traffic_at(self.now + BOOT_MS, TrafficEvent::PoolServerBooted { server });
            }
            ProviderCall::Delete(key) => {
                if let Some(server) = named(&key) {
                    self.counts.count("pool servers deleted");
                    self.crash_server(server);
                    (self.servers[server].removed, self.servers[server].exists) = (true, false);
                }
            }
        }
        Ok(TaskResult::Done)
    }

    pub(in crate::chaos::traffic) fn boot_pool_server(&mut self, server: ServerIndex) {
        if self.servers[server].exists {
            (self.servers[server].on, self.servers[server].removed) = (true, false);
            self.join_server(server);
        }
    }
}
