//! All keys of a service: those that other modules translate, those without effect, and those that are refused.

use std::collections::BTreeSet;

use super::draft::AppDraft;
use super::findings::ComposeFindings;
use super::tree::{ComposeResult, Tree, is_foreign_extension};
use crate::app;
use crate::block::{closest, join};

const TRANSLATED: &str = "image command entrypoint environment env_file labels label_file profiles extends x-bellows \
    user working_dir hostname read_only init shm_size ulimits sysctls cap_add cap_drop platform runtime pid ipc \
    cpus cpu_count cpu_shares cpu_quota cpu_period mem_limit mem_reservation pids_limit scale storage_opt.size \
    ports expose networks network_mode container_name links extra_hosts volumes volumes_from tmpfs secrets configs \
    depends_on restart stop_signal stop_grace_period \
    healthcheck.test healthcheck.interval healthcheck.timeout healthcheck.retries healthcheck.disable \
    healthcheck.start_period healthcheck.start_interval \
    build.context build.dockerfile build.dockerfile_inline build.args build.target build.labels build.additional_contexts \
    build.secrets build.no_cache build.pull build.network build.tags build.platforms \
    deploy.mode deploy.replicas deploy.placement.constraints deploy.placement.max_replicas_per_node \
    deploy.resources.limits.cpus deploy.resources.limits.memory deploy.resources.limits.pids \
    deploy.resources.reservations.cpus deploy.resources.reservations.memory \
    deploy.update_config.order deploy.update_config.parallelism deploy.update_config.monitor \
    deploy.restart_policy.condition deploy.restart_policy.max_attempts";

const WITHOUT_EFFECT: &[(&str, &str)] = &[
    ("stdin_open tty attach", "replicas have no terminal; `bellows exec` opens one"),
    ("logging", "the nodes store the output for `bellows logs`"),
    ("pull_policy pull_refresh_after", "an app keeps its image until `bellows apply --pull` or `--build`"),
    ("develop", "roll out changes with `bellows apply --build`"),
    ("dns dns_opt dns_search domainname", "replicas resolve other names as their node does"),
    ("mac_address deploy.endpoint_mode", "the cluster assigns the addresses"),
    ("external_links", "call other apps of the tenant by their app names"),
    ("annotations deploy.labels", "use the service's `labels`"),
    ("group_add", "the user has the groups that the image gives it; `user: NAME:GROUP` sets the first"),
    (
        "security_opt userns_mode cgroup cgroup_parent isolation",
        "all replicas are isolated alike; `security` in x-bellows changes capabilities and system calls",
    ),
    ("memswap_limit mem_swappiness oom_kill_disable oom_score_adj", "the node manages memory within `mem_limit`"),
    ("cpuset cpu_percent cpu_rt_period cpu_rt_runtime", "use `cpus` or `cpu_shares`"),
    ("blkio_config", "use `resources.io` in x-bellows"),
    ("deploy.placement.preferences", "use `spread` in x-bellows"),
    ("deploy.restart_policy.delay deploy.restart_policy.window", "the delay grows with each crash"),
    (
        "deploy.rollback_config deploy.update_config.delay deploy.update_config.failure_action deploy.update_config.max_failure_ratio",
        "a rollout continues when its replicas are ready; `rollback_after` in x-bellows undoes one that fails",
    ),
    (
        "build.cache_from build.cache_to build.provenance build.sbom build.shm_size build.ulimits \
         build.isolation build.no_cache_filter",
        "one image is built for the cluster, with the builder's defaults",
    ),
];

const REFUSED: &[(&str, &str)] = &[
    ("privileged", "replicas are never privileged; name what it needs in `cap_add`, or run it outside the cluster"),
    (
        "devices device_cgroup_rules gpus deploy.resources.reservations.devices deploy.resources.reservations.generic_resources",
        "replicas get no devices; remove it, or run this service outside the cluster",
    ),
    ("use_api_socket", "the nodes have no Docker socket; run this service outside the cluster"),
    ("uts", "replicas cannot share the node's host name; use `hostname`"),
    ("credential_spec", "Windows containers are not supported; use a Linux image"),
    ("pre_start post_start pre_stop", "hooks are not supported; use the entrypoint, or `before_release` in x-bellows"),
    ("provider models", "plugins of Docker are not supported; run the server as a service with an `image`"),
    (
        "build.ssh build.privileged build.entitlements build.extra_hosts",
        "builds do not support it; build the image yourself, and load it with `bellows image load`",
    ),
];

/// Returns the keys of a service that have an effect, such as `healthcheck.test`.
pub fn translated_keys() -> impl Iterator<Item = &'static str> {
    TRANSLATED.split_whitespace()
}

pub fn check(draft: &mut AppDraft<'_>) -> ComposeResult {
    WITHOUT_EFFECT.iter().for_each(|(keys, reason)| draft.findings.without_effect(draft.service, keys, reason));
    REFUSED.iter().for_each(|(keys, reason)| draft.findings.unsupported(draft.service, keys, reason));
    check_block(draft.service, "", draft.findings)
}

/// Returns the keys of the block at `path`. There are none if it is a value.
fn keys_of(path: &str) -> Vec<&'static str> {
    let prefix = join(path, "");
    let all =
        WITHOUT_EFFECT.iter().chain(REFUSED).map(|(keys, _)| *keys).chain([TRANSLATED]).flat_map(str::split_whitespace);
    Vec::from_iter(all.filter_map(|key| key.strip_prefix(&prefix)?.split('.').next()).collect::<BTreeSet<_>>())
}

fn check_block(block: &Tree, path: &str, findings: &mut ComposeFindings) -> ComposeResult {
    let known = keys_of(path);
    if known.is_empty() {
        return Ok(());
    }
    for (key, value) in block.map()?.iter().filter(|(key, _)| !is_foreign_extension(key)) {
        let result = if known.contains(&key.as_str()) {
            check_block(value, &join(path, key), findings)
        } else if closest(key, &known).is_none() && app::field_names().any(|field| field == key) {
            value.refuse("is a field of app files; move it into the service's `x-bellows`")
        } else {
            Err(value.unknown("key", key, &known))
        };
        findings.record(result);
    }
    Ok(())
}

/// Checks the top-level volumes, secrets, configs and networks.
pub fn check_declarations(model: &Tree, findings: &mut ComposeFindings) {
    const NETWORK: &str = "name external driver driver_opts ipam attachable enable_ipv4 enable_ipv6";
    let sections = [
        ("volumes", "name external driver driver_opts x-bellows"),
        ("secrets", "name external file environment driver driver_opts template_driver"),
        ("configs", "name external file environment content template_driver"),
        ("networks", &format!("{NETWORK} internal")),
    ];
    for (section, keys) in sections {
        for (_, declaration) in model.fields_at(section) {
            findings.record(declaration.check_keys(&format!("{keys} labels")));
            findings.without_effect(declaration, "labels", "only apps have labels");
        }
    }
    for (_, network) in model.fields_at("networks") {
        findings.without_effect(
            network,
            NETWORK,
            "the cluster has one network, in which other projects' apps are PROJECT-SERVICE",
        );
    }
}
