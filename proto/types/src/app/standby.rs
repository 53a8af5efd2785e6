//! Standby replicas: started, out of service, with most of their memory in swap. A request wakes them.

use serde::{Deserialize, Serialize};

use super::health::{CheckAction, is_request_path};
use super::validate::Validator;
use super::{AppSpec, Port, Protocol, Scale};

/// `standby`, `standby_mode` and `warm_up` of a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyPolicy {
    /// At most this many. They count against `max`.
    pub replicas: u32,
    pub mode: StandbyMode,
    pub warm_up_path: Option<String>,
}

/// Stored in the agents' journals, like the two types below: the `serde` names never change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyMode {
    /// The processes keep running, and the pages that requests use stay in memory.
    #[default]
    #[serde(rename = "running")]
    Running,
    /// The processes are stopped, and all their memory is moved out.
    #[serde(rename = "frozen")]
    Frozen,
}

/// What an agent needs to keep a replica in standby. It comes with orders, because a change of the policy replaces no replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyTerms {
    #[serde(rename = "mode")]
    pub mode: StandbyMode,
    #[serde(rename = "warm_up")]
    pub warm_up: Option<WarmUpRequest>,
    /// While the replica is awake and idle, its agent may put it back into standby to wake another one.
    #[serde(rename = "may_yield")]
    pub may_yield: bool,
    /// It has a volume, to which it may write its memory when it stops. It keeps the room for that, and the kernel kills it last.
    #[serde(rename = "keeps_data", default)]
    pub keeps_data: bool,
    /// It does not return to standby for an app with a lower one.
    #[serde(rename = "priority", default, skip_serializing_if = "is_zero")]
    pub priority: i32,
}

fn is_zero(priority: &i32) -> bool {
    *priority == 0
}

/// A GET request that the agent may send to a replica as often as it needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmUpRequest {
    #[serde(rename = "port")]
    pub port: u16,
    #[serde(rename = "path")]
    pub path: String,
    /// Value of the `Host` header. Empty: the replica's address.
    #[serde(rename = "host")]
    pub host: String,
}

impl AppSpec {
    /// Returns `None` unless the app keeps replicas in standby.
    pub fn standby(&self) -> Option<&StandbyPolicy> {
        match &self.scale {
            Scale::Auto(bounds) if bounds.standby.replicas > 0 => Some(&bounds.standby),
            _ => None,
        }
    }

    /// Returns the terms of this policy for replicas of `serving`, whose ports may be other ones during a trial.
    pub fn standby_terms(&self, serving: &Self) -> Option<StandbyTerms> {
        let (Scale::Auto(bounds), Some(policy)) = (&self.scale, self.standby()) else { return None };
        let warm_up = policy.warm_up_path.as_deref().and_then(|path| serving.warm_up_request(path));
        let warm_up = warm_up.or_else(|| serving.readiness_request());
        let may_yield = bounds.min == 0 && bounds.spare == 0 && bounds.metrics.is_empty();
        let keeps_data = !serving.volumes().is_empty();
        Some(StandbyTerms { mode: policy.mode, warm_up, may_yield, keeps_data, priority: self.priority })
    }

    /// Addresses the request like those of clients, because many apps check the host name.
    fn warm_up_request(&self, path: &str) -> Option<WarmUpRequest> {
        let plain_ports = || self.ports().iter().filter(|port| takes_plain_http(port)).map(|port| port.port);
        let route = self.traffic.routes.iter().find(|route| plain_ports().any(|port| port == route.port));
        let port = route.map(|route| route.port).or_else(|| plain_ports().next())?;
        let host = route.map(|route| route.host.replace('*', "warm-up")).unwrap_or_default();
        Some(WarmUpRequest { port, path: path.to_owned(), host })
    }

    /// An HTTP readiness check has no side effects either, and runs at least the code that all requests share.
    fn readiness_request(&self) -> Option<WarmUpRequest> {
        let CheckAction::Http { port, path, headers, .. } = &self.template.main.health.readiness.as_ref()?.action
        else {
            return None;
        };
        let has_only_host = headers.keys().all(|name| name.eq_ignore_ascii_case("host"));
        let host = headers.values().next().cloned().unwrap_or_default();
        has_only_host.then(|| WarmUpRequest { port: *port, path: path.clone(), host })
    }

    pub(super) fn validate_standby(&self, validator: &mut Validator) {
        let Scale::Auto(bounds) = &self.scale else { return };
        let StandbyPolicy { replicas, mode, warm_up_path } = &bounds.standby;
        if *replicas == 0 {
            let (problem, fix) = ("has no effect without standby replicas", "add `standby: 1`, or remove it");
            validator.require(*mode == StandbyMode::Running, "policy.standby_mode", problem, fix);
            validator.require(warm_up_path.is_none(), "policy.warm_up", problem, fix);
            return;
        }
        let problem = "a request wakes a standby replica, and an app without ports gets none";
        validator.require(!self.ports().is_empty(), "policy.standby", problem, "add `ports`, or remove `standby`");
        if *replicas > 1 && self.template.main.mounts.has_one_writer() {
            let problem = format!("{replicas} replicas cannot use a volume with one writer");
            validator.reject("policy.standby", problem, "use 1");
        } else if *replicas > bounds.max {
            let problem = format!("standby {replicas} is above max {}, which counts standby replicas", bounds.max);
            validator.reject("policy.standby", problem, "lower standby or raise max");
        }
        if let Some(path) = warm_up_path {
            let problem = format!("{path:?} is not a valid request path");
            validator.require(is_request_path(path), "policy.warm_up.path", problem, "use a path like /login");
            validator.require(
                self.ports().is_empty() || self.ports().iter().any(takes_plain_http),
                "policy.warm_up",
                "is sent with HTTP/1.1, and no port has the protocol `http` without `proxy_protocol`",
                "remove it: the agent then learns from the first real requests",
            );
        }
    }
}

fn takes_plain_http(port: &Port) -> bool {
    port.protocol == Protocol::Http && !port.proxy_protocol
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::{node, types as proto};

    use super::{StandbyMode, StandbyPolicy, StandbyTerms, WarmUpRequest};
    use crate::wire::{InvalidField, check_text, port_number};

    /// More than a valid spec has.
    const MAX_TEXT_BYTES: usize = 16 << 10;

    impl StandbyMode {
        fn from_wire(is_frozen: bool) -> Self {
            if is_frozen { Self::Frozen } else { Self::Running }
        }
    }

    impl From<&proto::Elastic> for StandbyPolicy {
        fn from(elastic: &proto::Elastic) -> Self {
            Self {
                replicas: elastic.standby,
                mode: StandbyMode::from_wire(elastic.standby_frozen),
                warm_up_path: elastic.warm_up.as_ref().map(|warm_up| warm_up.path.clone()),
            }
        }
    }

    impl From<&StandbyTerms> for node::StandbyTerms {
        fn from(terms: &StandbyTerms) -> Self {
            let request = |WarmUpRequest { port, path, host }| node::WarmUpRequest { port: port.into(), path, host };
            Self {
                frozen: terms.mode == StandbyMode::Frozen,
                warm_up: terms.warm_up.clone().map(request),
                may_yield: terms.may_yield,
                keeps_data: terms.keeps_data,
                priority: terms.priority,
            }
        }
    }

    impl TryFrom<node::StandbyTerms> for StandbyTerms {
        type Error = InvalidField;

        fn try_from(terms: node::StandbyTerms) -> Result<Self, InvalidField> {
            let request = |node::WarmUpRequest { port, path, host }| {
                check_text("warm_up.path", &path, MAX_TEXT_BYTES)?;
                check_text("warm_up.host", &host, MAX_TEXT_BYTES)?;
                Ok::<_, InvalidField>(WarmUpRequest { port: port_number("warm_up.port", port)?, path, host })
            };
            Ok(Self {
                mode: StandbyMode::from_wire(terms.frozen),
                warm_up: terms.warm_up.map(request).transpose()?,
                may_yield: terms.may_yield,
                keeps_data: terms.keeps_data,
                priority: terms.priority,
            })
        }
    }
}
