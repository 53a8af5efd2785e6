//! Refuses writes that would make the state too large to be copied to a new controller, or leave no room for other tenants.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bellows_core::Core;
use bellows_core::model::command::{Change, Refusal};
use bellows_core::model::{Model, split_key};
use bellows_member::MAX_COMMAND_BYTES;
use prost::Message as _;

use crate::convert::{change_alone_to_log, model_to_log};

/// A new member receives the state as one snapshot. The leader's own records may exceed this limit.
pub(crate) const MAX_STATE_BYTES: usize = 80 << 20;

/// Repeated attempts of a tenant must not keep the leader measuring.
const REFUSAL_TIME: Duration = Duration::from_secs(1);

/// Measuring encodes the whole state, so it is done only when the sum of all later proposals could reach the limit.
#[derive(Default)]
pub(super) struct StateSize {
    /// At least the size after all proposals so far. `None` until this leader has measured.
    bound: Option<usize>,
    /// Index and weight of the proposals that may not be applied yet.
    proposed: VecDeque<(u64, usize)>,
    /// The latest measurement, and the part of each tenant.
    measured: (usize, BTreeMap<String, usize>),
    refused_at: BTreeMap<String, Instant>,
}

impl StateSize {
    pub(super) fn check(&mut self, core: &Core, changes: &[&Change]) -> Result<(), Refusal> {
        let mut added = 0;
        for change in changes.iter().filter(|change| can_grow(change)) {
            let bytes = change_alone_to_log("", change).encoded_len();
            if bytes > MAX_COMMAND_BYTES - KEY_BYTES {
                return Err(Refusal::BadSpec(format!(
                    "the changed apps have {} MiB together; the limit is {} MiB. Apply them in several commands",
                    bytes.div_ceil(1 << 20),
                    MAX_COMMAND_BYTES >> 20
                )));
            }
            added += weight(change, bytes);
        }
        let tenant = changes.iter().find_map(|change| core.model().access.isolated(tenant_of(core.model(), change)?));
        if added == 0 || self.fits(tenant, added) {
            return Ok(());
        }
        if let Some(tenant) =
            tenant.filter(|tenant| self.refused_at.get(*tenant).is_some_and(|at| at.elapsed() < REFUSAL_TIME))
        {
            return Err(self.above_share(tenant));
        }
        self.forget_applied(core);
        self.measured = measure(core.model());
        let size = self.measured.0 + self.proposed.iter().map(|(_, weight)| weight).sum::<usize>();
        self.bound = Some(size);
        match tenant {
            _ if self.fits(tenant, added) => Ok(()),
            Some(tenant) if size + added <= MAX_STATE_BYTES => {
                self.refused_at.insert(tenant.to_owned(), Instant::now());
                Err(self.above_share(tenant))
            }
            _ => Err(Refusal::Conflict(format!(
                "the cluster's state has {} MiB, and this change would exceed the limit of {} MiB; remove large secrets or apps, or keep their data in images or volumes",
                size >> 20,
                MAX_STATE_BYTES >> 20
            ))),
        }
    }

    /// A tenant with accounts may have as much as it leaves free. All growth since the measurement may be its own.
    fn fits(&self, tenant: Option<&str>, added: usize) -> bool {
        let Some(size) = self.bound.map(|bound| bound + added) else { return false };
        size + tenant.map_or(0, |tenant| self.part_of(tenant) + size - self.measured.0) <= MAX_STATE_BYTES
    }

    fn part_of(&self, tenant: &str) -> usize {
        self.measured.1.get(tenant).copied().unwrap_or(0)
    }

    fn above_share(&self, tenant: &str) -> Refusal {
        Refusal::Conflict(format!(
            "tenant {tenant} has {} MiB of the cluster's state, and may have only as much as stays free; remove large secrets or apps, or keep their data in images or volumes",
            self.part_of(tenant) >> 20
        ))
    }

    pub(super) fn proposed(&mut self, core: &Core, index: u64, change: &Change, bytes: usize) {
        self.forget_applied(core);
        self.proposed.push_back((index, weight(change, bytes)));
        self.bound = self.bound.map(|bound| bound + weight(change, bytes));
    }

    fn forget_applied(&mut self, core: &Core) {
        self.proposed.drain(..self.proposed.partition_point(|(index, _)| *index <= core.applied().0));
    }
}

/// Room in an entry for its idempotency key and its author.
const KEY_BYTES: usize = 1 << 10;

/// Everything else stays possible at the limit: removing, scaling, moving volumes, and adding nodes and controllers.
pub(super) fn can_grow(change: &Change) -> bool {
    match change {
        Change::StartOperation(start) => start.with.as_ref().is_some_and(can_grow),
        Change::SetSecret { value, .. } => value.is_some(),
        Change::SetRegistry { settings, .. } => *settings != Default::default(),
        Change::Run(change) => matches!(change.step, bellows_core::model::runs::RunStep::Start(_)),
        Change::ApplyApp { .. } | Change::ApplyApps { .. } | Change::RegisterImage { .. } => true,
        _ => false,
    }
}

fn tenant_of<'a>(model: &'a Model, change: &'a Change) -> Option<&'a str> {
    match change {
        Change::StartOperation(start) => tenant_of(model, start.with.as_ref()?),
        Change::SetSecret { key, .. } => Some(split_key(key).0),
        Change::ApplyApps { apps, secrets, .. } if apps.is_empty() => Some(split_key(&secrets.first()?.key).0),
        Change::SetRegistry { host: key, .. } | Change::RegisterImage { name: key, .. } => model.split_owner(key).0,
        Change::Run(change) => Some(&model.apps.get(&change.subject)?.current.spec.tenant),
        _ => Some(&change.specs().first()?.tenant),
    }
}

/// A spec is stored as the current revision, as the last good one, and with the reply to its request.
fn weight(change: &Change, bytes: usize) -> usize {
    if change.specs().is_empty() { bytes } else { 3 * bytes }
}

/// Includes the revisions that will be stored again once they have worked.
fn measure(model: &Model) -> (usize, BTreeMap<String, usize>) {
    let stored = model_to_log(model);
    let mut size = stored.encoded_len();
    let mut parts = BTreeMap::<&str, usize>::new();
    let mut add = |tenant, bytes| {
        if let Some(tenant) = tenant {
            *parts.entry(tenant).or_default() += bytes;
        }
    };
    for (app, stored) in model.apps.values().zip(&stored.apps) {
        let is_unproven = app.last_good.as_ref().is_none_or(|good| good.number != app.current.number);
        let again = stored.current.as_ref().filter(|_| is_unproven).map_or(0, |current| current.encoded_len());
        size += again;
        add(Some(&*app.current.spec.tenant), stored.encoded_len() + again);
    }
    for (key, versions) in &model.secrets {
        add(Some(split_key(key).0), versions.iter().map(|one| key.len() + one.value.0.len()).sum());
    }
    for (key, stored) in model.registries.keys().zip(&stored.registries) {
        add(model.split_owner(key).0, stored.encoded_len());
    }
    for (key, stored) in model.images.keys().zip(&stored.images) {
        add(model.split_owner(key).0, stored.encoded_len());
    }
    for (reply, stored) in model.keys.iter().zip(&stored.keys) {
        add(tenant_of(model, &reply.change), stored.encoded_len());
    }
    (size, parts.into_iter().map(|(tenant, bytes)| (tenant.to_owned(), bytes)).collect())
}
