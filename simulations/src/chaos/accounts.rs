//! An admin who adds a user and changes a quota, and agents that keep the proofs of their apps.

use bellows_agent_core::{AppId, Order, OrderAction};
use bellows_core::model::access::{AccessChange, Account};
use bellows_core::model::grant::AccessRole;
use bellows_core::model::quota::QuotaLimits;
use bellows_types::{Bytes, CpuMilli};

use super::SimulatedWorkload;
use super::client_workload::RequestTarget;
use super::event::ControllerIndex;
use super::simulation::Simulation;
use crate::random::RandomStream;

pub(crate) struct AccountWorkload {
    random: RandomStream,
    next_at: u64,
    pub(crate) has_user: bool,
}

impl AccountWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        Self { random: RandomStream::new(seed, "accounts"), next_at: 0, has_user: false }
    }
}

pub(super) fn started_app(order: &Order) -> Option<AppId> {
    if let OrderAction::Start { app, .. } = order.action { Some(app) } else { None }
}

impl Simulation {
    pub(super) fn unrecorded_ports(&self, leader: ControllerIndex) -> Option<String> {
        let model = Some(self.controllers[leader].core.model()).filter(|model| model.access.version > 0)?;
        self.servers.iter().filter(|server| !server.removed).find_map(|server| {
            let (stored, actual) = (&model.nodes.get(&server.node?)?.ports, server.ports());
            (*stored != actual).then(|| format!("{} has {actual:?}, but {stored:?} is stored", server.name))
        })
    }

    pub(super) fn change_access(&mut self) {
        let is_due = self.options.accounts && self.faults_active() && self.now >= self.clients.accounts.next_at;
        if !is_due || self.clients.open.contains_key(&RequestTarget::Access) {
            return;
        }
        let AccountWorkload { random, next_at, has_user } = &mut self.clients.accounts;
        *next_at = self.now + random.between(2_000, 20_000);
        let change = match self.options.workload {
            _ if !*has_user => AccessChange::AddAccount(Account::built_in("ann", AccessRole::Viewer)),
            SimulatedWorkload::Scaling => {
                let set = QuotaLimits {
                    replicas: Some(random.between(20, 90)),
                    cpu: Some(CpuMilli(random.between(5_000, 20_000))),
                    // The logs of all eight apps take 1 GiB, and each replica 16 MiB.
                    disk: Some(Bytes(random.between(1_200, 2_400) << 20)),
                    ..QuotaLimits::default()
                };
                AccessChange::SetQuota { tenant: "default".to_owned(), set, remove: QuotaLimits::default() }
            }
            SimulatedWorkload::Capacity if super::traffic::has_quota(self.seed) => {
                let tenant = super::traffic::QUOTA_TENANT.to_owned();
                AccessChange::SetQuota { tenant, set: super::traffic::quota(), remove: QuotaLimits::default() }
            }
            // Their invariants expect that apps get the replicas which they need.
            _ => return,
        };
        self.request(RequestTarget::Access, change.into());
    }
}
