//! A provider and its servers. It notes each call that breaks a promise of the pools.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::task::{ProviderCall, TaskId, TaskResult};
use bellows_types::pool::PoolSpec;
use bellows_types::{Millis, Timestamp};

use crate::random::RandomStream;

/// From the call of `create` until the agent joins.
pub(super) const BOOT_TIME: Millis = Millis(60_000);

pub(super) struct CloudServer {
    pub pool: PoolSpec,
    /// `None` once it has joined, or if it never will.
    pub joins_at: Option<Timestamp>,
}

pub(super) struct SimulatedCloud {
    pub servers: BTreeMap<String, CloudServer>,
    /// Every key that `create` was called with.
    pub created: BTreeSet<String>,
    pub deleted: u64,
    /// Share of the calls that fail, or take long.
    pub fault_permille: u64,
    pub is_spot_out_of_stock: bool,
    pub violations: Vec<String>,
    /// With their end and their start.
    calls: BTreeMap<TaskId, (Timestamp, Timestamp, PoolSpec, ProviderCall)>,
    /// Pools whose latest `list` has failed.
    unlisted: BTreeSet<String>,
    random: RandomStream,
}

impl SimulatedCloud {
    pub fn new(seed: u64) -> Self {
        Self {
            servers: BTreeMap::new(),
            created: BTreeSet::new(),
            deleted: 0,
            fault_permille: 0,
            is_spot_out_of_stock: false,
            violations: Vec::new(),
            calls: BTreeMap::new(),
            unlisted: BTreeSet::new(),
            random: RandomStream::new(seed, "cloud"),
        }
    }

    pub fn begin(&mut self, now: Timestamp, id: TaskId, pool: PoolSpec, call: ProviderCall) {
        let violation = match &call {
            ProviderCall::Create(key) if !self.created.insert(key.clone()) => Some(format!("{key} is created twice")),
            ProviderCall::Delete(key) if self.servers.contains_key(key) && !self.created.contains(key) => {
                Some(format!("{key} is deleted, which no pool has created"))
            }
            ProviderCall::Delete(key) if self.unlisted.contains(&pool.name) => {
                Some(format!("{key} is deleted after a failed list"))
            }
            _ => None,
        };
        self.violations.extend(violation);
        let takes = if self.random.permille(self.fault_permille) { self.random.between(1_000, 119_000) } else { 1_000 };
        self.calls.insert(id, (now + Millis(takes), now, pool, call));
    }

    /// Performs one call that is due. A call goes on when its leader is gone.
    pub fn finish_call(&mut self, now: Timestamp) -> Option<(TaskId, TaskResult)> {
        let id = *self.calls.iter().find(|(_, (ends, ..))| *ends <= now)?.0;
        let (_, began, pool, call) = self.calls.remove(&id)?;
        let fails = self.random.permille(self.fault_permille);
        let has_effect = !fails || self.random.permille(500);
        match call {
            ProviderCall::List if fails => drop(self.unlisted.insert(pool.name)),
            ProviderCall::List => {
                self.unlisted.remove(&pool.name);
                let own = self.servers.iter().filter(|(_, server)| server.pool.name == pool.name);
                return Some((id, TaskResult::Listed(own.map(|(key, _)| key.clone()).collect())));
            }
            ProviderCall::Create(_) if pool.is_spot && self.is_spot_out_of_stock => {
                return Some((id, TaskResult::Failed("out of stock".to_owned())));
            }
            ProviderCall::Create(key) if has_effect => {
                let joins_at = (!self.random.permille(self.fault_permille)).then_some(began + BOOT_TIME);
                self.servers.insert(key, CloudServer { pool, joins_at });
            }
            ProviderCall::Delete(key) if has_effect => self.deleted += u64::from(self.servers.remove(&key).is_some()),
            ProviderCall::Create(_) | ProviderCall::Delete(_) => {}
        }
        Some((id, if fails { TaskResult::Failed("the cloud has an outage".to_owned()) } else { TaskResult::Done }))
    }

    /// Their results reach no leader.
    pub fn forget_lists(&mut self) {
        self.calls.retain(|_, (.., call)| *call != ProviderCall::List);
    }

    pub fn take_booted(&mut self, now: Timestamp) -> Vec<(String, PoolSpec)> {
        let booted = |(key, server): (&String, &mut CloudServer)| {
            server.joins_at.take_if(|at| *at <= now).map(|_| (key.clone(), server.pool.clone()))
        };
        self.servers.iter_mut().filter_map(booted).collect()
    }
}
