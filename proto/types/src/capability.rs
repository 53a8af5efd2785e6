//! Names for what a client, a controller or an agent understands.
//!
//! Protobuf drops unknown fields silently, so the sender checks that the receiver names the capability of each field that it sets. A
//! new field of the spec gets a name here and a line in [`AppSpec::required_capabilities`].

use std::collections::BTreeSet;

use crate::app::{
    AppKind, AppNames, AppSpec, ContainerOptions, MetricPolicy, Mounts, ReleaseRules, RouteTimeouts, Scale,
};

/// `RegisterImageRequest.other_digests`, and images for arm64.
pub const ARCHITECTURES: &str = "architectures";
pub const AUTO_IDLE_GRACE: &str = "auto-idle-grace";
/// `RecordBackup`, and `stranded` of volumes and their restores.
pub const BACKUP_FOLDERS: &str = "backup-folders";
pub const CALLERS: &str = "allow";
pub const CONTAINER_OPTIONS: &str = "container-options";
pub const CPU_LIMIT: &str = "cpu-limit";
pub const EGRESS_RULES: &str = "egress-rules";
pub const LABELS: &str = "labels";
pub const MEMORY_LIMIT: &str = "memory-limit";
pub const MOUNTS: &str = "mounts";
/// `policy.metrics`, `SetMetric`, and `ToAgent.read_metrics`. An agent has it only with an ingress.
pub const METRICS: &str = "metrics";
/// `Route.no_wake`.
pub const NO_WAKE: &str = "no-wake";
/// `StandbyTerms.priority`, and orders with the reason `borrowed_cpu`.
pub const RANKS: &str = "ranks";
/// `priority`, `disruption_budget` and `Rebalance`.
pub const REBALANCING: &str = "rebalancing";
/// `ListPools` and `ResumePools`.
pub const POOLS: &str = "pools";
/// `policy.schedule`, and overrides of a policy.
pub const SCHEDULES: &str = "schedules";
pub const PROXY_PROTOCOL: &str = "proxy-protocol";
pub const RELEASE_TIMES: &str = "release-times";
pub const ROUTE_TIMEOUTS: &str = "route-timeouts";
/// `ApplyRequest.pull`.
pub const REGISTRIES: &str = "registries";
pub const ATOMIC_APPLY: &str = "atomic-apply";
/// `ToAgent.notice`. An agent without it would end the session on such a message.
pub const NODE_NOTICES: &str = "node-notices";
/// `ToAgent.tenant_limits`. An agent without it would end the session on such a message.
pub const TENANT_LIMITS: &str = "tenant-limits";
pub const OPERATIONS: &str = "operations";
pub const ORPHANS: &str = "orphans";
/// `Route.certificate`, `Settings.acme` and `WatchCertificates`.
pub const ROUTE_CERTIFICATES: &str = "route-certificates";
/// `policy.standby`, and the orders `Standby` and `Wake`.
pub const STANDBY: &str = "standby";
/// `CreateTokenRequest.with_script`.
pub const STARTUP_SCRIPT: &str = "startup-script";
/// `OrderAction::StopAfterJob`. An agent without it would end the session on such an order.
pub const STOP_AFTER_JOB: &str = "stop-after-job";
pub const VOLUME_GENERATIONS: &str = "volume-generations";
/// `kind`, `StartRun`, `ListRuns` and `StopRun`. An agent without it would restart the process of a run.
pub const JOBS: &str = "jobs";
/// `strategy`, `depends_on` and `before_release`.
pub const RELEASE_RULES: &str = "release-rules";
/// `project`, `aliases`, `all_ports` and `ApplyAppsRequest.prune`.
pub const PROJECTS: &str = "projects";
/// Folders and binary files, templates of secrets, and `read_only` and `copy` of volumes.
pub const MOUNT_OPTIONS: &str = "mount-options";
pub const SCRATCH_ON_DISK: &str = "scratch-on-disk";
pub const FOLLOW_REDIRECTS: &str = "follow-redirects";
pub const LOOPBACK_ROUTES: &str = "loopback-routes";
pub const EXTRA_HOSTS: &str = "extra-hosts";
pub const STOP_SIGNAL: &str = "stop-signal";
/// The service `Access`, `Settings.access`, single-use join tokens, and an agent that keeps `Assignments`.
pub const ACCOUNTS: &str = "accounts";
/// `Quota.disk_bytes`.
pub const DISK_QUOTA: &str = "disk-quota";
/// `logs` and `AppLog`.
pub const APP_LOGS: &str = "app-logs";
/// `prometheus`, `PortForward`, and their calls to agents.
pub const REPLICA_PORTS: &str = "replica-ports";
/// `canary`, `ignore_errors`, `Promote`, and an ingress that divides requests by `AppRoutes.canary_permille`.
pub const CANARIES: &str = "canaries";
/// `ListTenants`, `all_tenants` in requests, and volumes and secrets of all tenants.
pub const TENANT_LISTS: &str = "tenant-lists";
pub const STICKY: &str = "sticky";
/// `library`, `queue` and `prefix` of a Redis source. An agent without it would read such a queue as empty.
pub const NAMED_QUEUES: &str = "named-queues";
/// `SourceOptions.headers`.
pub const METRIC_HEADERS: &str = "metric-headers";
/// `like_docker`, `image_volumes`, `ScaleRequest.stopped`, and archives in `RestoreVolume`.
pub const LIKE_DOCKER: &str = "like-docker";

/// What the last release without named capabilities understands. The one before it understands none of them.
pub const BEFORE_NAMES: [&str; 11] = [
    CALLERS,
    CONTAINER_OPTIONS,
    CPU_LIMIT,
    EGRESS_RULES,
    LABELS,
    MEMORY_LIMIT,
    MOUNTS,
    PROXY_PROTOCOL,
    REGISTRIES,
    RELEASE_TIMES,
    ROUTE_TIMEOUTS,
];

const SINCE_NAMES: [&str; 38] = [
    LIKE_DOCKER,
    NAMED_QUEUES,
    METRIC_HEADERS,
    CANARIES,
    STICKY,
    RANKS,
    APP_LOGS,
    REPLICA_PORTS,
    ACCOUNTS,
    DISK_QUOTA,
    EXTRA_HOSTS,
    STOP_SIGNAL,
    LOOPBACK_ROUTES,
    JOBS,
    RELEASE_RULES,
    PROJECTS,
    MOUNT_OPTIONS,
    SCRATCH_ON_DISK,
    FOLLOW_REDIRECTS,
    ATOMIC_APPLY,
    ARCHITECTURES,
    BACKUP_FOLDERS,
    POOLS,
    REBALANCING,
    AUTO_IDLE_GRACE,
    METRICS,
    NO_WAKE,
    SCHEDULES,
    NODE_NOTICES,
    TENANT_LIMITS,
    OPERATIONS,
    ORPHANS,
    ROUTE_CERTIFICATES,
    STANDBY,
    STARTUP_SCRIPT,
    STOP_AFTER_JOB,
    VOLUME_GENERATIONS,
    TENANT_LISTS,
];

/// Fields that change how a replica runs. The leader or the ingresses carry out the others.
const OF_REPLICAS: [&str; 15] = [
    LIKE_DOCKER,
    EXTRA_HOSTS,
    STOP_SIGNAL,
    CONTAINER_OPTIONS,
    CPU_LIMIT,
    EGRESS_RULES,
    MEMORY_LIMIT,
    MOUNTS,
    PROXY_PROTOCOL,
    STANDBY,
    JOBS,
    PROJECTS,
    MOUNT_OPTIONS,
    SCRATCH_ON_DISK,
    FOLLOW_REDIRECTS,
];

/// Returns the capabilities of this version.
pub fn all() -> BTreeSet<String> {
    BEFORE_NAMES.iter().chain(&SINCE_NAMES).map(|name| (*name).to_owned()).collect()
}

/// Returns the capabilities of a peer. `is_second_release` tells apart the two releases that name none.
pub fn of_peer(named: Vec<String>, is_second_release: bool) -> BTreeSet<String> {
    match named.is_empty() && is_second_release {
        true => BEFORE_NAMES.iter().map(|name| (*name).to_owned()).collect(),
        false => named.into_iter().collect(),
    }
}

impl AppSpec {
    /// Returns the capabilities without which a controller would drop a part of this spec.
    ///
    /// `no_cpu_limit`, `measures_memory` and `covers_start` need none: they are defaults, and an earlier version applies
    /// its own.
    pub fn required_capabilities(&self) -> impl Iterator<Item = &'static str> + use<> {
        let used = [
            (AUTO_IDLE_GRACE, matches!(&self.scale, Scale::Auto(bounds) if bounds.auto_idle_grace)),
            (CALLERS, !self.allow.is_empty()),
            (CONTAINER_OPTIONS, self.container != ContainerOptions::default()),
            (CPU_LIMIT, self.limits.cpu_limit.is_some()),
            (EGRESS_RULES, !self.egress_to.is_empty()),
            (LABELS, !self.labels.is_empty()),
            (MEMORY_LIMIT, self.limits.memory_limit.is_some()),
            (MOUNTS, self.mounts != Mounts::default()),
            (METRICS, !self.metrics().is_empty()),
            (NAMED_QUEUES, self.metrics().iter().any(MetricPolicy::has_named_queue)),
            (METRIC_HEADERS, self.metrics().iter().any(MetricPolicy::has_headers)),
            (NO_WAKE, self.has_no_wake()),
            (EXTRA_HOSTS, !self.container.extra_hosts.is_empty()),
            (STOP_SIGNAL, !self.container.stop_signal.is_empty()),
            (LOOPBACK_ROUTES, self.has_loopback_route()),
            (SCHEDULES, !self.schedule().is_empty()),
            (PROXY_PROTOCOL, self.ports.iter().any(|port| port.proxy_protocol)),
            (REBALANCING, self.priority != 0 || self.disruption_budget.is_some()),
            (RELEASE_TIMES, self.min_ready.is_some() || self.rollback_after.is_some()),
            (ROUTE_CERTIFICATES, self.has_route_certificates()),
            (ROUTE_TIMEOUTS, self.traffic.routes.iter().any(|route| route.timeouts != RouteTimeouts::default())),
            (STANDBY, self.standby().is_some()),
            (JOBS, self.kind != AppKind::Service),
            (RELEASE_RULES, self.release != ReleaseRules::default()),
            (CANARIES, !self.release.canary.is_empty() || self.release.ignores_errors),
            (STICKY, self.traffic.sticky.is_some()),
            (LIKE_DOCKER, self.like_docker.is_some()),
            (PROJECTS, self.names != AppNames::default()),
            (MOUNT_OPTIONS, self.mounts.list_with_options().is_some()),
            (SCRATCH_ON_DISK, self.limits.scratch_on_disk),
            (FOLLOW_REDIRECTS, self.health.follows_redirects()),
            (APP_LOGS, self.observability.logs != Default::default()),
            (REPLICA_PORTS, self.observability.prometheus.is_some()),
        ];
        used.into_iter().filter_map(|(name, is_used)| is_used.then_some(name))
    }

    /// Returns the capabilities without which an agent would run a replica differently.
    pub fn agent_capabilities(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.required_capabilities().filter(|name| OF_REPLICAS.contains(name))
    }

    /// Returns the capabilities that an agent needs to read the metrics.
    pub fn reader_capabilities(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.required_capabilities().filter(|name| [METRICS, NAMED_QUEUES, METRIC_HEADERS].contains(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_without_names_are_told_apart() {
        assert_eq!(of_peer(Vec::new(), false), BTreeSet::new());
        let second = of_peer(Vec::new(), true);
        assert!(second.contains(MOUNTS) && !second.contains(VOLUME_GENERATIONS));
        assert_eq!(of_peer(all().into_iter().collect(), true), all());
    }

    #[test]
    fn agents_need_only_what_changes_a_replica() {
        let mut spec = AppSpec::default();
        spec.limits.no_cpu_limit = true;
        spec.traffic.hold.covers_start = true;
        assert_eq!(spec.required_capabilities().count(), 0);
        spec.labels.insert("team".to_owned(), "a".to_owned());
        spec.container.read_only = true;
        assert_eq!(spec.required_capabilities().collect::<Vec<_>>(), [CONTAINER_OPTIONS, LABELS]);
        assert_eq!(spec.agent_capabilities().collect::<Vec<_>>(), [CONTAINER_OPTIONS]);
    }
}
