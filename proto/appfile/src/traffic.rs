//! How requests reach an app: `routes`, `concurrency`, `hold` and `slow_start`.

use bellows_proto::types::policy::Reading;
use bellows_proto::types::port::Protocol;
use bellows_proto::types::{AppSpec, Concurrency, Hold, Port, Route, RouteTimeouts, app_spec};
use bellows_types::app::bounds::{is_host, is_path_prefix};

use super::block::{Block, Field, Problems};
use super::scalars::{boolean, duration, integer_32, list, non_empty_text, size};
use super::yaml::{YamlValue, shorten};
use super::{defaults, limits};

/// Sets the fields about traffic. `spec` must have its ports and policy.
pub fn traffic(block: &mut Block<'_>, spec: &mut AppSpec, problems: &mut Problems<'_>) {
    let ports = spec.ports.clone();
    let read_route = |field: &Field<'_>, problems: &mut Problems<'_>| route(field, &ports, problems);
    let routes =
        block.optional("routes", problems, list("a list, for example `- {host: web.example.org}`", read_route));
    spec.routes = routes.unwrap_or_default();
    let concurrency = block.optional("concurrency", problems, concurrency);
    spec.concurrency = with_default_target(concurrency, spec);
    spec.hold = block.optional("hold", problems, hold);
    spec.slow_start_ms = block.optional("slow_start", problems, duration(&limits::SLOW_START_MS)).unwrap_or(0);
    if spec.ports.is_empty() && request_target(spec).is_some() {
        let message =
            "ports: the policy counts requests, but the app has no valid port; add for example `ports: [8080]`";
        problems.add(block.position_of("ports"), "ports", message);
    }
    check_limit(block, spec, problems);
}

/// A policy's target for requests.
enum RequestTarget {
    Concurrent(u32),
    PerSecond,
}

impl RequestTarget {
    fn concurrency(self) -> Option<u32> {
        match self {
            Self::Concurrent(target) => Some(target),
            Self::PerSecond => None,
        }
    }
}

/// Prefers a target for concurrent requests.
fn request_target(spec: &AppSpec) -> Option<RequestTarget> {
    let Some(app_spec::Scale::Elastic(elastic)) = &spec.scale else { return None };
    let mut found = None;
    for policy in &elastic.policies {
        match &policy.reading {
            Some(Reading::Concurrency(concurrency)) => return Some(RequestTarget::Concurrent(concurrency.target)),
            Some(Reading::RequestsPerSecond(_)) => found = Some(RequestTarget::PerSecond),
            _ => {}
        }
    }
    found
}

/// The default target is that of the policy, else the limit.
fn with_default_target(concurrency: Option<Concurrency>, spec: &AppSpec) -> Option<Concurrency> {
    let policy_target = request_target(spec).and_then(RequestTarget::concurrency);
    if concurrency.is_none() && policy_target.is_none() && spec.routes.is_empty() {
        return None;
    }
    let Concurrency { limit, target } = concurrency.unwrap_or_default();
    Some(Concurrency { limit, target: target.or(policy_target).or(limit).or(Some(defaults::CONCURRENCY)) })
}

/// Reports a target above `concurrency.limit`.
fn check_limit(block: &Block<'_>, spec: &AppSpec, problems: &mut Problems<'_>) {
    let Some(Concurrency { limit: Some(limit), target }) = spec.concurrency else { return };
    let policy_target = request_target(spec).and_then(RequestTarget::concurrency);
    let targets =
        [("policy", "policy.concurrency.target", policy_target), ("concurrency", "concurrency.target", target)];
    let above = targets.into_iter().find(|(.., target)| target.is_some_and(|target| target > limit));
    if let Some((name, path, Some(target))) = above {
        let message = format!("{path}: {target} is more than concurrency.limit, which is {limit}");
        problems.add(block.position_of(name), path, message);
    }
}

fn route(field: &Field<'_>, ports: &[Port], problems: &mut Problems<'_>) -> Option<Route> {
    let mut block = Block::open(field, "fields, for example {host: web.example.org, path: /api}", problems)?;
    let listen = block.optional("listen", problems, integer_32(&limits::PORT)).unwrap_or(0);
    let host = block.optional("host", problems, host).unwrap_or_default();
    let path = block.optional("path", problems, path).unwrap_or_default();
    let to = block.optional("to", problems, |field, problems| port_of(field, ports, problems));
    let tls = block.optional("tls", problems, boolean).unwrap_or(false);
    let max_body = block.optional("max_body", problems, size(&limits::MAX_BODY)).unwrap_or(0);
    let timeouts = block.optional("timeouts", problems, timeouts);
    let tls_without_listen = block.has("tls") && !block.has("listen");
    let has_to = block.has("to");
    block.finish(problems);
    let port = match to {
        Some(port) => port,
        None if has_to => return None,
        None => match ports.first() {
            Some(first) => first,
            None => {
                return field
                    .reject(problems, "has no destination: the app has no ports; add for example `ports: [8080]`");
            }
        },
    };
    if port.protocol() == Protocol::Tcp && (listen == 0 || !host.is_empty() || !path.is_empty()) {
        let message = "has a TCP port as its destination, which needs `listen` and cannot have `host` or `path`; set `listen` alone, or change the port's protocol to http";
        return field.reject(problems, message);
    }
    if tls_without_listen {
        let message = "has `tls` without `listen`; add `listen`, or remove `tls`: the shared ports use TLS if the nodes have certificates";
        return field.reject(problems, message);
    }
    Some(Route { listen, host, path, port: port.port, tls, max_body, timeouts })
}

fn timeouts(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<RouteTimeouts> {
    let mut block = Block::open(field, "fields, for example {request: 30s, idle: 10m}", problems)?;
    let mut timeout = |name| block.optional(name, problems, duration(&limits::ROUTE_TIMEOUT_MS)).unwrap_or_default();
    let (request, idle, keep_alive) = (timeout("request"), timeout("idle"), timeout("keep_alive"));
    block.finish(problems);
    Some(RouteTimeouts { request, idle, keep_alive })
}

/// Finds one of the app's ports by its name or number.
fn port_of<'p>(field: &Field<'_>, ports: &'p [Port], problems: &mut Problems<'_>) -> Option<&'p Port> {
    let (port, wanted) = match &field.node.value {
        YamlValue::Text(name) if !name.is_empty() => (ports.iter().find(|port| port.name == *name), shorten(name)),
        YamlValue::Plain(_) => {
            let number = integer_32(&limits::PORT)(field, problems)?;
            (ports.iter().find(|port| port.port == number), number.to_string())
        }
        _ => return field.expected(problems, "the name or number of one of the app's ports, for example 8080"),
    };
    port.or_else(|| field.reject(problems, format!("the app has no port {wanted}; add it to `ports`")))
}

fn host(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let text = non_empty_text(field, problems)?;
    if is_host(&text) {
        return Some(text);
    }
    let message = format!(
        "\"{}\" is not a valid host name; expected lower-case letters, digits, dashes and dots, for example web.example.org",
        shorten(&text)
    );
    field.reject(problems, message)
}

fn path(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let text = non_empty_text(field, problems)?;
    if is_path_prefix(&text) {
        return Some(text);
    }
    let message = format!(
        "\"{}\" is not a valid path prefix; expected a slash, then visible ASCII characters without ?, #, %, `//`, `.` and `..`, for example /api",
        shorten(&text)
    );
    field.reject(problems, message)
}

fn concurrency(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Concurrency> {
    let mut block = Block::open(field, "fields, for example {limit: 10, target: 7}", problems)?;
    let limit = block.optional("limit", problems, integer_32(&limits::CONCURRENCY));
    let target = block.optional("target", problems, integer_32(&limits::CONCURRENCY));
    block.finish(problems);
    Some(Concurrency { limit, target })
}

fn hold(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Hold> {
    let mut block = Block::open(field, "fields, for example {requests: 1000, bytes: 16Mi, time: 10s}", problems)?;
    let hold = Hold {
        requests: block
            .optional("requests", problems, integer_32(&limits::HELD_REQUESTS))
            .unwrap_or(defaults::HELD_REQUESTS),
        bytes: block.optional("bytes", problems, size(&limits::HELD_BYTES)).unwrap_or(defaults::HELD_BYTES),
        time_ms: block.optional("time", problems, duration(&limits::HOLD_TIME_MS)).unwrap_or(defaults::HOLD_TIME_MS),
    };
    block.finish(problems);
    Some(hold)
}

#[allow(dead_code, reason = "only the derived schema is used")]
pub mod schema {
    use schemars::JsonSchema;

    use super::super::schema::{DURATION, Optional, SizeSchema};

    const HOST: &str = r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(\.[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)*$";
    const PATH: &str = r#"^/((?!\.{0,2}/)[!$&-.0-;=@-\[\]-~]+/)*((?!\.{1,2}$)[!$&-.0-;=@-\[\]-~]+)?$"#;

    /// Selects requests by port, host and path, and sends them to a port of the app
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields, extend("dependentRequired" = {"tls": ["listen"]}))]
    #[schemars(rename = "Route")]
    pub struct RouteSchema {
        /// Port of the nodes [default: the HTTP ports that all apps share]; a TCP port needs its own
        #[schemars(range(min = 1, max = 65_535))]
        #[schemars(default)]
        listen: Optional<u16>,
        /// Whether `listen` uses TLS with the nodes' certificates [default: false]
        #[schemars(default)]
        tls: Optional<bool>,
        /// Maximum size of a request body; larger requests get status 413 [default: no limit]
        #[schemars(default)]
        max_body: Optional<SizeSchema>,
        /// When the nodes close slow or idle connections
        #[schemars(default)]
        timeouts: Optional<RouteTimeoutsSchema>,
        /// Host name of the requests [default: any]
        #[schemars(regex(pattern = HOST), length(max = 253))]
        #[schemars(default)]
        host: Optional<String>,
        /// Path prefix of the requests, in complete segments [default: any]
        #[schemars(regex(pattern = PATH), length(max = 1_024))]
        #[schemars(default)]
        path: Optional<String>,
        /// Name or number of the app's port [default: the first]
        #[schemars(default)]
        to: Optional<PortReference>,
    }

    /// Timeouts of a route
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    #[schemars(rename = "RouteTimeouts")]
    struct RouteTimeoutsSchema {
        /// Time until the replica starts its response; then the client gets status 504 [default: 2m, none for gRPC]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        request: Optional<String>,
        /// Time without transferred data in a response, a WebSocket or a TCP connection [default: 2m for responses with a length, else none]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        idle: Optional<String>,
        /// Time until the next request on a client's connection [default: 75s]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        keep_alive: Optional<String>,
    }

    /// Name or number of one of the app's ports
    #[derive(JsonSchema)]
    #[schemars(untagged)]
    enum PortReference {
        Number(#[schemars(range(min = 1, max = 65_535))] u16),
        Name(#[schemars(length(min = 1))] String),
    }

    /// Concurrent requests of each replica
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    #[schemars(rename = "Concurrency")]
    pub struct ConcurrencySchema {
        /// Maximum; further requests wait [default: no limit]
        #[schemars(range(min = 1, max = 1_048_576))]
        #[schemars(default)]
        limit: Optional<u32>,
        /// Accepted for older files, without effect: requests are distributed evenly, and `policy` has the target for scaling
        #[schemars(range(min = 1, max = 1_048_576))]
        #[schemars(default)]
        target: Optional<u32>,
    }

    /// Requests that each node holds while no replica can take them
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    #[schemars(rename = "Hold")]
    pub struct HoldSchema {
        /// Maximum number of requests [default: 1000]
        #[schemars(range(min = 0, max = 1_048_576))]
        #[schemars(default)]
        requests: Optional<u32>,
        /// Maximum size of their bodies together [default: 16Mi]
        #[schemars(default)]
        bytes: Optional<SizeSchema>,
        /// Maximum time for each request [default: 10s]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        time: Optional<String>,
    }
}
