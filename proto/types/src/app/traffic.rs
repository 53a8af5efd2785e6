//! How requests reach an app and are distributed over its replicas.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::bounds::{self, is_host, is_path_prefix};
use super::certificates::CertificateScope;
use super::request_match::{MAX_REQUEST_MATCHES, RequestMatch};
use super::validate::{Validator, number};
use super::{AppSpec, CertificateSource, Scale, ScalingPolicy, Sticky};
use crate::ids::{NodeId, ReplicaId};
use crate::units::{Bytes, Millis};

/// Without `concurrency.limit`, a replica is taken to work on at most this many times its target. Further requests wait in it.
pub const TARGETS_AT_ONCE: u64 = 2;
/// For an app with routes, but without a limit and a target.
const DEFAULT_REQUESTS_PER_REPLICA: u32 = 100;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Without routes, the app receives no requests.
    pub routes: Vec<Route>,
    /// Maximum number of concurrent requests in one replica.
    pub limit: Option<u32>,
    pub hold: HoldLimits,
    /// A new replica's share of requests grows over this time.
    pub slow_start: Millis,
    #[serde(default)]
    pub sticky: Option<Sticky>,
}

/// One of the few ready replicas of an app that every node knows, so that it can reach the app without a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FallbackReplica {
    pub id: ReplicaId,
    pub node: NodeId,
    /// Address of the ingress on its node (`HOST:PORT`).
    pub owner: String,
    /// It takes only a request that no other replica accepts, which wakes it.
    #[serde(default)]
    pub standby: bool,
}

/// A combination of port, host and path that leads to an app. Every node accepts its requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Route {
    /// A port of the nodes. Absent: the ports that all apps share.
    pub listen: Option<u16>,
    /// Empty matches every host.
    pub host: String,
    /// Matches whole segments at the beginning of a request's path; `/` or empty matches every path.
    pub path: String,
    /// One of the app's ports. Its protocol is the route's protocol.
    pub port: u16,
    /// Accepts TLS on `listen`. The ingress terminates it.
    pub tls: bool,
    /// Requests with larger bodies get status 413. Absent: no limit.
    pub max_body: Option<Bytes>,
    #[serde(default)]
    pub timeouts: RouteTimeouts,
    /// Absent: the nodes use their own certificates. Otherwise the shared HTTP ports redirect to HTTPS.
    #[serde(default)]
    pub certificate: Option<CertificateSource>,
    /// Requests that neither wake the app nor keep it awake.
    #[serde(default)]
    pub no_wake: Vec<RequestMatch>,
    /// `listen` is opened on 127.0.0.1 only, and for no other route.
    #[serde(default)]
    pub loopback: bool,
}

/// Timeouts of a route. Absent ones have the defaults of the ingress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RouteTimeouts {
    /// Until the replica starts its response.
    pub request: Option<Millis>,
    /// Without any transferred byte, in a body or an upgraded connection.
    pub idle: Option<Millis>,
    /// Until the next request on a client's connection.
    pub keep_alive: Option<Millis>,
}

/// Limits for requests that wait until a replica can take them. Each ingress applies them separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldLimits {
    pub requests: u32,
    /// Total size of the received bodies.
    pub bytes: Bytes,
    /// Longest waiting time of one request.
    pub time: Millis,
    /// The app file has no `hold.time`. `time` is then a minimum, which the leader raises to cover the app's measured start time.
    #[serde(default)]
    pub covers_start: bool,
}

impl Default for HoldLimits {
    fn default() -> Self {
        Self { requests: 1_000, bytes: Bytes(16 << 20), time: Millis(10_000), covers_start: false }
    }
}

/// A port that the app listens on, inside the replica's own network namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// May be empty.
    pub name: String,
    pub port: u16,
    pub protocol: Protocol,
    /// TCP connections begin with a PROXY protocol v2 header.
    #[serde(default)]
    pub proxy_protocol: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    /// HTTP/1.1.
    #[default]
    Http,
    Tcp,
    /// HTTP/2 without TLS, starting with the connection preface. Also gRPC.
    Http2,
}

impl Route {
    /// Returns the path in its canonical form: `/api` and `/api/` match the same requests.
    pub fn path_prefix(&self) -> &str {
        self.path.trim_end_matches('/')
    }

    /// Returns the protocol of the app's port that the route leads to.
    pub fn protocol(&self, ports: &[Port]) -> Option<Protocol> {
        ports.iter().find(|port| port.port == self.port).map(|port| port.protocol)
    }

    /// Describes the matched requests for messages.
    pub fn describe(&self) -> String {
        let host = if self.host.is_empty() { "every host" } else { &self.host };
        let path = if self.path.is_empty() { "/" } else { &self.path };
        match self.listen {
            Some(port) => format!("port {port}, {host}, path {path}"),
            None => format!("{host}, path {path}"),
        }
    }
}

/// Returns whether two routes, each with its protocol, would match the same requests. TCP routes need a port of their own; HTTP routes
/// share one by host and path, either all with TLS or all without.
pub fn conflict(
    (first, first_protocol): (&Route, Option<Protocol>),
    (second, second_protocol): (&Route, Option<Protocol>),
) -> bool {
    if first.listen != second.listen {
        return false;
    }
    let tcp = first_protocol == Some(Protocol::Tcp) || second_protocol == Some(Protocol::Tcp);
    let mixed_tls = first.listen.is_some() && first.tls != second.tls;
    tcp || mixed_tls
        || first.loopback
        || second.loopback
        || (&first.host, first.path_prefix()) == (&second.host, second.path_prefix())
}

/// Returns whether a route whose `listen` is a shared port can be served beside the others there. A shared port serves HTTP.
pub fn fits_shared_port(needs_own_port: bool, route_has_tls: bool, port_has_tls: bool) -> bool {
    !needs_own_port && (port_has_tls || !route_has_tls)
}

impl AppSpec {
    /// Returns how many concurrent requests ingresses expect one replica to take: the policy's target, else the limit.
    pub fn requests_per_replica(&self) -> Option<u32> {
        let of_policy = if let Scale::Auto(policy) = &self.scale { policy.concurrency_target() } else { None };
        of_policy.or(self.traffic.limit).or((!self.traffic.routes.is_empty()).then_some(DEFAULT_REQUESTS_PER_REPLICA))
    }

    pub(super) fn validate_traffic(&self, validator: &mut Validator) {
        self.validate_routes(validator);
        let Traffic { limit, hold, slow_start, .. } = self.traffic;
        if let Some(limit) = limit {
            validator.require_range(bounds::CONCURRENCY, "concurrency.limit", limit.into(), number);
        }
        validator.require_range(bounds::HELD_REQUESTS, "hold.requests", hold.requests.into(), number);
        validator.require_range(bounds::HELD_BYTES, "hold.bytes", hold.bytes.0, Bytes);
        validator.require_range(bounds::HOLD_TIME_MS, "hold.time", hold.time.0, Millis);
        validator.require_range(bounds::SLOW_START_MS, "slow_start", slow_start.0, Millis);
        self.validate_request_policies(validator);
    }

    /// Compares a route only with the first one on its port, and the first one with its host and path there. If it
    /// conflicts with another earlier route, that route conflicts with the first one too.
    fn validate_routes(&self, validator: &mut Validator) {
        let mut certificates = BTreeMap::new();
        let mut first_on_port = BTreeMap::new();
        let mut first_with_path = BTreeMap::new();
        for (index, route) in self.traffic.routes.iter().enumerate() {
            let field = format!("routes[{index}]");
            let protocol = route.protocol(self.ports());
            route.validate(validator, &field, protocol, &mut certificates);

            let own = (route, protocol);
            let firsts = [
                *first_on_port.entry(route.listen).or_insert((index, own)),
                *first_with_path.entry((route.listen, &route.host, route.path_prefix())).or_insert((index, own)),
            ];
            let duplicate = firsts.into_iter().any(|(first, other)| first < index && conflict(own, other));
            validator.require(!duplicate, &field, format!("{} is declared twice", route.describe()), "remove one");
        }
    }

    /// A replica that may not have as many requests as its target never reaches the target.
    fn validate_target(&self, validator: &mut Validator, target: u32) {
        if let Some(limit) = self.traffic.limit {
            validator.require(
                target <= limit,
                "policy.concurrency.target",
                format!("target {target} is above concurrency.limit, which is {limit}"),
                "lower the target or raise the limit",
            );
        }
    }

    fn validate_request_policies(&self, validator: &mut Validator) {
        let Scale::Auto(autoscaling) = &self.scale else { return };
        for policy in &autoscaling.policies {
            if let ScalingPolicy::Concurrency { target } = policy {
                self.validate_target(validator, *target);
            }
        }
        let counts_requests = autoscaling.policies.iter().any(ScalingPolicy::counts_requests);
        validator.require(
            !counts_requests || !self.ports().is_empty(),
            "ports",
            "is empty, but a scaling policy counts requests",
            "add the port on which the app listens, for example `ports: [8080]`",
        );
    }
}

impl Route {
    fn validate<'a>(
        &'a self,
        validator: &mut Validator,
        field: &str,
        protocol: Option<Protocol>,
        certificates: &mut BTreeMap<CertificateScope, &'a CertificateSource>,
    ) {
        validator.require(
            protocol.is_some(),
            field,
            format!("port {} is not one of the app's ports", self.port),
            "add it to `ports`, or use a declared one",
        );
        self.validate_match(validator, field);
        self.validate_certificate(validator, field, certificates);
        self.no_wake.iter().for_each(|selected| selected.validate(validator, field));
        validator.require(
            self.no_wake.len() <= if protocol == Some(Protocol::Tcp) { 0 } else { MAX_REQUEST_MATCHES },
            field,
            "has too many entries in `no_wake`",
            format!("use at most {MAX_REQUEST_MATCHES}, and none for a TCP port"),
        );
        let matches_all = self.host.is_empty() && self.path_prefix().is_empty();
        validator.require(
            protocol != Some(Protocol::Tcp) || (matches_all && self.listen.is_some()),
            field,
            "leads to a TCP port, which has no hosts and paths",
            "set `listen` only, or set the port's protocol to http",
        );
    }

    fn validate_match(&self, validator: &mut Validator, field: &str) {
        if let Some(listen) = self.listen {
            validator.require_range(bounds::PORT, field, listen.into(), number);
        }
        validator.require(
            self.host.is_empty() || is_host(&self.host),
            field,
            format!("\"{}\" is not a valid host name", self.host),
            "use names of a-z, 0-9 and \"-\" with dots between, for example web.example.org",
        );
        validator.require(
            self.path.is_empty() || is_path_prefix(&self.path),
            field,
            format!("\"{}\" is not a valid path prefix", self.path),
            "begin with \"/\", and use visible letters without \"?\", \"#\", \"%\", empty segments and segments of dots",
        );
        if let Some(max) = self.max_body {
            validator.require_range(bounds::MAX_BODY, field, max.0, Bytes);
        }
        let RouteTimeouts { request, idle, keep_alive } = self.timeouts;
        for timeout in [request, idle, keep_alive].into_iter().flatten() {
            validator.require_range(bounds::ROUTE_TIMEOUT_MS, field, timeout.0, Millis);
        }
        validator.require(
            !self.loopback || (self.listen.is_some() && self.certificate != Some(CertificateSource::Auto)),
            field,
            "sets `loopback` without `listen`, or with `tls: auto`",
            "give it a port of its own that no certificate authority has to reach",
        );
        validator.require(
            !self.tls || self.listen.is_some(),
            field,
            "sets `tls` without `listen`",
            "add `listen`, or remove `tls`: the shared ports accept TLS on nodes that have certificates",
        );
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::{HoldLimits, Port, Protocol, Route, RouteTimeouts, Traffic};
    use crate::units::{Bytes, Millis};
    use crate::wire::{InvalidField, convert_all, port_number};

    impl Traffic {
        /// Absent when nothing is set: see `AppSpec::digest`.
        pub(in crate::app) fn concurrency_to_wire(&self) -> Option<proto::Concurrency> {
            self.limit.map(|limit| proto::Concurrency { limit: Some(limit), target: None })
        }

        pub(in crate::app) fn from_wire(
            routes: Vec<proto::Route>,
            concurrency: Option<proto::Concurrency>,
            hold: Option<proto::Hold>,
            slow_start_ms: u64,
            sticky: Option<proto::Sticky>,
        ) -> Result<Self, InvalidField> {
            let limit = concurrency.unwrap_or_default().limit;
            let hold = hold.map_or_else(HoldLimits::default, Into::into);
            let routes = convert_all("routes", routes)?;
            let sticky = sticky.map(TryInto::try_into).transpose()?;
            Ok(Self { routes, limit, hold, slow_start: Millis(slow_start_ms), sticky })
        }
    }

    impl HoldLimits {
        /// Absent at the default values: see `AppSpec::digest`.
        pub(in crate::app) fn to_wire(self) -> Option<proto::Hold> {
            (self != Self::default()).then(|| self.into())
        }
    }

    impl From<HoldLimits> for proto::Hold {
        fn from(hold: HoldLimits) -> Self {
            let HoldLimits { requests, bytes, time, covers_start } = hold;
            Self { requests, bytes: bytes.0, time_ms: time.0, covers_start, ..Self::default() }
        }
    }

    impl From<proto::Hold> for HoldLimits {
        fn from(hold: proto::Hold) -> Self {
            let proto::Hold { requests, bytes, time_ms, covers_start, .. } = hold;
            Self { requests, bytes: Bytes(bytes), time: Millis(time_ms), covers_start }
        }
    }

    impl From<&Route> for proto::Route {
        fn from(route: &Route) -> Self {
            Self {
                listen: route.listen.map_or(0, u32::from),
                host: route.host.clone(),
                path: route.path.clone(),
                port: u32::from(route.port),
                tls: route.tls,
                max_body: route.max_body.map_or(0, |max| max.0),
                timeouts: route.timeouts.to_wire(),
                certificate: route.certificate.as_ref().map(Into::into),
                loopback: route.loopback,
                no_wake: route.no_wake.iter().map(Into::into).collect(),
            }
        }
    }

    impl RouteTimeouts {
        /// Absent when nothing is set: see `AppSpec::digest`.
        fn to_wire(self) -> Option<proto::RouteTimeouts> {
            let ms = |timeout: Option<Millis>| timeout.map_or(0, |timeout| timeout.0);
            let Self { request, idle, keep_alive } = self;
            let timeouts = proto::RouteTimeouts { request: ms(request), idle: ms(idle), keep_alive: ms(keep_alive) };
            (self != Self::default()).then_some(timeouts)
        }
    }

    impl From<proto::RouteTimeouts> for RouteTimeouts {
        fn from(timeouts: proto::RouteTimeouts) -> Self {
            let set = |ms: u64| Some(Millis(ms)).filter(|timeout| timeout.0 > 0);
            Self { request: set(timeouts.request), idle: set(timeouts.idle), keep_alive: set(timeouts.keep_alive) }
        }
    }

    impl TryFrom<proto::Route> for Route {
        type Error = InvalidField;

        fn try_from(route: proto::Route) -> Result<Self, InvalidField> {
            Ok(Self {
                listen: Some(port_number("listen", route.listen)?).filter(|port| *port != 0),
                host: route.host,
                path: route.path,
                port: port_number("port", route.port)?,
                tls: route.tls,
                max_body: Some(Bytes(route.max_body)).filter(|max| max.0 > 0),
                timeouts: route.timeouts.unwrap_or_default().into(),
                certificate: route.certificate.map(TryInto::try_into).transpose()?,
                loopback: route.loopback,
                no_wake: convert_all("no_wake", route.no_wake)?,
            })
        }
    }

    impl From<&Port> for proto::Port {
        fn from(port: &Port) -> Self {
            let protocol = match port.protocol {
                Protocol::Http => proto::port::Protocol::Http,
                Protocol::Tcp => proto::port::Protocol::Tcp,
                Protocol::Http2 => proto::port::Protocol::Http2,
            };
            Self {
                name: port.name.clone(),
                port: u32::from(port.port),
                protocol: protocol.into(),
                proxy_protocol: port.proxy_protocol,
            }
        }
    }

    impl TryFrom<proto::Port> for Port {
        type Error = InvalidField;

        fn try_from(port: proto::Port) -> Result<Self, InvalidField> {
            let protocol = match proto::port::Protocol::try_from(port.protocol) {
                Ok(proto::port::Protocol::Http) => Protocol::Http,
                Ok(proto::port::Protocol::Tcp) => Protocol::Tcp,
                Ok(proto::port::Protocol::Http2) => Protocol::Http2,
                Ok(proto::port::Protocol::Unspecified) | Err(_) => {
                    return Err(InvalidField::unknown_value("protocol", port.protocol));
                }
            };
            Ok(Self {
                name: port.name,
                port: port_number("port", port.port)?,
                protocol,
                proxy_protocol: port.proxy_protocol,
            })
        }
    }
}
