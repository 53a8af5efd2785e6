//! The disk quota. It adds up sizes that are known in advance, so nothing has to be measured.
//!
//! Images and app logs count once, because no server keeps more than one copy. A replica's own log files and its
//! writable layer count for each replica. Every app counts with at least one replica, so that it can always start.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::{AppId, AppSpec, Bytes, Timestamp};
use serde::{Deserialize, Serialize};

use super::command::{Change, Refusal};
use super::images::key_tenant;
use super::quota::{QuotaUse, least_replicas, over_quota};
use super::{App, Model};

/// The runtime's defaults, for a spec from gRPC that leaves these sizes at zero.
const DEFAULT_REPLICA_LOG: Bytes = Bytes(4 << 20);
const DEFAULT_SCRATCH: Bytes = Bytes(64 << 20);

/// The bytes that a tenant's images and declarations need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskNeed {
    pub images: u128,
    /// The retention of the apps' logs.
    pub logs: u128,
    /// The declared replicas, and at least one of each app.
    pub replicas: u128,
}

/// How many bytes a tenant may have uploaded that belong to no image yet.
#[derive(Clone, Debug)]
pub struct UploadLimit {
    tenant: String,
    quota: Bytes,
    /// Above a lowered quota, a tenant can still replace its images.
    most: u128,
}

/// An image that is about to be stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedImage {
    /// See `Model::images`.
    pub key: String,
    /// Of its manifests.
    pub digests: BTreeSet<String>,
    pub size: Bytes,
}

impl DiskNeed {
    pub fn total(&self) -> u128 {
        self.images + self.logs + self.replicas
    }

    fn with_app(self, spec: &AppSpec, known: Option<&App>, replicas: u32) -> Self {
        let replicas = u128::from(replica_disk(spec, known).0) * u128::from(replicas.max(1));
        Self { logs: self.logs + log_retention(spec), replicas: self.replicas + replicas, ..self }
    }

    /// Names each part with the command or the fields that lower it.
    fn describe(&self) -> String {
        format!(
            "{} on disk ({} of images, which `bellows image rm` removes; {} for `logs.max_size`; {} for `resources.log` \
             and `resources.scratch`, with at least one replica of each app)",
            rounded_up(self.total()),
            rounded_up(self.images),
            rounded_up(self.logs),
            rounded_up(self.replicas)
        )
    }
}

impl UploadLimit {
    pub fn check(&self, uploaded: u64) -> Result<(), Refusal> {
        if u128::from(uploaded) <= self.most {
            return Ok(());
        }
        let needed = format!(
            "{} of uploaded layers that belong to no image (they expire after an hour)",
            rounded_up(uploaded.into())
        );
        Err(over_quota(&format!("tenant {}", self.tenant), &needed, &self.quota.to_string()))
    }
}

/// Rounds to whole mebibytes, because the size of an image is hard to read in bytes.
fn rounded_up(bytes: u128) -> Bytes {
    Bytes(u64::try_from(bytes.next_multiple_of(1 << 20)).unwrap_or(u64::MAX))
}

/// Returns the most that a node keeps of an app's logs. The limit applies to the access log separately.
pub fn log_retention(spec: &AppSpec) -> u128 {
    let logs = spec.observability.logs;
    u128::from(logs.size_limit().0) * if logs.access { 2 } else { 1 }
}

/// Returns the most that one replica writes to its node's disk, without volumes.
pub fn disk_of_spec(spec: &AppSpec) -> Bytes {
    let has_layer = spec.template.main.limits.scratch_on_disk && !spec.template.main.options.read_only;
    let layer = if has_layer { scratch_size(spec) } else { Bytes(0) };
    Bytes(layer.0.saturating_add(or_default(spec.template.main.limits.log, DEFAULT_REPLICA_LOG).0))
}

/// Returns the size of a writable layer on disk.
pub fn scratch_size(spec: &AppSpec) -> Bytes {
    or_default(spec.template.main.limits.scratch, DEFAULT_SCRATCH)
}

fn or_default(size: Bytes, default: Bytes) -> Bytes {
    if size == Bytes(0) { default } else { size }
}

/// Returns the larger size of the spec and of the last good revision, which starts replicas during a rollout.
pub(super) fn replica_disk(spec: &AppSpec, known: Option<&App>) -> Bytes {
    let good = known.and_then(|app| app.last_good.as_ref()).filter(|_| spec.job().is_none());
    good.map_or(Bytes(0), |good| disk_of_spec(&good.spec)).max(disk_of_spec(spec))
}

impl Model {
    pub fn disk_limit(&self, tenant: &str) -> Option<Bytes> {
        self.access.quotas.get(tenant)?.disk
    }

    pub fn disk_need(&self, tenant: &str, now: Timestamp) -> DiskNeed {
        self.need_without(tenant, &BTreeSet::new(), now)
    }

    /// Returns the part of the disk use that does not depend on the number of replicas.
    pub fn stored_use(&self, tenant: &str, now: Timestamp) -> QuotaUse {
        let need = self.disk_need(tenant, now);
        QuotaUse::of_disk(need.images + need.logs)
    }

    /// Returns `None` for a tenant without a disk quota.
    pub fn upload_limit(&self, tenant: &str) -> Option<UploadLimit> {
        let quota = self.disk_limit(tenant)?;
        Some(UploadLimit { tenant: tenant.to_owned(), quota, most: self.image_space(tenant, &[]).max(quota.0.into()) })
    }

    /// Checks that the quota allows the name `key` to mean the image with these manifest digests.
    pub fn check_image_space(
        &self,
        key: &str,
        digests: BTreeSet<&str>,
        size: Bytes,
        now: Timestamp,
    ) -> Result<(), Refusal> {
        let digests = digests.into_iter().map(str::to_owned).collect();
        self.check_planned_images(&[PlannedImage { key: key.to_owned(), digests, size }], now)
    }

    /// Checks that the quotas allow all of these images together.
    pub fn check_planned_images(&self, planned: &[PlannedImage], now: Timestamp) -> Result<(), Refusal> {
        let tenants: BTreeSet<&str> = planned.iter().filter_map(|image| key_tenant(&image.key)).collect();
        let images = if planned.len() == 1 { "this image" } else { "these images" };
        tenants.into_iter().try_for_each(|tenant| {
            self.check_disk_growth(tenant, &format!("with {images}, tenant {tenant}"), now, &[], || DiskNeed {
                images: self.image_space(tenant, planned),
                ..self.disk_need(tenant, now)
            })
        })
    }

    /// Checks that the quota allows an app this many replicas.
    pub(super) fn check_disk_of_count(&self, app: &App, replicas: u32, now: Timestamp) -> Result<(), Refusal> {
        let spec = &app.current.spec;
        self.check_disk_growth(&spec.tenant, &format!("tenant {}", spec.tenant), now, &[], || {
            self.need_without(&spec.tenant, &[app.id].into(), now).with_app(spec, Some(app), replicas)
        })
    }

    /// Checks the tenant's apps of a change. `replaced` has the apps that it changes or removes.
    pub(super) fn check_disk_of_apps(
        &self,
        tenant: &str,
        change: &Change,
        replaced: &BTreeSet<AppId>,
        now: Timestamp,
        planned: &[PlannedImage],
    ) -> Result<(), Refusal> {
        let specs = change.specs().into_iter().filter(|spec| spec.tenant == tenant);
        let apps: Vec<_> = specs.map(|spec| (spec, self.app_named(spec))).collect();
        let subject = match apps.iter().find(|(spec, known)| replica_disk(spec, *known) > disk_of_spec(spec)) {
            Some((spec, _)) => {
                format!("until the smaller `resources` of app {} are rolled out, tenant {tenant}", spec.name)
            }
            None => format!("tenant {tenant}"),
        };
        self.check_disk_growth(tenant, &subject, now, planned, || {
            let images = self.image_space(tenant, planned);
            apps.iter().fold(DiskNeed { images, ..self.need_without(tenant, replaced, now) }, |need, (spec, known)| {
                need.with_app(spec, *known, least_replicas(spec, *known, now))
            })
        })
    }

    /// A tenant that is above a lowered quota can still make the changes that do not raise its need.
    /// The `planned` images count as stored before the change.
    fn check_disk_growth(
        &self,
        tenant: &str,
        subject: &str,
        now: Timestamp,
        planned: &[PlannedImage],
        after: impl FnOnce() -> DiskNeed,
    ) -> Result<(), Refusal> {
        let Some(limit) = self.disk_limit(tenant) else { return Ok(()) };
        let after = after();
        let before = || DiskNeed { images: self.image_space(tenant, planned), ..self.disk_need(tenant, now) };
        if after.total() > limit.0.into() && after.total() > before().total() {
            return Err(over_quota(subject, &after.describe(), &limit.to_string()));
        }
        Ok(())
    }

    fn need_without(&self, tenant: &str, left_out: &BTreeSet<AppId>, now: Timestamp) -> DiskNeed {
        let images = DiskNeed { images: self.image_space(tenant, &[]), ..DiskNeed::default() };
        let apps = self.apps_of(tenant).filter(|app| !left_out.contains(&app.id));
        apps.fold(images, |need, app| need.with_app(&app.current.spec, Some(app), app.declared_replicas(now)))
    }

    /// Returns the size of the tenant's own images, once the planned ones are stored. An image with several names
    /// counts once.
    fn image_space(&self, tenant: &str, planned: &[PlannedImage]) -> u128 {
        let own = planned.iter().filter(|image| key_tenant(&image.key) == Some(tenant));
        let added = own.map(|image| (&image.key, (image.digests.iter().map(String::as_str).collect(), image.size)));
        let added: BTreeMap<_, _> = added.collect();
        let staying = self.own_images(tenant).filter(|(key, _)| !added.contains_key(key));
        let kept = staying.map(|(_, image)| (image.manifest_digests().collect(), image.size));
        let sizes: BTreeMap<BTreeSet<&str>, Bytes> = kept.chain(added.values().cloned()).collect();
        sizes.into_values().map(|size| u128::from(size.0)).sum()
    }
}
