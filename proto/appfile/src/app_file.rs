//! Writes a spec as an app file that means the same, for `bellows get`, `bellows diff` and the dashboard.

use std::collections::BTreeMap;
use std::fmt::Display;

use bellows_proto::types::{
    self as proto, AppSpec, app_spec::Scale, check::How, constraint::Operator, policy::Reading,
};

/// A field with its value in YAML. An empty value is left out.
type Entry = (&'static str, String);

/// What the controller has added is in comments.
pub fn to_app_file(spec: &AppSpec) -> String {
    let scale = match &spec.scale {
        Some(Scale::Elastic(elastic)) => ("policy", policy(elastic)),
        Some(Scale::Replicas(replicas)) => ("replicas", replicas.to_string()),
        None => ("replicas", String::new()),
    };
    let start = vec![
        ("name", text(&spec.name)),
        ("tenant", text(&spec.tenant)),
        ("labels", variables(&spec.labels)),
        ("image", format!("{} # {}", text(&spec.image), spec.image_digest)),
        ("# restarts", set(spec.restarts, plain)),
        ("command", words(&spec.command)),
        ("args", words(&spec.args)),
        ("env", variables(&spec.env)),
        scale,
        ("resources", resources(spec)),
    ];
    let all =
        [start, container(spec), traffic(spec), mounts(&spec.mounts.clone().unwrap_or_default()), lifecycle(spec)]
            .concat();
    let lines = all.iter().filter(|(_, value)| !value.is_empty());
    lines.map(|(name, value)| format!("{name}:{}{value}\n", if value.starts_with('\n') { "" } else { " " })).collect()
}

fn resources(spec: &AppSpec) -> String {
    let (reserved, io, cpu) =
        (spec.resources.unwrap_or_default(), spec.disk_rates.unwrap_or_default(), |milli| format!("{milli}m"));
    let io = map([
        ("read", set(io.read_bytes, size)),
        ("write", set(io.write_bytes, size)),
        ("read_operations", set(io.read_operations, plain)),
        ("write_operations", set(io.write_operations, plain)),
    ]);
    map([
        ("cpu", cpu(reserved.cpu_milli)),
        ("cpu_limit", some(spec.cpu_limit_milli, cpu)),
        ("cpu_weight", some(spec.cpu_weight, plain)),
        ("memory", size(reserved.memory_bytes)),
        ("memory_limit", some(spec.memory_limit_bytes, size)),
        ("processes", plain(spec.processes)),
        ("scratch", set(spec.scratch_bytes, size)),
        ("log", set(spec.log_bytes, size)),
        ("io", io),
    ])
}

fn policy(elastic: &proto::Elastic) -> String {
    let rate = |rate: proto::Rate| map([("copies", plain(rate.copies)), ("per", duration(rate.per_ms))]);
    let percent = |permille| format!("{}%", f64::from(permille) / 10.0);
    let targets = elastic.policies.iter().filter_map(|policy| policy.reading).map(|reading| match reading {
        Reading::Concurrency(policy) => ("concurrency", plain(policy.target)),
        Reading::RequestsPerSecond(policy) => ("requests_per_second", plain(policy.target)),
        Reading::Cpu(policy) => ("cpu", percent(policy.target_permille)),
        Reading::Memory(policy) => ("memory", percent(policy.target_permille)),
    });
    let bounds = [
        ("min", plain(elastic.min)),
        ("max", plain(elastic.max)),
        ("idle_grace", duration(elastic.idle_grace_ms)),
        ("spare", set(elastic.spare, plain)),
        ("up", some(elastic.up, rate)),
        ("down", some(elastic.down, rate)),
    ];
    map(bounds.into_iter().chain(targets.map(|(name, target)| (name, map([("target", target)])))))
}

fn container(spec: &AppSpec) -> Vec<Entry> {
    let (options, security) = (spec.container.clone().unwrap_or_default(), spec.security.clone().unwrap_or_default());
    let ulimits = options.ulimits.iter().map(|limit| {
        (&limit.name, map([("soft", plain(limit.soft.cast_signed())), ("hard", plain(limit.hard.cast_signed()))]))
    });
    let security = [
        ("drop_capabilities", security.drop_capabilities),
        ("deny_calls", security.deny_calls),
        ("add_capabilities", security.add_capabilities),
        ("add_calls", security.add_calls),
    ];
    vec![
        ("user", set(&*options.user, text)),
        ("workdir", set(&*options.working_dir, text)),
        ("hostname", set(&*options.hostname, text)),
        ("read_only", set(options.read_only, plain)),
        ("init", set(options.no_init, |_| plain(false))),
        ("shm_size", set(options.shm_bytes, size)),
        ("ulimits", map(ulimits)),
        ("sysctls", variables(&options.sysctls)),
        ("security", map(security.map(|(name, list)| (name, words(&list))))),
    ]
}

fn traffic(spec: &AppSpec) -> Vec<Entry> {
    let port = |port: &proto::Port| {
        map([
            ("name", set(&*port.name, text)),
            ("port", plain(port.port)),
            ("protocol", keyword(port.protocol().as_str_name())),
            ("proxy_protocol", set(port.proxy_protocol, plain)),
        ])
    };
    let timeouts = |all: proto::RouteTimeouts| {
        map([
            ("request", set(all.request, duration)),
            ("idle", set(all.idle, duration)),
            ("keep_alive", set(all.keep_alive, duration)),
        ])
    };
    let route = |route: &proto::Route| {
        map([
            ("listen", set(route.listen, plain)),
            ("host", set(&*route.host, text)),
            ("path", set(&*route.path, text)),
            ("to", plain(route.port)),
            ("tls", set(route.tls, plain)),
            ("max_body", set(route.max_body, size)),
            ("timeouts", some(route.timeouts, timeouts)),
        ])
    };
    let egress = |rule: &proto::EgressRule| {
        map([("to", text(&rule.to)), ("ports", set(&*rule.ports, |ports| format!("{ports:?}")))])
    };
    vec![
        ("ports", list(&spec.ports, port)),
        ("routes", list(&spec.routes, route)),
        (
            "concurrency",
            some(spec.concurrency, |one| map([("limit", some(one.limit, plain)), ("target", some(one.target, plain))])),
        ),
        (
            "hold",
            some(spec.hold, |hold| {
                map([("requests", plain(hold.requests)), ("bytes", size(hold.bytes)), ("time", duration(hold.time_ms))])
            }),
        ),
        ("slow_start", set(spec.slow_start_ms, duration)),
        ("allow", words(&spec.allow)),
        ("egress", if spec.egress { plain(true) } else { list(&spec.egress_to, egress) }),
    ]
}

fn mounts(mounts: &proto::Mounts) -> Vec<Entry> {
    let mode = |mode: u32| format!("\"{mode:04o}\"");
    let file = |file: &proto::FileMount| {
        let owner = set(&*file.owner, |owner| format!("\n    owner: {}", text(owner)));
        format!(
            "path: {}\n    mode: {}{owner}\n    content: {}",
            text(&file.path),
            mode(file.mode),
            content(&file.content)
        )
    };
    let secret = |one: &proto::SecretMount| {
        let texts = [
            ("name", &one.name),
            ("file", &one.file),
            ("env", &one.env),
            ("owner", &one.owner),
            ("signal", &one.signal),
        ];
        let fields = texts
            .map(|(name, value)| (name, set(&**value, text)))
            .into_iter()
            .chain(one.env.is_empty().then(|| ("mode", mode(one.mode))));
        format!("{} # version {}", map(fields), one.version)
    };
    vec![
        ("files", list(&mounts.files, file)),
        ("secrets", list(&mounts.secrets, secret)),
        (
            "volumes",
            list(&mounts.volumes, |one| {
                map([
                    ("name", text(&one.name)),
                    ("path", text(&one.path)),
                    ("size", size(one.size_bytes)),
                    ("shared", set(one.shared, plain)),
                ])
            }),
        ),
        (
            "host_folders",
            list(&mounts.host_folders, |one| {
                map([("source", text(&one.source)), ("path", text(&one.path)), ("writable", set(one.writable, plain))])
            }),
        ),
        ("tmpfs", list(&mounts.tmpfs, |one| map([("path", text(&one.path)), ("size", size(one.size_bytes))]))),
    ]
}

fn lifecycle(spec: &AppSpec) -> Vec<Entry> {
    let constraint = |one: &proto::Constraint| {
        let condition = match one.operator() {
            Operator::In => ("in", words(&one.values)),
            Operator::NotIn => ("not_in", words(&one.values)),
            other => ("exists", plain(other == Operator::Exists)),
        };
        map([("label", text(&one.label)), condition])
    };
    let spread = |one: &proto::Spread| {
        map([
            ("by", text(&one.by)),
            ("max_skew", plain(one.max_skew)),
            ("when_full", keyword(one.when_full().as_str_name())),
        ])
    };
    let proto::Health { startup, liveness, readiness } = spec.health.clone().unwrap_or_default();
    let checks = [("startup", startup), ("liveness", liveness), ("readiness", readiness)]
        .map(|(name, one)| some(one, |one| format!("\n  {name}: {}", check(one))));
    vec![
        ("health", checks.concat()),
        ("constraints", list(&spec.constraints, constraint)),
        ("spread", some(spec.spread.as_ref(), spread)),
        ("max_per_node", some(spec.max_per_node, plain)),
        ("stop_grace", duration(spec.stop_grace_ms)),
        ("drain_deadline", duration(spec.drain_deadline_ms)),
        ("min_ready", some(spec.min_ready_ms, duration)),
        ("rollback_after", some(spec.rollback_after_ms, duration)),
        ("when_cut_off", map([("stop_after", some(spec.stop_after_cut_off_ms, duration))])),
    ]
}

fn check(check: proto::Check) -> String {
    let how = check.how.map(|how| match how {
        How::Exec(exec) => ("exec", words(&exec.command)),
        How::Tcp(tcp) => ("tcp", plain(tcp.port)),
        How::Http(http) => (
            "http",
            map([
                ("port", plain(http.port)),
                ("path", text(&http.path)),
                ("headers", map(http.headers.iter().map(|one| (text(&one.name), text(&one.value))))),
            ]),
        ),
    });
    map(how.into_iter().chain([
        ("initial_delay", set(check.initial_delay_ms, duration)),
        ("period", duration(check.period_ms)),
        ("timeout", duration(check.timeout_ms)),
        ("success_threshold", plain(check.success_threshold)),
        ("failure_threshold", plain(check.failure_threshold)),
    ]))
}

fn some<T>(value: Option<T>, show: impl FnOnce(T) -> String) -> String {
    value.map(show).unwrap_or_default()
}

/// Leaves out zero, false and empty values.
fn set<T: Default + PartialEq>(value: T, show: impl FnOnce(T) -> String) -> String {
    some(Some(value).filter(|value| *value != T::default()), show)
}

fn plain(value: impl Display) -> String {
    value.to_string()
}

fn keyword(constant: &str) -> String {
    constant.rsplit('_').next().unwrap_or_default().to_lowercase()
}

fn size(bytes: u64) -> String {
    in_units(bytes, [(1 << 30, "Gi"), (1 << 20, "Mi"), (1 << 10, "Ki"), (1, "")])
}

fn duration(ms: u64) -> String {
    in_units(ms, [(3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")])
}

fn in_units(amount: u64, units: [(u64, &str); 4]) -> String {
    some(units.into_iter().find(|(unit, _)| amount.is_multiple_of(*unit)), |(unit, name)| {
        format!("{}{name}", amount / unit)
    })
}

/// Quotes a text unless every YAML parser reads it as that text.
fn text(text: &str) -> String {
    const KEYWORDS: [&str; 12] =
        ["true", "false", "null", "yes", "no", "on", "off", "y", "n", "nan", "inf", "infinity"];
    let is_word = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    if is_word && !KEYWORDS.contains(&&*text.to_lowercase()) {
        text.to_owned()
    } else {
        serde_json::Value::from(text).to_string()
    }
}

fn content(content: &str) -> String {
    match content.strip_suffix('\n').filter(|lines| {
        lines.trim() == *lines && !lines.is_empty() && !lines.contains(|c: char| c.is_control() && !"\n\t".contains(c))
    }) {
        Some(lines) => format!("|\n{lines}").replace('\n', "\n      "),
        None => text(content),
    }
}

fn words(words: &[String]) -> String {
    set(words, |words| format!("[{}]", words.iter().map(|word| text(word)).collect::<Vec<_>>().join(", ")))
}

fn map(entries: impl IntoIterator<Item = (impl Display, String)>) -> String {
    let entries: Vec<_> = entries
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{name}: {value}"))
        .collect();
    set(entries, |entries| format!("{{{}}}", entries.join(", ")))
}

fn variables(variables: &BTreeMap<String, String>) -> String {
    variables.iter().map(|(name, value)| format!("\n  {}: {}", text(name), text(value))).collect()
}

fn list<T>(items: &[T], show: impl Fn(&T) -> String) -> String {
    items.iter().map(|item| format!("\n  - {}", show(item))).collect()
}
