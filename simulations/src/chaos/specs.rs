//! The specs that a leader sends to agents, reduced to what their decisions need.

use bellows_agent_core as agent;
use bellows_core as core;
use bellows_types::app::{CheckAction, HealthCheck};
use bellows_types::{AppId, AppSpec, SpecDigest};

use super::event::ControllerIndex;
use super::network::StreamIndex;
use super::simulation::Simulation;

impl Simulation {
    /// Returns those of the specs that this session has not carried yet.
    pub(crate) fn new_specs(
        &mut self,
        index: ControllerIndex,
        stream: StreamIndex,
        needed: impl Iterator<Item = (AppId, SpecDigest)>,
    ) -> Vec<(SpecDigest, agent::RunSpec)> {
        let mut specs = Vec::new();
        for (app, digest) in needed {
            if self.streams[stream].specs_sent.contains(&digest) {
                continue;
            }
            if let Some(spec) = find_spec(self.controllers[index].core.model(), app, digest) {
                self.streams[stream].specs_sent.insert(digest);
                self.specs.entry(digest).or_insert_with(|| spec.clone());
                specs.push((digest, run_spec(spec)));
            }
        }
        specs
    }
}

pub(crate) fn find_spec(
    model: &core::model::Model,
    app: core::ids::AppId,
    digest: SpecDigest,
) -> Option<&bellows_types::app::AppSpec> {
    let known = model.apps.get(&app)?;
    let revisions = [Some(&known.current), known.previous.as_ref(), known.last_good.as_ref()];
    revisions.into_iter().flatten().find(|revision| revision.digest == digest).map(|revision| &*revision.spec)
}

pub(crate) fn run_spec(spec: &AppSpec) -> agent::RunSpec {
    agent::RunSpec {
        image: spec.template.main.image_digest.clone(),
        packed_files: spec.packed_files().map(str::to_owned).collect(),
        resources: spec.resources(),
        ready_port: spec.ports().first().map(|port| port.port),
        stop_grace: spec.stop_grace,
        on_disconnect: spec.template.on_disconnect,
        docker: spec.template.like_docker.as_ref().map(|rules| {
            let declared_ports = spec.ports().iter().map(|port| port.port).collect();
            Box::new(agent::docker::DockerRunSpec { restart: rules.restart, declared_ports, exposed_ports: Vec::new() })
        }),
        memory: Box::new(agent::input::MemoryTerms {
            tenant: spec.tenant.clone(),
            priority: spec.priority,
            limit: spec.template.main.limits.memory_limit,
        }),
        all_ports: spec.template.network.all_ports,
        once: spec.run_options().map(|_| agent::input::SingleRun::Program),
        has_volumes: spec.run_options().is_none() && !spec.volumes().is_empty(),
        health: agent::Health {
            readiness: spec.template.main.health.readiness.as_ref().map(check),
            ..agent::Health::default()
        },
    }
}

fn check(declared: &HealthCheck) -> agent::Check {
    agent::Check {
        what: "a simulated check".to_owned(),
        initial_delay: declared.initial_delay,
        period: declared.period,
        successes: declared.success_threshold,
        failures: declared.failure_threshold,
        start_period: None,
        kind: Some(match declared.action {
            CheckAction::Exec { .. } => agent::health::CheckKind::Exec,
            CheckAction::Http { .. } => agent::health::CheckKind::Http,
            CheckAction::Tcp { .. } => agent::health::CheckKind::Tcp,
        }),
    }
}
