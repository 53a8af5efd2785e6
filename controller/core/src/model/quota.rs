//! The limits of a tenant, and what its declarations take of them. `autoscale::quota` gives the rest to its elastic apps.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Add, Sub};

use bellows_types::app::Scale;
use bellows_types::reason::count;
use bellows_types::{AppSpec, Bytes, CpuMilli, Resources, Timestamp};
use serde::{Deserialize, Serialize};

use super::command::{Change, Refusal};
use super::disk_quota::PlannedImage;
use super::disk_quota::replica_disk;
use super::operations::{Operation, Transfer, TransferSource, Work};
use super::{App, Model, object_key, split_key};

/// `None` limits nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaLimits {
    pub replicas: Option<u64>,
    pub cpu: Option<CpuMilli>,
    /// Also counts use above reservations.
    pub memory: Option<Bytes>,
    pub volumes: Option<Bytes>,
    /// See [`super::disk_quota`].
    pub disk: Option<Bytes>,
    pub priority: Option<i32>,
    /// Set with each change. Only `migrate` reads it.
    #[serde(default)]
    pub counts_use: bool,
}

/// Replicas, thousandths of a CPU, bytes of memory, and bytes on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct QuotaUse(pub [u128; 4]);

/// Position of the bytes on disk in [`QuotaUse`].
const DISK: usize = 3;

/// What one replica takes of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaSize {
    pub cpu: CpuMilli,
    pub memory: Bytes,
    pub disk: Bytes,
}

/// Leaves out the disk.
impl From<Resources> for QuotaSize {
    fn from(Resources { cpu, memory }: Resources) -> Self {
        Self { cpu, memory, disk: Bytes(0) }
    }
}

/// The limit that is reached first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct QuotaRoom {
    /// How many replicas fit.
    pub replicas: u32,
    /// Position in [`QuotaUse`].
    kind: usize,
    limit: u64,
}

/// Returns the memory that a quota counts for each replica of an app, if that is more than the app declares.
pub type MemoryInUse<'a> = &'a dyn Fn(&App) -> Bytes;

/// For the checks when an entry is applied. Only the leader has measurements, and all members must decide alike.
pub const UNMEASURED: MemoryInUse<'static> = &|_| Bytes(0);

impl QuotaUse {
    pub fn of(replicas: u32, each: impl Into<QuotaSize>) -> Self {
        let each = each.into();
        Self([1, each.cpu.0, each.memory.0, each.disk.0].map(|amount| u128::from(amount) * u128::from(replicas)))
    }

    pub fn of_disk(bytes: u128) -> Self {
        Self([0, 0, 0, bytes])
    }

    pub fn replicas(self) -> u128 {
        self.0[0]
    }

    pub fn memory(self) -> u128 {
        self.0[2]
    }
}

impl Add for QuotaUse {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(std::array::from_fn(|kind| self.0[kind] + other.0[kind]))
    }
}

impl Sub for QuotaUse {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(std::array::from_fn(|kind| self.0[kind] - other.0[kind]))
    }
}

impl QuotaRoom {
    /// Returns for example "its tenant's quota of 10 replicas".
    pub fn describe(&self) -> String {
        format!("its tenant's quota of {}", amount(self.kind, self.limit.into()))
    }
}

fn amount(kind: usize, value: u128) -> String {
    let value = u64::try_from(value).unwrap_or(u64::MAX);
    match kind {
        0 => count(value, "replica", "replicas"),
        1 => format!("{} CPU", CpuMilli(value)),
        DISK => format!("{} on disk", Bytes(value)),
        _ => format!("{} of memory", Bytes(value)),
    }
}

impl QuotaLimits {
    pub(super) fn updated(self, set: &Self, remove: &Self) -> Self {
        Self {
            replicas: set.replicas.or(self.replicas).filter(|_| remove.replicas.is_none()),
            cpu: set.cpu.or(self.cpu).filter(|_| remove.cpu.is_none()),
            memory: set.memory.or(self.memory).filter(|_| remove.memory.is_none()),
            volumes: set.volumes.or(self.volumes).filter(|_| remove.volumes.is_none()),
            disk: set.disk.or(self.disk).filter(|_| remove.disk.is_none()),
            priority: set.priority.or(self.priority).filter(|_| remove.priority.is_none()),
            counts_use: set.counts_use || self.counts_use,
        }
    }

    /// Returns the highest priority that counts for the tenant's apps.
    pub fn highest_priority(&self) -> i32 {
        self.priority.unwrap_or(0)
    }

    /// Returns the limits on replicas, each with its position in [`QuotaUse`].
    fn of_replicas(&self) -> impl Iterator<Item = (usize, u64)> {
        let bytes = |limit: Option<Bytes>| limit.map(|limit| limit.0);
        let limits = [self.replicas, self.cpu.map(|cpu| cpu.0), bytes(self.memory), bytes(self.disk)];
        limits.into_iter().enumerate().filter_map(|(kind, limit)| Some((kind, limit?)))
    }

    pub fn allows(&self, used: QuotaUse) -> bool {
        self.of_replicas().all(|(kind, limit)| used.0[kind] <= limit.into())
    }

    /// Returns how many replicas of this size fit beside `used`. `None`: any number.
    pub fn room(&self, used: QuotaUse, each: QuotaSize) -> Option<QuotaRoom> {
        let rooms = self.of_replicas().filter_map(|(kind, limit)| {
            let replicas = u128::from(limit).saturating_sub(used.0[kind]).checked_div(QuotaUse::of(1, each).0[kind])?;
            Some(QuotaRoom { replicas: u32::try_from(replicas).unwrap_or(u32::MAX), kind, limit })
        });
        rooms.min_by_key(|room| room.replicas)
    }

    /// A tenant that is above a lowered quota can still make the changes that do not raise its use.
    fn check_growth(&self, subject: &str, before: QuotaUse, after: QuotaUse) -> Result<(), Refusal> {
        // `disk_quota` checks the disk, together with images and logs.
        let mut limits = self.of_replicas().filter(|(kind, _)| *kind != DISK);
        let exceeded = limits.find(|(kind, limit)| after.0[*kind] > before.0[*kind].max((*limit).into()));
        exceeded.map_or(Ok(()), |(kind, limit)| {
            Err(over_quota(subject, &amount(kind, after.0[kind]), &amount(kind, limit.into())))
        })
    }
}

pub(super) fn over_quota(subject: &str, needed: &str, limit: &str) -> Refusal {
    Refusal::OverQuota(format!(
        "{subject} would have {needed}, but the quota is {limit}; lower that, or ask an admin to raise the quota (`bellows quota ls`)"
    ))
}

/// The last good revision starts all further replicas while a new one is on trial, so the larger of the two counts.
fn replica_size(spec: &AppSpec, known: Option<&App>) -> Resources {
    let good = known.and_then(|app| app.last_good.as_ref()).filter(|_| spec.job().is_none());
    good.map_or(spec.resources(), |good| spec.resources().max(good.spec.resources()))
}

pub(super) fn least_replicas(spec: &AppSpec, known: Option<&App>, now: Timestamp) -> u32 {
    match &spec.scale {
        Scale::Fixed { replicas } => *replicas,
        Scale::Auto(policy) => policy.min.max(known.and_then(|app| app.override_at(now)).map_or(0, |one| one.replicas)),
    }
}

impl App {
    /// Returns what each of its replicas takes of the quota.
    pub fn quota_size(&self, in_use: MemoryInUse<'_>) -> QuotaSize {
        let disk = replica_disk(&self.current.spec, Some(self));
        QuotaSize { disk, ..replica_size(&self.current.spec, Some(self)).with_memory_of_at_least(in_use(self)).into() }
    }

    /// Returns its fixed number, its `min` or its override. A quota refuses to raise that number, but never lowers it.
    pub fn declared_replicas(&self, now: Timestamp) -> u32 {
        match self.current.spec.scale {
            Scale::Fixed { .. } => self.wanted,
            Scale::Auto(_) => least_replicas(&self.current.spec, Some(self), now),
        }
    }

    fn declared_use(&self, now: Timestamp, in_use: MemoryInUse<'_>) -> QuotaUse {
        QuotaUse::of(self.declared_replicas(now), self.quota_size(in_use))
    }
}

impl Model {
    /// Returns the priority that counts for an app.
    pub fn priority_of(&self, spec: &AppSpec) -> i32 {
        let highest = self.access.quotas.get(&spec.tenant).map(QuotaLimits::highest_priority);
        highest.map_or(spec.priority, |highest| highest.min(spec.priority))
    }

    /// `planned` counts as stored.
    pub fn check_quotas(
        &self,
        change: &Change,
        now: Timestamp,
        in_use: MemoryInUse<'_>,
        planned: &[PlannedImage],
    ) -> Result<(), Refusal> {
        match change {
            _ if self.access.quotas.is_empty() => Ok(()),
            Change::ScaleApp { tenant, name, replicas, .. } => self.check_count(tenant, name, *replicas, now, in_use),
            Change::OverrideScale(request) => self.check_count(
                &request.tenant,
                &request.name,
                request.replicas_for.map_or(0, |(replicas, _)| replicas),
                now,
                in_use,
            ),
            Change::ApplyApp { .. } | Change::ApplyApps { .. } => {
                let tenants: BTreeSet<&String> = change.specs().into_iter().map(|spec| &spec.tenant).collect();
                tenants.into_iter().try_for_each(|tenant| self.check_declarations(tenant, change, now, in_use, planned))
            }
            Change::RegisterImage { name, digest, manifests, size, .. } => self.check_image_space(
                name,
                manifests.with_digest(digest).map(|(_, digest)| digest).collect(),
                *size,
                now,
            ),
            Change::StartOperation(start) => match &start.work {
                Work::Transfer(Transfer { source: TransferSource::Upload(_), volumes, .. }) => {
                    volumes.iter().try_for_each(|(key, record)| {
                        let (tenant, name) = split_key(key);
                        self.check_volume_space(tenant, &[(name, record.size)])
                    })
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn declared_use(&self, tenant: &str, now: Timestamp, in_use: MemoryInUse<'_>) -> QuotaUse {
        self.apps_of(tenant).fold(QuotaUse::default(), |sum, app| sum + app.declared_use(now, in_use))
    }

    /// Returns how many replicas of this size the app may declare, and at least as many as it does. `None`: any number.
    pub fn room_to_declare(&self, app: &App, each: Resources, now: Timestamp) -> Option<u32> {
        let tenant = &app.current.spec.tenant;
        let limits = self.access.quotas.get(tenant)?;
        let others = self.stored_use(tenant, now) + self.declared_use(tenant, now, UNMEASURED)
            - app.declared_use(now, UNMEASURED);
        let room = limits.room(others, QuotaSize { disk: app.quota_size(UNMEASURED).disk, ..each.into() })?;
        Some(room.replicas.max(app.declared_replicas(now)))
    }

    fn check_count(
        &self,
        tenant: &str,
        name: &str,
        replicas: u32,
        now: Timestamp,
        in_use: MemoryInUse<'_>,
    ) -> Result<(), Refusal> {
        let Some(limits) = self.access.quotas.get(tenant) else { return Ok(()) };
        let app = self.find_app(tenant, name)?;
        self.check_disk_of_count(app, replicas, now)?;
        let before = self.declared_use(tenant, now, in_use);
        let after = before - app.declared_use(now, in_use) + QuotaUse::of(replicas, app.quota_size(in_use));
        limits.check_growth(&format!("tenant {tenant}"), before, after)
    }

    fn check_declarations(
        &self,
        tenant: &str,
        change: &Change,
        now: Timestamp,
        in_use: MemoryInUse<'_>,
        planned: &[PlannedImage],
    ) -> Result<(), Refusal> {
        let Some(limits) = self.access.quotas.get(tenant) else { return Ok(()) };
        let before = self.declared_use(tenant, now, in_use);
        let mut subject = format!("tenant {tenant}");
        let mut after = QuotaUse::default();
        let mut volumes = Vec::new();
        let mut replaced =
            if let Change::ApplyApps { removed, .. } = change { removed.clone() } else { BTreeSet::new() };
        for spec in change.specs().into_iter().filter(|spec| spec.tenant == tenant) {
            let known = self.app_named(spec);
            check_app(limits, spec, known)?;
            replaced.extend(known.map(|app| app.id));
            let used = known.map_or(Bytes(0), in_use).min(spec.memory_limit());
            let each = replica_size(spec, known).with_memory_of_at_least(used);
            after = after + QuotaUse::of(least_replicas(spec, known, now), each);
            volumes.extend(mounted_sizes(spec));
            if replica_size(spec, known) != spec.resources() {
                subject = format!("until the smaller `resources` of app {} are rolled out, tenant {tenant}", spec.name);
            }
        }
        let others = self.apps_of(tenant).filter(|app| !replaced.contains(&app.id));
        limits.check_growth(&subject, before, others.fold(after, |sum, app| sum + app.declared_use(now, in_use)))?;
        self.check_disk_of_apps(tenant, change, &replaced, now, planned)?;
        self.check_volume_space(tenant, &volumes)
    }

    fn check_volume_space(&self, tenant: &str, added: &[(&str, Bytes)]) -> Result<(), Refusal> {
        let Some(limit) = self.access.quotas.get(tenant).and_then(|limits| limits.volumes) else { return Ok(()) };
        let after = self.volume_space(tenant, added);
        if after <= limit.max(self.volume_space(tenant, &[])) {
            return Ok(());
        }
        // A file does not show the volume for a `VOLUME`.
        let new = added.iter().filter(|(name, _)| !self.volumes.contains_key(&object_key(tenant, name)));
        let largest =
            new.max_by_key(|(_, size)| *size).map(|(name, size)| format!(" (the new {name} has `size` {size})"));
        let needed = format!("{after} of volumes{}", largest.unwrap_or_default());
        Err(over_quota(&format!("tenant {tenant}"), &needed, &limit.to_string()))
    }

    /// Returns the size of a tenant's volumes with `added` ones. Volumes count until they are removed, also without an app.
    pub fn volume_space(&self, tenant: &str, added: &[(&str, Bytes)]) -> Bytes {
        Bytes(self.volume_sizes(tenant, added).into_values().fold(0, u64::saturating_add))
    }

    /// Returns the bytes that each volume takes of the quota, by its name.
    pub fn volume_sizes<'a>(&'a self, tenant: &str, added: &[(&'a str, Bytes)]) -> BTreeMap<&'a str, u64> {
        let stored = self.volumes.range(object_key(tenant, "")..).take_while(|(key, _)| split_key(key).0 == tenant);
        let arriving = self.operations.values().filter_map(Operation::transfer).flat_map(|transfer| &transfer.volumes);
        let records = stored.chain(arriving.filter(|(key, _)| split_key(key).0 == tenant));
        let declared = self.apps_of(tenant).flat_map(App::active_specs).flat_map(mounted_sizes);
        let mut sizes = BTreeMap::<&str, u64>::new();
        for (name, size) in
            records.map(|(key, record)| (split_key(key).1, record.size)).chain(declared).chain(added.iter().copied())
        {
            let largest = sizes.entry(name).or_default();
            *largest = size.0.max(*largest);
        }
        sizes
    }
}

fn mounted_sizes(spec: &AppSpec) -> impl Iterator<Item = (&str, Bytes)> {
    spec.volume_sizes.iter().map(|(name, size)| (name.as_str(), *size))
}

/// An app at zero and a job declare no replicas, but could never start one that is larger than the quota.
fn check_app(limits: &QuotaLimits, spec: &AppSpec, known: Option<&App>) -> Result<(), Refusal> {
    let before = known.map(|app| &app.current.spec);
    let is_raised = before.is_none_or(|before| spec.priority > before.priority);
    if let Some(highest) = limits.priority.filter(|highest| is_raised && spec.priority > *highest) {
        return Err(over_quota(
            &format!("app {}", spec.name),
            &format!("`priority` {}", spec.priority),
            &highest.to_string(),
        ));
    }
    let before = before.map(|before| QuotaUse::of(1, before.resources())).unwrap_or_default();
    limits.check_growth(&format!("app {} alone", spec.name), before, QuotaUse::of(1, spec.resources()))
}
