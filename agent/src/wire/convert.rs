//! Conversions of the controller's messages. The shared types bring their own (`bellows-types`).

use bellows_agent_core::docker::DockerRunSpec;
use bellows_agent_core::health::StartPeriod;
use bellows_agent_core::input::{MemoryTerms, RunSpec, SingleRun};
use bellows_agent_core::{Bytes, Check, CheckKind, Fence, Health, Millis, Order, ReplicaId, SessionId, SpecDigest};
use bellows_proto::types::check::How;
use bellows_proto::{node as wire, types};
use bellows_types::Architecture;
use bellows_types::app::{DisconnectPolicy, DockerRules};
use bellows_types::wire::{InvalidField, convert_all, convert_each, convert_required, required};

/// Ends the session in which the message arrived.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("the controller sent a message that this agent does not understand ({0}); run the same version of both")]
pub struct InvalidMessage(InvalidField);

impl InvalidMessage {
    pub(crate) fn new(field: &str, problem: &str) -> Self {
        Self(InvalidField::new(field, problem))
    }
}

impl From<InvalidField> for InvalidMessage {
    fn from(error: InvalidField) -> Self {
        Self(error)
    }
}

pub(crate) fn replica(id: Option<types::ReplicaId>) -> Result<ReplicaId, InvalidMessage> {
    Ok(convert_required("replica", id)?)
}

pub(crate) struct OrderBatch {
    pub(crate) fence: Fence,
    pub(crate) session: SessionId,
    /// Specs that this session has not carried before.
    pub(crate) specs: Vec<(SpecDigest, types::AppSpec)>,
    pub(crate) orders: Vec<Order>,
}

impl TryFrom<wire::OrderBatch> for OrderBatch {
    type Error = InvalidMessage;

    fn try_from(batch: wire::OrderBatch) -> Result<Self, InvalidMessage> {
        Ok(Self {
            fence: convert_required("fence", batch.fence)?,
            session: SessionId(batch.session),
            specs: specs(batch.specs)?,
            orders: convert_all("orders", batch.orders)?,
        })
    }
}

pub(crate) fn specs(specs: Vec<wire::Spec>) -> Result<Vec<(SpecDigest, types::AppSpec)>, InvalidField> {
    let convert = |spec: wire::Spec| Ok((SpecDigest::from_wire("digest", &spec.digest)?, required("spec", spec.spec)?));
    convert_each("specs", specs, convert)
}

/// Returns the digest of the manifest that this node runs for an app. Unpacking refuses one of another architecture.
pub(crate) fn own_manifest(app: &types::AppSpec) -> &str {
    app.image_manifests.get(Architecture::CURRENT.name()).unwrap_or(&app.image_digest)
}

/// Extracts what the agent's decisions need; the whole spec is kept for the launch.
pub(crate) fn run_spec(spec: &types::AppSpec) -> RunSpec {
    let files = spec.mounts.iter().flat_map(|mounts| &mounts.files);
    RunSpec {
        image: own_manifest(spec).to_owned(),
        packed_files: files.filter(|file| !file.packed.is_empty()).map(|file| file.packed.clone()).collect(),
        resources: spec.resources.into(),
        ready_port: spec.ports.first().and_then(|port| u16::try_from(port.port).ok()),
        stop_grace: Millis(spec.stop_grace_ms),
        on_disconnect: match spec.stop_after_cut_off_ms {
            Some(length) => DisconnectPolicy::StopAfter(Millis(length)),
            None => DisconnectPolicy::KeepRunning,
        },
        health: health_checks(spec),
        docker: spec.like_docker.clone().map(DockerRules::from).map(|rules| {
            Box::new(DockerRunSpec {
                restart: rules.restart,
                declared_ports: spec.ports.iter().flat_map(|port| u16::try_from(port.port)).collect(),
                exposed_ports: rules.exposed_ports,
            })
        }),
        memory: Box::new(memory_terms(spec)),
        all_ports: spec.all_ports,
        once: single_run(spec),
        has_volumes: single_run(spec).is_none()
            && spec.mounts.as_ref().is_some_and(|mounts| !mounts.volumes.is_empty()),
    }
}

pub(crate) fn memory_terms(spec: &types::AppSpec) -> MemoryTerms {
    MemoryTerms { tenant: spec.tenant.clone(), priority: spec.priority, limit: spec.memory_limit_bytes.map(Bytes) }
}

pub(crate) fn single_run(spec: &types::AppSpec) -> Option<SingleRun> {
    let Some(types::app_spec::Kind::Run(run)) = &spec.kind else { return None };
    Some(if run.interactive { SingleRun::Interactive } else { SingleRun::Program })
}

fn health_checks(spec: &types::AppSpec) -> Health {
    let Some(health) = &spec.health else { return Health::default() };
    let start_period = spec.like_docker.as_ref().map(|rules| StartPeriod {
        length: Millis(rules.start_period_ms()),
        interval: Millis(rules.start_interval_ms()),
    });
    let convert = |check: &Option<types::Check>| check.as_ref().map(|check| health_check(check, start_period));
    Health {
        startup: convert(&health.startup),
        liveness: convert(&health.liveness),
        readiness: convert(&health.readiness),
    }
}

/// Describes a check for messages: `GET /healthz on port 8080`.
fn describe_check(check: &types::Check) -> String {
    match &check.how {
        Some(How::Exec(exec)) => exec.command.join(" "),
        Some(How::Http(http)) => format!("GET {} on port {}", http.path, http.port),
        Some(How::Tcp(types::TcpCheck { port })) => format!("TCP port {port}"),
        None => "a check of an unknown kind".to_owned(),
    }
}

fn health_check(check: &types::Check, start_period: Option<StartPeriod>) -> Check {
    Check {
        start_period,
        what: describe_check(check),
        initial_delay: Millis(check.initial_delay_ms),
        period: Millis(check.period_ms),
        successes: check.success_threshold,
        failures: check.failure_threshold,
        kind: check.how.as_ref().map(|how| match how {
            How::Exec(_) => CheckKind::Exec,
            How::Http(_) => CheckKind::Http,
            How::Tcp(_) => CheckKind::Tcp,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellows_proto::types::{Check, ExecCheck, HttpCheck, TcpCheck};

    #[test]
    fn checks_are_described_for_messages() {
        let description = |how| describe_check(&Check { how: Some(how), ..Check::default() });
        assert_eq!(description(How::Tcp(TcpCheck { port: 80 })), "TCP port 80");
        let http = HttpCheck { port: 80, path: "/live".to_owned(), ..HttpCheck::default() };
        assert_eq!(description(How::Http(http)), "GET /live on port 80");
        let exec = ExecCheck { command: vec!["test".to_owned(), "-f".to_owned(), "/ok".to_owned()] };
        assert_eq!(description(How::Exec(exec)), "test -f /ok");
    }
}
