//! Releases a revision whose replicas crash, and disturbs the release with one event at one of its steps. The replicas of the revision
//! before it must keep serving, and every replacement and growth must use that revision.

use super::client_workload::{RequestTarget, spec_of};
use super::event::{ControllerIndex, ServerIndex, SimulationEvent};
use super::simulation::Simulation;
use bellows_agent_core as agent;
use bellows_core::input::Request;
use bellows_core::model::command::NodeState;
use bellows_types::app::AppSpec;
use bellows_types::time::Timestamp;

/// A step of the release, reached by the first replica of the new revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseStep {
    /// The request was acknowledged.
    Applied,
    Launching,
    Running,
    Ready,
    Crashed,
    /// The third crash, so that the leader and the agent wait between attempts.
    CrashLoop,
}

/// What happens at the step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseEvent {
    Nothing,
    ServerLost,
    NodeDrained,
    ScaledUp,
    ScaledDown,
    /// The file of the working revision is applied again.
    EarlierFileApplied,
    /// The node on which the new revision is tried is drained.
    TrialNodeDrained,
    LeaderLost,
    AgentRestarted,
}

/// When replicas of the new revision crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashTime {
    BeforeReady,
    AfterReady,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReleaseScenario {
    pub step: ReleaseStep,
    pub event: ReleaseEvent,
    pub crash: CrashTime,
}

impl ReleaseScenario {
    /// Returns all combinations that can occur.
    pub fn all() -> Vec<Self> {
        use ReleaseEvent::*;
        use ReleaseStep::*;
        let steps = [Applied, Launching, Running, Ready, Crashed, CrashLoop];
        let events = [
            Nothing,
            ServerLost,
            NodeDrained,
            ScaledUp,
            ScaledDown,
            EarlierFileApplied,
            TrialNodeDrained,
            LeaderLost,
            AgentRestarted,
        ];
        let crashes = [CrashTime::BeforeReady, CrashTime::AfterReady];
        let possible = |scenario: &Self| scenario.step != Ready || scenario.crash == CrashTime::AfterReady;
        let with_event = |step, event| crashes.map(|crash| Self { step, event, crash });
        let all = steps.iter().flat_map(|step| events.iter().flat_map(move |event| with_event(*step, *event)));
        all.filter(possible).collect()
    }
}

/// An app with one replica per node, whose first port decides readiness.
const SLOT: usize = 0;
const REPLICAS: u32 = 3;
const GOOD: u32 = 1;
const BAD: u32 = 2;

const CHECK_INTERVAL_MS: u64 = 50;
/// Long enough for the first revision to count as working.
const PROVEN_AFTER_MS: u64 = 30_000;
/// Within this time after the event the declared replicas must serve again.
const RECOVERY_MS: u64 = 90_000;

/// How far the scenario is.
#[derive(Debug)]
pub(crate) struct ReleaseProgress {
    scenario: ReleaseScenario,
    released: bool,
    disturbed_at: Option<u64>,
    crashes: u32,
    wanted: u32,
    /// Of the revision that crashes.
    bad: agent::SpecDigest,
}

impl ReleaseProgress {
    pub(crate) fn new(scenario: ReleaseScenario) -> Self {
        Self { scenario, released: false, disturbed_at: None, crashes: 0, wanted: REPLICAS, bad: digest(BAD) }
    }
}

fn spec(revision: u32) -> AppSpec {
    AppSpec { max_per_node: Some(1), ..spec_of(SLOT, revision, REPLICAS) }
}

fn digest(revision: u32) -> agent::SpecDigest {
    bellows_core::rules::spec_digest(&spec(revision))
}

impl Simulation {
    pub(crate) fn check_release(&mut self) {
        let Some(release) = &self.release else { return };
        let (released, disturbed_at, wanted) = (release.released, release.disturbed_at, release.wanted);
        self.schedule_in(CHECK_INTERVAL_MS, SimulationEvent::CheckRelease);
        if !released {
            return self.prepare_release();
        }
        let serving = self.serving_replicas().len();
        self.invariants.require(serving > 0, 22, || "no replica of the working revision serves".to_owned());
        if disturbed_at.is_some_and(|at| self.now > at + RECOVERY_MS) {
            self.invariants.require(serving as u32 == wanted, 23, || {
                format!("{serving} of {wanted} replicas serve {} s after the event", RECOVERY_MS / 1_000)
            });
            self.done = true;
        }
    }

    /// Applies the working revision, and later the one that crashes.
    fn prepare_release(&mut self) {
        let joined = self.servers.iter().all(|server| server.node.is_some());
        if !joined || !self.clients.open.is_empty() {
            return;
        }
        if self.clients.declared[SLOT].is_none() {
            return self.apply_revision(GOOD);
        }
        let ready = self.serving_replicas().len() as u32 == REPLICAS;
        if ready && self.now > PROVEN_AFTER_MS {
            self.apply_revision(BAD);
            if let Some(release) = &mut self.release {
                release.released = true;
            }
        }
    }

    fn apply_revision(&mut self, revision: u32) {
        self.request(RequestTarget::App(SLOT), Request::apply([spec(revision)]));
    }

    /// Returns the servers with replicas of the working revision that are ready and in rotation.
    fn serving_replicas(&self) -> Vec<ServerIndex> {
        let good = digest(GOOD);
        self.servers_with(|report| report.digest == good && report.ready && !report.parked)
    }

    /// Returns the server of each selected replica.
    fn servers_with(&self, selected: impl Fn(&agent::ReplicaReport) -> bool) -> Vec<ServerIndex> {
        let running = self.servers.iter().enumerate().filter(|(_, server)| server.on);
        let found = running.flat_map(|(index, server)| {
            let inventory = server.agent.iter().flat_map(|core| core.inventory(server.clock(self.now)));
            inventory.filter(&selected).map(move |_| index).collect::<Vec<_>>()
        });
        found.collect()
    }

    /// Checks that a leader names no replica of the crashing revision to the ingresses.
    pub(crate) fn check_release_routes(&mut self, number: ControllerIndex) {
        let (Some(release), Some(state)) = (&self.release, self.controllers[number].core.state()) else { return };
        let routed = state.replicas.iter().find(|one| one.digest == release.bad && one.route_status().is_some());
        if let Some(replica) = routed {
            self.invariants.violate(29, format!("controller {number} routes to {}", replica.id));
        }
    }

    /// Called when the clients learn that an app has changed.
    pub(crate) fn release_acknowledged(&mut self) {
        if self.release.as_ref().is_some_and(|release| release.released) {
            self.reach_release_step(ReleaseStep::Applied, digest(BAD));
        }
    }

    /// Called when a replica with this spec reaches a step. Causes the event of the scenario once.
    pub(crate) fn reach_release_step(&mut self, step: ReleaseStep, spec: agent::SpecDigest) {
        let now = self.now;
        let Some(release) = self.release.as_mut().filter(|release| spec == release.bad) else { return };
        release.crashes += u32::from(step == ReleaseStep::Crashed);
        let step = if release.crashes >= 3 && step == ReleaseStep::Crashed { ReleaseStep::CrashLoop } else { step };
        if step == release.scenario.step && release.disturbed_at.is_none() {
            release.disturbed_at = Some(now);
            self.event_log.note(now, "release is disturbed", step as u64, release.scenario.event as u64);
            self.schedule_in(1, SimulationEvent::DisturbRelease);
        }
    }

    /// Returns after how many milliseconds a replica with this spec crashes that has reached this step.
    pub(crate) fn release_crash(&self, step: ReleaseStep, spec: agent::SpecDigest) -> Option<u64> {
        let release = self.release.as_ref().filter(|release| spec == release.bad)?;
        match (release.scenario.crash, step) {
            (CrashTime::BeforeReady, ReleaseStep::Running) => Some(3),
            (CrashTime::AfterReady, ReleaseStep::Ready) => Some(1_500),
            _ => None,
        }
    }

    pub(crate) fn disturb_release(&mut self) {
        let Some(event) = self.release.as_ref().map(|release| release.scenario.event) else { return };
        let server = self.serving_replicas().first().copied().unwrap_or_default();
        match event {
            ReleaseEvent::Nothing => {}
            ReleaseEvent::ServerLost => self.crash_server(server),
            ReleaseEvent::NodeDrained => self.drain_for_release(server),
            ReleaseEvent::TrialNodeDrained => {
                let on_trial = self.servers_with(|report| report.digest == digest(BAD));
                self.drain_for_release(on_trial.first().copied().unwrap_or(server));
            }
            ReleaseEvent::ScaledUp => self.scale_release(REPLICAS + 2),
            ReleaseEvent::ScaledDown => self.scale_release(REPLICAS - 1),
            ReleaseEvent::EarlierFileApplied => self.apply_revision(GOOD),
            ReleaseEvent::LeaderLost => {
                if let Some(controller) = self.leader() {
                    self.crash_controller(controller);
                    self.schedule_in(3_000, SimulationEvent::ControllerStart { controller });
                }
            }
            ReleaseEvent::AgentRestarted => self.fail_agent_process(server, 300),
        }
    }

    fn drain_for_release(&mut self, server: ServerIndex) {
        let deadline = Timestamp(self.now + 10_000);
        self.set_node_state(server, NodeState::Draining { deadline });
    }

    fn scale_release(&mut self, replicas: u32) {
        if let Some(release) = &mut self.release {
            release.wanted = replicas;
        }
        let (tenant, name) = ("default".to_owned(), format!("app-{SLOT}"));
        self.request(RequestTarget::App(SLOT), Request::Scale { tenant, name, replicas, expected: None });
    }
}
