//! Builds a container's spec from the app's spec and its image, merged as Docker and Kubernetes do it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bellows_agent_core::ReplicaId;
use bellows_agent_core::input::SingleRun;
use bellows_image::{Image, ImageUser};
use bellows_linux::capabilities;
use bellows_proto::types::{AppSpec, Confinement, ContainerOptions, DiskRates, EgressRule};
use bellows_runtime::spec::EgressTarget;
use bellows_runtime::{ContainerId, ContainerLimits, ContainerSpec, IoLimits, ResourceLimit, User, names};
use bellows_types::app::access::parse_range;

use crate::images::ImageError;
use crate::wire::convert::single_run;

pub(crate) fn stop_signal(app: Option<&AppSpec>, of_image: Option<i32>) -> i32 {
    let declared = app.and_then(|app| format!("SIG{}", app.container.as_ref()?.stop_signal).parse().ok());
    declared.map(|signal: nix::sys::signal::Signal| signal as i32).or(of_image).unwrap_or(SIGTERM)
}

/// Builds the spec of the container for one attempt. Fails if the image has no such user.
pub(crate) fn container_spec(
    id: ContainerId,
    replica: ReplicaId,
    node: &str,
    app: &AppSpec,
    image: &Image,
) -> Result<ContainerSpec, ImageError> {
    let (config, options) = (&image.config, app.container.clone().unwrap_or_default());
    let user = if options.user.is_empty() { config.user.clone() } else { named_user(image, &options.user)? };
    let working_dir = [&options.working_dir, &config.working_dir].into_iter().find(|dir| !dir.is_empty());
    let idle = single_run(app) == Some(SingleRun::Interactive);
    Ok(ContainerSpec {
        tenant: app.tenant.clone(),
        hostname: if options.hostname.is_empty() { replica.to_string() } else { options.hostname.clone() },
        args: command_line(app, image),
        env: environment(replica, node, app, image, &user.home),
        working_dir: working_dir.map_or_else(|| PathBuf::from("/"), PathBuf::from),
        user: process_user(user),
        limits: container_limits(app),
        egress: app.egress,
        egress_to: egress_targets(&app.egress_to),
        drop_capabilities: numbers(app, |security| &security.drop_capabilities, capabilities::default_number),
        deny_calls: numbers(app, |security| &security.deny_calls, names::syscall),
        add_capabilities: numbers(app, |security| &security.add_capabilities, capabilities::grantable_number),
        add_calls: numbers(app, |security| &security.add_calls, names::grantable_syscall),
        stop_signal: stop_signal(Some(app), config.stop_signal),
        extra_hosts: options.extra_hosts.iter().map(|(name, address)| (name.clone(), address.parse().ok())).collect(),
        read_only: options.read_only,
        init: idle || !options.no_init,
        idle,
        scratch_on_disk: app.scratch_on_disk,
        shm_bytes: options.shm_bytes,
        ulimits: ulimits(&options),
        sysctls: options.sysctls.into_iter().collect(),
        ..ContainerSpec::new(id, image.root.clone(), &[])
    })
}

/// Repeats the primary group among the others, as `login` and Docker do. A setgid program cannot drop it then.
pub(crate) fn process_user(ImageUser { uid, gid, mut groups, .. }: ImageUser) -> User {
    groups.insert(0, gid);
    User { uid, gid, groups }
}

pub(crate) fn egress_targets(rules: &[EgressRule]) -> Vec<EgressTarget> {
    rules.iter().filter_map(egress_target).collect()
}

fn egress_target(rule: &EgressRule) -> Option<EgressTarget> {
    let (first, prefix) = parse_range(&rule.to)?;
    Some(EgressTarget {
        first,
        prefix,
        ports: rule.ports.iter().map(|port| u16::try_from(*port).ok()).collect::<Option<_>>()?,
    })
}

fn named_user(image: &Image, user: &str) -> Result<ImageUser, ImageError> {
    image.user(user).map_err(|source| ImageError::User { user: user.to_owned(), source })
}

/// Names that this version does not know are skipped.
fn ulimits(options: &ContainerOptions) -> Vec<ResourceLimit> {
    let limit = |(resource, soft, hard)| ResourceLimit { resource, soft, hard };
    let known = options
        .ulimits
        .iter()
        .filter_map(|ulimit| Some((ResourceLimit::resource(&ulimit.name)?, ulimit.soft, ulimit.hard)));
    known.map(limit).collect()
}

/// The stop signal of images that declare none.
pub(crate) const SIGTERM: i32 = 15;

/// `command` replaces the image's entrypoint and drops its default arguments. `args` replaces the default arguments.
fn command_line(app: &AppSpec, image: &Image) -> Vec<String> {
    let config = &image.config;
    let (first, rest) = match (app.command.is_empty(), app.args.is_empty()) {
        (true, true) => (&config.entrypoint, &config.cmd),
        (true, false) => (&config.entrypoint, &app.args),
        (false, _) => (&app.command, &app.args),
    };
    first.iter().chain(rest).cloned().collect()
}

/// Merges the variables of the image, the app and Bellows. Later ones win.
fn environment(replica: ReplicaId, node: &str, app: &AppSpec, image: &Image, home: &str) -> Vec<String> {
    let mut env: BTreeMap<&str, &str> = BTreeMap::from([("HOME", home)]);
    env.extend(image.config.env.iter().filter_map(|entry| entry.split_once('=')));
    env.extend(app.env.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    let replica = replica.to_string();
    env.extend([("BELLOWS_APP", app.name.as_str()), ("BELLOWS_REPLICA", &replica), ("BELLOWS_NODE", node)]);
    env.insert("BELLOWS_TENANT", &app.tenant);
    env.into_iter().map(|(name, value)| format!("{name}={value}")).collect()
}

/// Converts names of capabilities or system calls to numbers. Names that this architecture lacks are skipped: no process has them here.
fn numbers<T>(app: &AppSpec, list: fn(&Confinement) -> &Vec<String>, number: fn(&str) -> Option<T>) -> Vec<T> {
    app.security.iter().flat_map(list).filter_map(|name| number(name)).collect()
}

fn io_limits(rates: DiskRates) -> IoLimits {
    IoLimits {
        read_bytes: rates.read_bytes,
        write_bytes: rates.write_bytes,
        read_operations: rates.read_operations,
        write_operations: rates.write_operations,
    }
}

pub(crate) const LOWEST_CPU_WEIGHT: u64 = 1;

/// A value of zero in the spec means the runtime's default. Without a weight, the reserved CPU decides how much a replica gets when others
/// want it too.
pub(crate) fn container_limits(app: &AppSpec) -> ContainerLimits {
    let default = ContainerLimits::default();
    let declared = app.resources.unwrap_or_default();
    let or = |value: u64, default: u64| if value == 0 { default } else { value };
    let reserved = or(declared.cpu_milli, default.cpu_milli);
    let cpu_limit = if app.no_cpu_limit { Some(ContainerLimits::UNLIMITED_CPU) } else { app.cpu_limit_milli };
    ContainerLimits {
        cpu_milli: cpu_limit.unwrap_or(reserved),
        cpu_weight: match (app.cpu_weight, cpu_limit) {
            (Some(weight), _) => weight.into(),
            // One CPU is the usual weight of 100.
            (None, Some(_)) => (reserved / 10).clamp(1, 10_000),
            (None, None) => 0,
        },
        memory_bytes: app.memory_limit_bytes.unwrap_or(or(declared.memory_bytes, default.memory_bytes)),
        reserved_bytes: declared.memory_bytes,
        processes: or(app.processes.into(), default.processes),
        scratch_bytes: or(app.scratch_bytes, default.scratch_bytes),
        log_bytes: or(app.log_bytes, default.log_bytes),
        open_files: default.open_files,
        io: io_limits(app.disk_rates.unwrap_or_default()),
    }
}

/// Lets a replica use idle CPU while it starts. Its weight stays, so that others keep their reservations.
pub(crate) fn startup_limits(limits: ContainerLimits, node_cpu_milli: u64) -> ContainerLimits {
    let cpu_weight = if limits.cpu_weight == 0 { (limits.cpu_milli / 10).clamp(1, 10_000) } else { limits.cpu_weight };
    ContainerLimits { cpu_milli: limits.cpu_milli.max(node_cpu_milli), cpu_weight, ..limits }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellows_image::{Digest, ImageConfig};
    use bellows_proto::types::{Resources, Ulimit};

    fn image() -> Image {
        let config = ImageConfig {
            entrypoint: vec!["/bin/server".to_owned()],
            cmd: vec!["--default".to_owned()],
            env: vec!["PATH=/bin".to_owned(), "MODE=image".to_owned()],
            working_dir: "/srv".to_owned(),
            ..ImageConfig::default()
        };
        Image { digest: Digest::of(b"x"), root: PathBuf::from("/trees/x"), config, skipped: Vec::new() }
    }

    fn spec(app: &AppSpec) -> ContainerSpec {
        spec_of(app, &image())
    }

    fn spec_of(app: &AppSpec, image: &Image) -> ContainerSpec {
        let replica: ReplicaId = "1-2-3".parse().expect("a replica id");
        container_spec(crate::replicas::containers::container_id(replica, 1), replica, "n1", app, image)
            .expect("no other user")
    }

    #[test]
    fn command_and_args_replace_entrypoint_and_cmd() {
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<String>>();
        for (command, args, expected) in [
            (words(&[]), words(&[]), words(&["/bin/server", "--default"])),
            (words(&[]), words(&["-x"]), words(&["/bin/server", "-x"])),
            (words(&["sh"]), words(&[]), words(&["sh"])),
            (words(&["sh"]), words(&["-c", "true"]), words(&["sh", "-c", "true"])),
        ] {
            assert_eq!(spec(&AppSpec { command, args, ..AppSpec::default() }).args, expected);
        }
    }

    #[test]
    fn the_environment_is_merged_and_names_app_replica_and_node() {
        let env = [("MODE", "app"), ("EXTRA", "a=b")].map(|(k, v)| (k.to_owned(), v.to_owned())).into_iter().collect();
        let spec = spec(&AppSpec { name: "web".to_owned(), tenant: "red".to_owned(), env, ..AppSpec::default() });
        let expected = [
            "BELLOWS_APP=web",
            "BELLOWS_NODE=n1",
            "BELLOWS_REPLICA=1-2-3",
            "BELLOWS_TENANT=red",
            "EXTRA=a=b",
            "HOME=/",
            "MODE=app",
            "PATH=/bin",
        ];
        assert_eq!(spec.env, expected);
        assert_eq!((spec.hostname.as_str(), spec.stop_signal), ("1-2-3", 15));
        assert_eq!(spec.working_dir, PathBuf::from("/srv"));
    }

    #[test]
    fn capabilities_and_calls_are_dropped_by_name() {
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        let security = Confinement {
            drop_capabilities: words(&["net_raw"]),
            deny_calls: words(&["read", "no_such"]),
            ..Confinement::default()
        };
        let app = AppSpec { egress: true, security: Some(security), cpu_weight: Some(200), ..AppSpec::default() };
        let spec = spec(&app);
        assert_eq!((spec.egress, spec.limits.cpu_weight), (true, 200));
        assert_eq!((spec.drop_capabilities, spec.deny_calls), (vec![13], vec![names::syscall("read").expect("known")]));
    }

    #[test]
    fn missing_limits_are_the_runtimes_defaults() {
        let app = AppSpec { processes: 9, ..AppSpec::default() };
        assert_eq!(spec(&app).limits, ContainerLimits { processes: 9, ..ContainerLimits::default() });
        assert_eq!(spec(&app).check(), Ok(()));
    }

    #[test]
    fn container_options_replace_those_of_the_image() {
        let ulimit = |name: &str| Ulimit { name: name.to_owned(), soft: 1, hard: 2 };
        let options = ContainerOptions {
            user: "1000:50".to_owned(),
            working_dir: "/data".to_owned(),
            hostname: "db".to_owned(),
            read_only: true,
            no_init: true,
            shm_bytes: 5,
            extra_hosts: Default::default(),
            stop_signal: String::new(),
            ulimits: vec![ulimit("nofile"), ulimit("unknown")],
            sysctls: [("net.core.somaxconn".to_owned(), "9".to_owned())].into(),
        };
        let root = tempfile::tempdir().expect("a directory");
        let image = Image { root: root.path().to_owned(), ..image() };
        let changed = spec_of(&AppSpec { container: Some(options), ..AppSpec::default() }, &image);
        assert_eq!((changed.user.uid, changed.user.gid, changed.working_dir), (1000, 50, PathBuf::from("/data")));
        assert_eq!(
            (changed.hostname.as_str(), changed.read_only, changed.init, changed.shm_bytes),
            ("db", true, false, 5)
        );
        assert_eq!(changed.ulimits, [ResourceLimit { resource: 7, soft: 1, hard: 2 }]);
        assert_eq!(changed.sysctls, [("net.core.somaxconn".to_owned(), "9".to_owned())]);
    }

    #[test]
    fn a_separate_cpu_limit_leaves_the_share_as_reserved() {
        let resources = Some(Resources { cpu_milli: 250, memory_bytes: 0 });
        let limits = spec(&AppSpec { resources, cpu_limit_milli: Some(2000), ..AppSpec::default() }).limits;
        assert_eq!((limits.cpu_milli, limits.cpu_weight), (2000, 25));
        let limits = spec(&AppSpec { resources, no_cpu_limit: true, ..AppSpec::default() }).limits;
        assert_eq!((limits.cpu_milli, limits.cpu_weight), (ContainerLimits::UNLIMITED_CPU, 25));
    }

    #[test]
    fn a_starting_replica_may_use_idle_cpu_with_its_own_weight() {
        let limits = ContainerLimits { cpu_milli: 50, ..ContainerLimits::default() };
        let startup = startup_limits(limits.clone(), 4_000);
        assert_eq!((startup.cpu_milli, startup.cpu_weight), (4_000, 5));
        assert_eq!(startup_limits(ContainerLimits { cpu_weight: 300, ..limits }, 20).cpu_milli, 50);
    }
}
