use std::mem::take;

use bellows_proto::types as proto;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::{
    AppKind, AppSpec, ContainerTemplate, DisconnectPolicy, EgressRule, JobSpec, ReleaseRules, ReplicaLimits,
    ReplicaNetwork, ReplicaTemplate, Traffic,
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
        let ReplicaTemplate { main, network, .. } = &spec.template;
        spec.retired.added_to(Self {
            name: spec.name.clone(),
            tenant: spec.tenant.clone(),
            image: main.image.clone(),
            image_digest: main.image_digest.clone(),
            image_manifests: main.image_manifests.to_wire(),
            command: main.command.clone(),
            args: main.args.clone(),
            env: main.env.clone(),
            resources: Some(main.resources.into()),
            scale: Some((&spec.scale).into()),
            ports: network.ports.iter().map(Into::into).collect(),
            stop_grace_ms: spec.stop_grace.0,
            drain_deadline_ms: spec.drain_deadline.0,
            min_ready_ms: spec.min_ready.map(|length| length.0),
            rollback_after_ms: spec.rollback_after.map(|length| length.0),
            constraints: spec.constraints.iter().map(Into::into).collect(),
            spread: spec.spread.as_ref().map(Into::into),
            priority: spec.priority,
            disruption_budget: spec.disruption_budget.map(Into::into),
            max_per_node: spec.max_per_node,
            stop_after_cut_off_ms: match spec.template.on_disconnect {
                DisconnectPolicy::KeepRunning => None,
                DisconnectPolicy::StopAfter(length) => Some(length.0),
            },
            routes: spec.traffic.routes.iter().map(Into::into).collect(),
            concurrency: spec.traffic.concurrency_to_wire(),
            hold: spec.traffic.hold.to_wire(),
            slow_start_ms: spec.traffic.slow_start.0,
            sticky: spec.traffic.sticky.as_ref().map(Into::into),
            health: main.health.to_wire(),
            egress: network.egress,
            security: main.security.to_wire(),
            container: main.options.to_wire(),
            mounts: spec.mounts_to_wire(),
            disposable: spec.disposable.clone(),
            allow: spec.allow.clone(),
            egress_to: network
                .egress_to
                .iter()
                .cloned()
                .map(|EgressRule { to, ports }| proto::EgressRule { to, ports })
                .collect(),
            restarts: spec.template.restarts,
            labels: spec.labels.clone(),
            project: spec.template.project.clone().unwrap_or_default(),
            aliases: spec.aliases.clone(),
            all_ports: network.all_ports,
            kind: spec.template.kind.to_wire(&spec.job_rules),
            recreate: spec.release.recreates,
            depends_on: spec.release.depends_on.clone(),
            before_release: spec.template.before_release.clone().map(Into::into),
            canary: spec.release.canary.iter().map(Into::into).collect(),
            ignore_errors: spec.release.ignores_errors,
            logs: spec.observability.logs.to_wire(),
            prometheus: spec.observability.prometheus.clone().map(Into::into),
            like_docker: spec.template.like_docker.as_ref().map(|rules| rules.to_wire(&spec.release.only_started)),
            measure_memory: spec.measures_memory,
            ..main.limits.to_wire()
        })
    }
}

impl TryFrom<proto::AppSpec> for AppSpec {
    type Error = InvalidField;

    fn try_from(mut spec: proto::AppSpec) -> Result<Self, InvalidField> {
        let (volume_sizes, signalled_secrets) = super::mounts::changing_values(&spec);
        Ok(Self {
            retired: super::RetiredFields::of(&spec),
            job_rules: JobSpec::of(&spec)?,
            release: ReleaseRules::of(&spec),
            template: take_template(&mut spec)?,
            name: spec.name,
            tenant: spec.tenant,
            volume_sizes,
            signalled_secrets,
            disposable: spec.disposable,
            measures_memory: spec.measure_memory,
            scale: required("scale", spec.scale)?.try_into()?,
            stop_grace: Millis(spec.stop_grace_ms),
            drain_deadline: Millis(spec.drain_deadline_ms),
            min_ready: spec.min_ready_ms.map(Millis),
            rollback_after: spec.rollback_after_ms.map(Millis),
            constraints: convert_all("constraints", spec.constraints)?,
            spread: spec.spread.map(TryInto::try_into).transpose()?,
            priority: spec.priority,
            disruption_budget: spec.disruption_budget.map(TryInto::try_into).transpose()?,
            max_per_node: spec.max_per_node,
            traffic: Traffic::from_wire(spec.routes, spec.concurrency, spec.hold, spec.slow_start_ms, spec.sticky)?,
            allow: spec.allow,
            aliases: spec.aliases,
            labels: spec.labels,
            observability: super::Observability {
                logs: super::LogOptions::from_wire(spec.logs),
                prometheus: spec.prometheus.map(TryInto::try_into).transpose()?,
            },
        })
    }
}

/// Moves the fields of the template out of the message, which is flat.
fn take_template(spec: &mut proto::AppSpec) -> Result<ReplicaTemplate, InvalidField> {
    let main = ContainerTemplate {
        image: take(&mut spec.image),
        image_digest: take(&mut spec.image_digest),
        image_manifests: ImageManifests::from_wire("image_manifests", take(&mut spec.image_manifests))?,
        command: take(&mut spec.command),
        args: take(&mut spec.args),
        env: take(&mut spec.env),
        resources: spec.resources.into(),
        limits: ReplicaLimits::from_wire(spec),
        health: spec.health.take().unwrap_or_default().try_into()?,
        security: spec.security.take().unwrap_or_default().into(),
        options: spec.container.take().unwrap_or_default().into(),
        mounts: spec.mounts.take().unwrap_or_default().into(),
    };
    let network = ReplicaNetwork {
        ports: convert_all("ports", take(&mut spec.ports))?,
        all_ports: spec.all_ports,
        egress: spec.egress,
        egress_to: spec.egress_to.drain(..).map(|proto::EgressRule { to, ports }| EgressRule { to, ports }).collect(),
    };
    let stop_after = |length| DisconnectPolicy::StopAfter(Millis(length));
    Ok(ReplicaTemplate {
        main,
        network,
        kind: AppKind::from_wire(spec.kind.take()),
        project: Some(take(&mut spec.project)).filter(|name| !name.is_empty()),
        before_release: spec.before_release.take().map(Into::into),
        like_docker: spec.like_docker.take().map(|rules| Box::new(rules.into())),
        on_disconnect: spec.stop_after_cut_off_ms.map_or(DisconnectPolicy::KeepRunning, stop_after),
        restarts: spec.restarts,
    })
}

#[cfg(test)]
mod tests {
    use proto::app_spec::{Kind, Scale};

    use super::*;

    /// Returns whether a change of a job with a volume and two secrets starts a rollout.
    fn starts_rollout(change: fn(&mut proto::AppSpec)) -> bool {
        let secret = |name: &str, signal: &str| proto::SecretMount {
            name: name.into(),
            signal: signal.into(),
            ..Default::default()
        };
        let secrets = vec![secret("plain", ""), secret("signalled", "HUP")];
        let before = proto::AppSpec {
            scale: Some(Scale::Replicas(0)),
            resources: Some(Default::default()),
            kind: Some(Kind::Job(Default::default())),
            like_docker: Some(Default::default()),
            mounts: Some(proto::Mounts { secrets, volumes: vec![Default::default()], ..Default::default() }),
            ..Default::default()
        };
        let mut after = before.clone();
        change(&mut after);
        let [first, second] = [before, after.clone()].map(|spec| AppSpec::try_from(spec).expect("it is complete"));
        assert_eq!(proto::AppSpec::from(&second), after, "a field is lost");
        assert_ne!(first, second);
        !first.runs_same(&second)
    }

    /// All members must agree on these, whichever version they run.
    #[test]
    fn values_within_one_message_are_divided_between_the_template_and_the_rest() {
        assert!(starts_rollout(|spec| spec.mounts.get_or_insert_default().secrets[0].version = 2));
        assert!(starts_rollout(|spec| spec.mounts.get_or_insert_default().volumes[0].shared = true));
        assert!(starts_rollout(|spec| spec.like_docker.get_or_insert_default().restart_always = true));
        assert!(starts_rollout(|spec| spec.resources.get_or_insert_default().memory_bytes = 1));
        assert!(starts_rollout(|spec| spec.kind = None));

        assert!(!starts_rollout(|spec| spec.mounts.get_or_insert_default().secrets[1].version = 2));
        assert!(!starts_rollout(|spec| spec.mounts.get_or_insert_default().volumes[0].size_bytes = 2));
        assert!(!starts_rollout(|spec| spec.like_docker.get_or_insert_default().only_started.push("db".into())));
        assert!(!starts_rollout(|spec| spec.measure_memory = true));
        assert!(!starts_rollout(|spec| spec.cpu_is_declared = true));
        assert!(!starts_rollout(|spec| spec.concurrency.get_or_insert_default().target = Some(7)));
        assert!(!starts_rollout(|spec| {
            let limits = Some(proto::RunLimits { retries: 1, deadline_ms: None });
            spec.kind = Some(Kind::Job(proto::Job { limits, schedule: None }));
        }));
    }
}
