use bellows_proto::types as proto;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::{
    AppKind, AppNames, AppSpec, DisconnectPolicy, EgressRule, ReleaseRules, ReplicaLimits, SecurityOptions, Traffic,
};
use crate::architecture::ImageManifests;
use crate::ids::SpecDigest;
use crate::units::Millis;
use crate::wire::{InvalidField, convert_all, required};

/// Limit of an encoded spec. It is kept in the Raft log, in every snapshot and in memory.
const MAX_SPEC_BYTES: usize = 256 << 10;
const MAX_LIST_LENGTH: usize = 1_024;

/// Rejects specs that are too large to be stored. Checked for requests only: what is in the log was accepted before.
pub fn check_size(spec: &proto::AppSpec) -> Result<(), InvalidField> {
    let security = spec.security.clone().unwrap_or_default();
    let container = spec.container.clone().unwrap_or_default();
    let lists = [
        ("command", spec.command.len()),
        ("args", spec.args.len()),
        ("env", spec.env.len()),
        ("ports", spec.ports.len()),
        ("constraints", spec.constraints.len()),
        ("routes", spec.routes.len()),
        ("allow", spec.allow.len()),
        ("egress", spec.egress_to.len()),
        ("labels", spec.labels.len()),
        ("security.drop_capabilities", security.drop_capabilities.len()),
        ("security.deny_calls", security.deny_calls.len()),
        ("security.add_capabilities", security.add_capabilities.len()),
        ("security.add_calls", security.add_calls.len()),
        ("ulimits", container.ulimits.len()),
        ("sysctls", container.sysctls.len()),
    ];
    if let Some((field, count)) = lists.into_iter().find(|(_, count)| *count > MAX_LIST_LENGTH) {
        let problem = format!("has {count} elements; the limit is {MAX_LIST_LENGTH}. Put the rest into the image");
        return Err(InvalidField::new(field, problem));
    }
    let bytes = spec.encoded_len();
    if bytes > MAX_SPEC_BYTES {
        let problem = format!("has {bytes} bytes; the limit is {MAX_SPEC_BYTES}. Put long texts into the image");
        return Err(InvalidField::new("size", problem));
    }
    Ok(())
}

impl AppSpec {
    /// Returns the SHA-256 of the canonical encoding. A new field must encode to nothing at its default value, so that existing specs
    /// keep their digest.
    pub fn digest(&self) -> SpecDigest {
        SpecDigest(Sha256::digest(proto::AppSpec::from(self).encode_to_vec()).into())
    }
}

impl From<&AppSpec> for proto::AppSpec {
    fn from(spec: &AppSpec) -> Self {
        spec.retired.added_to(Self {
            name: spec.name.clone(),
            tenant: spec.tenant.clone(),
            image: spec.image.clone(),
            image_digest: spec.image_digest.clone(),
            image_manifests: spec.image_manifests.to_wire(),
            command: spec.command.clone(),
            args: spec.args.clone(),
            env: spec.env.clone(),
            resources: Some(spec.resources.into()),
            scale: Some((&spec.scale).into()),
            ports: spec.ports.iter().map(Into::into).collect(),
            stop_grace_ms: spec.stop_grace.0,
            drain_deadline_ms: spec.drain_deadline.0,
            min_ready_ms: spec.min_ready.map(|length| length.0),
            rollback_after_ms: spec.rollback_after.map(|length| length.0),
            constraints: spec.constraints.iter().map(Into::into).collect(),
            spread: spec.spread.as_ref().map(Into::into),
            priority: spec.priority,
            disruption_budget: spec.disruption_budget.map(Into::into),
            max_per_node: spec.max_per_node,
            stop_after_cut_off_ms: match spec.on_disconnect {
                DisconnectPolicy::KeepRunning => None,
                DisconnectPolicy::StopAfter(length) => Some(length.0),
            },
            routes: spec.traffic.routes.iter().map(Into::into).collect(),
            concurrency: spec.traffic.concurrency_to_wire(),
            hold: spec.traffic.hold.to_wire(),
            slow_start_ms: spec.traffic.slow_start.0,
            sticky: spec.traffic.sticky.as_ref().map(Into::into),
            health: spec.health.to_wire(),
            egress: spec.security.egress,
            security: spec.security.to_wire(),
            container: spec.container.to_wire(),
            mounts: spec.mounts.to_wire(),
            allow: spec.allow.clone(),
            egress_to: spec
                .egress_to
                .iter()
                .cloned()
                .map(|EgressRule { to, ports }| proto::EgressRule { to, ports })
                .collect(),
            restarts: spec.restarts,
            labels: spec.labels.clone(),
            project: spec.names.project.clone().unwrap_or_default(),
            aliases: spec.names.aliases.clone(),
            all_ports: spec.names.all_ports,
            kind: spec.kind.to_wire(),
            recreate: spec.release.recreates,
            depends_on: spec.release.depends_on.clone(),
            before_release: spec.release.before.clone().map(Into::into),
            canary: spec.release.canary.iter().map(Into::into).collect(),
            ignore_errors: spec.release.ignores_errors,
            logs: spec.observability.logs.to_wire(),
            prometheus: spec.observability.prometheus.clone().map(Into::into),
            like_docker: spec.like_docker.as_deref().map(Into::into),
            ..spec.limits.to_wire()
        })
    }
}

impl TryFrom<proto::AppSpec> for AppSpec {
    type Error = InvalidField;

    fn try_from(spec: proto::AppSpec) -> Result<Self, InvalidField> {
        let limits = ReplicaLimits::from_wire(&spec);
        Ok(Self {
            retired: super::RetiredFields::of(&spec),
            name: spec.name,
            tenant: spec.tenant,
            image: spec.image,
            image_digest: spec.image_digest,
            image_manifests: ImageManifests::from_wire("image_manifests", spec.image_manifests)?,
            command: spec.command,
            args: spec.args,
            env: spec.env,
            resources: spec.resources.into(),
            limits,
            scale: required("scale", spec.scale)?.try_into()?,
            ports: convert_all("ports", spec.ports)?,
            stop_grace: Millis(spec.stop_grace_ms),
            drain_deadline: Millis(spec.drain_deadline_ms),
            min_ready: spec.min_ready_ms.map(Millis),
            rollback_after: spec.rollback_after_ms.map(Millis),
            constraints: convert_all("constraints", spec.constraints)?,
            spread: spec.spread.map(TryInto::try_into).transpose()?,
            priority: spec.priority,
            disruption_budget: spec.disruption_budget.map(TryInto::try_into).transpose()?,
            max_per_node: spec.max_per_node,
            on_disconnect: match spec.stop_after_cut_off_ms {
                None => DisconnectPolicy::KeepRunning,
                Some(length) => DisconnectPolicy::StopAfter(Millis(length)),
            },
            traffic: Traffic::from_wire(spec.routes, spec.concurrency, spec.hold, spec.slow_start_ms, spec.sticky)?,
            health: spec.health.unwrap_or_default().try_into()?,
            security: SecurityOptions::from_wire(spec.egress, spec.security.unwrap_or_default()),
            container: spec.container.unwrap_or_default().into(),
            mounts: spec.mounts.unwrap_or_default().into(),
            allow: spec.allow,
            egress_to: spec
                .egress_to
                .into_iter()
                .map(|proto::EgressRule { to, ports }| EgressRule { to, ports })
                .collect(),
            restarts: spec.restarts,
            labels: spec.labels,
            names: AppNames::from_wire(spec.project, spec.aliases, spec.all_ports),
            kind: AppKind::from_wire(spec.kind)?,
            release: ReleaseRules {
                recreates: spec.recreate,
                depends_on: spec.depends_on,
                before: spec.before_release.map(Into::into),
                canary: spec.canary.into_iter().map(Into::into).collect(),
                ignores_errors: spec.ignore_errors,
            },
            observability: super::Observability {
                logs: super::LogOptions::from_wire(spec.logs),
                prometheus: spec.prometheus.map(TryInto::try_into).transpose()?,
            },
            like_docker: spec.like_docker.map(|rules| Box::new(rules.into())),
        })
    }
}
