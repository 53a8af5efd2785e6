//! The top level of an app file.

use std::collections::BTreeSet;

use bellows_proto::types::{AppSpec, app_spec};

use super::block::{Block, Field, Problems};
use super::container::container_options;
use super::health::health;
use super::mounts::mounts;
use super::placement::{constraints, spread, when_cut_off};
use super::policy::policy;
use super::ports::ports;
use super::resources::resources;
use super::scalars::{duration, integer_32, list, name, non_empty_text, text_map, word};
use super::security::security;
use super::traffic::traffic;
use super::yaml::{Position, YamlNode};
use super::{defaults, limits};

/// Reads the apps of all documents.
pub fn apps(documents: &[YamlNode], tenant: &str, problems: &mut Problems<'_>) -> Vec<AppSpec> {
    if documents.is_empty() {
        problems.add(Position { line: 1, column: 1 }, "", "this file has no app");
    }
    let (mut specs, mut names) = (Vec::new(), BTreeSet::new());
    for node in documents {
        let Some(spec) = app(node, tenant, problems) else { continue };
        if !names.insert((spec.tenant.clone(), spec.name.clone())) {
            problems.add(node.position, "name", format!("app \"{}\" is defined twice in this file", spec.name));
        }
        specs.push(spec);
    }
    specs
}

/// Returns a spec even if it has problems; the caller discards it then.
fn app(node: &YamlNode, tenant: &str, problems: &mut Problems<'_>) -> Option<AppSpec> {
    let field = Field { node, path: String::new() };
    let mut block = Block::open(&field, "the fields of an app, for example `name: web`", problems)?;
    let mut spec = AppSpec {
        name: block.required("name", "web", problems, name).unwrap_or_default(),
        tenant: block.optional("tenant", problems, name).unwrap_or_else(|| tenant.to_owned()),
        image: block.required("image", "web:1.2", problems, non_empty_text).unwrap_or_default(),
        command: block.optional("command", problems, words).unwrap_or_default(),
        args: block.optional("args", problems, words).unwrap_or_default(),
        env: block.optional("env", problems, text_map).unwrap_or_default().into_iter().collect(),
        ports: block.optional("ports", problems, ports).unwrap_or_default(),
        stop_grace_ms: block
            .optional("stop_grace", problems, duration(&limits::STOP_GRACE_MS))
            .unwrap_or(defaults::STOP_GRACE_MS),
        drain_deadline_ms: block
            .optional("drain_deadline", problems, duration(&limits::DRAIN_DEADLINE_MS))
            .unwrap_or(defaults::DRAIN_DEADLINE_MS),
        min_ready_ms: block.optional("min_ready", problems, duration(&limits::MIN_READY_MS)),
        rollback_after_ms: block.optional("rollback_after", problems, duration(&limits::ROLLBACK_AFTER_MS)),
        constraints: block.optional("constraints", problems, constraints).unwrap_or_default(),
        spread: block.optional("spread", problems, spread),
        max_per_node: block.optional("max_per_node", problems, integer_32(&limits::PER_NODE)),
        stop_after_cut_off_ms: block.optional("when_cut_off", problems, when_cut_off).flatten(),
        health: block.optional("health", problems, health),
        container: container_options(&mut block, problems),
        mounts: mounts(&mut block, problems),
        labels: block.optional("labels", problems, text_map).unwrap_or_default().into_iter().collect(),
        ..resources(&mut block, problems)
    };
    spec.scale = Some(scale(&mut block, problems));
    traffic(&mut block, &mut spec, problems);
    security(&mut block, &mut spec, problems);
    block.finish(problems);
    Some(spec)
}

fn words(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Vec<String>> {
    list("a list of words, for example [sleep, \"60\"]", word)(field, problems)
}

fn scale(block: &mut Block<'_>, problems: &mut Problems<'_>) -> app_spec::Scale {
    let replicas = block.optional("replicas", problems, integer_32(&limits::REPLICAS));
    let policy = block.optional("policy", problems, policy);
    if block.has("replicas") && block.has("policy") {
        let message = "use either `replicas`, a fixed number, or `policy`, which scales with the load";
        problems.add(block.position_of("policy"), "policy", message);
    }
    match policy {
        Some(elastic) => app_spec::Scale::Elastic(elastic),
        None => app_spec::Scale::Replicas(replicas.unwrap_or(defaults::REPLICAS)),
    }
}

#[allow(dead_code, reason = "only the derived schema is used")]
pub mod schema {
    use std::collections::BTreeMap;

    use schemars::JsonSchema;

    use super::super::container::schema::{SysctlSchema, UlimitSchema, UserSchema};
    use super::super::health::schema::HealthChecksSchema;
    use super::super::mounts::schema::{FileSchema, HostFolderSchema, SecretSchema, TmpfsSchema, VolumeSchema};
    use super::super::placement::schema::{ConstraintSchema, CutOffSchema, SpreadSchema};
    use super::super::policy::schema::PolicySchema;
    use super::super::ports::schema::PortSchema;
    use super::super::resources::schema::ResourcesSchema;
    use super::super::schema::{DURATION, NAME, Optional, ScalarSchema, SizeSchema};
    use super::super::security::schema::{CallerSchema, EgressSchema, SecuritySchema};
    use super::super::traffic::schema::{ConcurrencySchema, HoldSchema, RouteSchema};

    /// A Bellows app. It has at most 256 KiB, each list and mapping at most 1,024 elements, an app file at most 4 MiB
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields, extend("not" = {"required": ["replicas", "policy"]}))]
    #[schemars(extend("if" = {"required": ["policy"], "properties": {"policy": {"type": "object", "anyOf": [
        {"required": ["concurrency"]}, {"required": ["requests_per_second"]}
    ]}}}, "then" = {"required": ["ports"], "properties": {"ports": {"minItems": 1}}}))]
    #[schemars(rename = "App")]
    pub struct AppSchema {
        /// Name of the app, unique within the tenant
        #[schemars(regex(pattern = NAME))]
        name: String,
        /// Tenant that owns the app [default: the value of --tenant]
        #[schemars(regex(pattern = NAME))]
        #[schemars(default)]
        tenant: Optional<String>,
        /// Image in a registry, or name or digest of one that was loaded with `bellows image load`
        #[schemars(regex(pattern = r"\S"))]
        image: String,
        /// Replaces the image's entrypoint
        #[schemars(default)]
        command: Optional<Vec<ScalarSchema>>,
        /// Replaces the image's default arguments
        #[schemars(default)]
        args: Optional<Vec<ScalarSchema>>,
        /// Environment variables, in addition to the image's; each has less than 128 KiB with its name
        #[schemars(default, extend("maxProperties" = 1_024))]
        env: Optional<BTreeMap<String, ScalarSchema>>,
        /// Resources that are reserved for each replica; they are also its limits
        #[schemars(default)]
        resources: Optional<ResourcesSchema>,
        /// User that runs the app [default: the image's]
        #[schemars(default)]
        user: Optional<UserSchema>,
        /// Working directory [default: the image's]
        #[schemars(regex(pattern = r"^/"))]
        #[schemars(default)]
        workdir: Optional<String>,
        /// Host name of all replicas [default: the id of each replica]
        #[schemars(regex(pattern = r"^[A-Za-z0-9.-]{1,63}$"))]
        #[schemars(default)]
        hostname: Optional<String>,
        /// Makes the file system read-only, except /dev/shm [default: false]
        #[schemars(default)]
        read_only: Optional<bool>,
        /// Whether an init of Bellows is process 1; `false` makes it the app [default: true]
        #[schemars(default)]
        init: Optional<bool>,
        /// Size of /dev/shm, which counts as memory [default: `resources.scratch`]
        #[schemars(default)]
        shm_size: Optional<SizeSchema>,
        /// Resource limits of the processes, by their names
        #[schemars(default)]
        ulimits: Optional<UlimitSchema>,
        /// Kernel settings of the app's own network and IPC namespace
        #[schemars(default)]
        sysctls: Optional<SysctlSchema>,
        /// Fixed number of replicas [default: 1]; use `policy` to scale with the load
        #[schemars(range(min = 0, max = 1_000_000))]
        #[schemars(default)]
        replicas: Optional<u32>,
        /// Scales the app with its load, instead of `replicas`
        #[schemars(default)]
        policy: Optional<PolicySchema>,
        /// Ports on which the app listens; a replica is ready when the first one accepts connections
        #[schemars(default)]
        ports: Optional<Vec<PortSchema>>,
        /// Requests that are sent to the app; every node accepts them
        #[schemars(default)]
        routes: Optional<Vec<RouteSchema>>,
        /// Concurrent requests of each replica
        #[schemars(default)]
        concurrency: Optional<ConcurrencySchema>,
        /// Requests that each node holds while no replica can take them
        #[schemars(default)]
        hold: Optional<HoldSchema>,
        /// Time over which a new replica's share of requests grows to its full size [default: 0s]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        slow_start: Optional<String>,
        /// Whether replicas can open connections outside the cluster, or to which addresses [default: false]; the node itself is never reachable
        #[schemars(default)]
        egress: Optional<EgressSchema>,
        /// Apps of other tenants that may call this one
        #[schemars(default)]
        allow: Optional<Vec<CallerSchema>>,
        /// Configuration files
        #[schemars(default)]
        files: Optional<Vec<FileSchema>>,
        /// Secrets, as files in /run/secrets or as variables
        #[schemars(default)]
        secrets: Optional<Vec<SecretSchema>>,
        /// Storage that outlives replicas
        #[schemars(default)]
        volumes: Optional<Vec<VolumeSchema>>,
        /// Folders of the node
        #[schemars(default)]
        host_folders: Optional<Vec<HostFolderSchema>>,
        /// Empty folders in memory
        #[schemars(default)]
        tmpfs: Optional<Vec<TmpfsSchema>>,
        /// Labels for `--selector`
        #[schemars(default)]
        labels: Optional<BTreeMap<String, ScalarSchema>>,
        /// Capabilities and system calls to remove from replicas or to add
        #[schemars(default)]
        security: Optional<SecuritySchema>,
        /// Time between SIGTERM and SIGKILL [default: 10s]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        stop_grace: Optional<String>,
        /// How long a replica may finish its requests before it is stopped [default: 2m]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        drain_deadline: Optional<String>,
        /// How long a replica of a new revision must stay ready before the others are replaced [default: 5s]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        min_ready: Optional<String>,
        /// A new revision that does not work within this time is rolled back [default: never]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        rollback_after: Optional<String>,
        /// Conditions on the labels of nodes; all must hold
        #[schemars(default)]
        constraints: Optional<Vec<ConstraintSchema>>,
        /// Spreads replicas evenly over the values of a node label
        #[schemars(default)]
        spread: Optional<SpreadSchema>,
        /// Maximum number of replicas on one node
        #[schemars(range(min = 1, max = 1_000_000))]
        #[schemars(default)]
        max_per_node: Optional<u32>,
        /// What an agent does when it loses all controllers [default: keep_running]
        #[schemars(default)]
        when_cut_off: Optional<CutOffSchema>,
        /// Health checks of each replica
        #[schemars(default)]
        health: Optional<HealthChecksSchema>,
    }
}
