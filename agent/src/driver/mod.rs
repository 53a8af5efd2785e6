//! The agent's main loop: it takes events, steps the core, writes the journal, and then performs the other effects. It has its own thread, because
//! syncing the journal blocks.

mod effects;
mod routing;
mod shutdown;
mod standby;
mod volumes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::{
    AgentCore, Effect, Fence, Input, Leadership, NodeUsage, Record, ReplicaId, Resources, RunSpec, SessionId,
    SpecDigest,
};
use bellows_proto::types::AppSpec;
use bellows_runtime::handle::MachineUsage;
use bellows_types::error_chain;
use bellows_types::report::{ReportPacker, ShutdownProgress};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};

pub(crate) use self::volumes::VolumeWatch;
use crate::clock::{Clock, SinceBoot};
use crate::data_plane::DataPlane;
use crate::event::{DriverEvent, LeaderGreeting, ReplicaStatus, SessionSender};
use crate::failure_signal::FailureSignal;
use crate::health::HealthChecker;
use crate::images::Images;
use crate::node::limits;
use crate::node::meter::NodeMeter;
use crate::replicas::containers::ContainerRuntime;
use crate::replicas::job_queue::{Job, JobQueue};
use crate::replicas::log_attempts::LogAttempts;
use crate::replicas::mounts::ReplicaMounts;
use crate::replicas::pending_freezes::PendingFreezes;
use crate::replicas::port_watcher::PortWatcher;
use crate::replicas::swap_outs::SwapOuts;
use crate::state_dir::StateDir;
use crate::state_dir::journal::{Journal, JournalError};
use crate::state_dir::spec_store::SpecStore;
use crate::wire::convert::{OrderBatch, run_spec};

/// Interval of measurements until a leader has set one.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);

/// Events that are handled in one step.
const MAX_BATCH: usize = 256;

/// What hello tells the leader about this node.
#[derive(Debug, Clone)]
pub(crate) struct NodeInfo {
    /// Boot id of the server.
    pub(crate) boot: String,
    pub(crate) capacity: Resources,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) metrics_address: Option<SocketAddr>,
}

pub(crate) struct Driver {
    pub(crate) core: AgentCore,
    pub(crate) journal: Journal,
    pub(crate) specs: SpecStore,
    pub(crate) clock: Clock,
    pub(crate) state_dir: Arc<StateDir>,
    pub(crate) info: NodeInfo,
    pub(crate) queue: Arc<JobQueue>,
    pub(crate) ports: Arc<PortWatcher>,
    pub(crate) attempts: Arc<LogAttempts>,
    pub(crate) app_logs: Arc<crate::app_logs::AppLogs>,
    pub(crate) images: Arc<Images>,
    pub(crate) mounts: Arc<ReplicaMounts>,
    pub(crate) volumes: VolumeWatch,
    /// Of the replicas that were stopped for a shutdown without a leader.
    pub(crate) volume_copies: BTreeMap<ReplicaId, tokio::task::JoinHandle<()>>,
    pub(crate) data_plane: DataPlane,
    pub(crate) health: Arc<HealthChecker>,
    pub(crate) containers: Arc<dyn ContainerRuntime>,
    pub(crate) freezes: PendingFreezes,
    pub(crate) swap_outs: SwapOuts,
    pub(crate) runtime: Handle,
    pub(crate) leadership: watch::Sender<Leadership>,
    /// True while requests are held and there is no session.
    pub(crate) holds_requests: watch::Sender<bool>,
    /// For tasks that send their result back.
    pub(crate) events: mpsc::Sender<DriverEvent>,
    pub(crate) failure: FailureSignal,
    pub(crate) meter: NodeMeter,
    pub(crate) connection: LeaderConnection,
    /// Set when a controller refused this node for good.
    pub(crate) refused: watch::Sender<Option<String>>,
    /// Replicas that were ordered to stop and still run. Updated only after a refusal.
    pub(crate) stopping: watch::Sender<usize>,
}

#[derive(Default)]
pub(crate) struct LeaderConnection {
    stream: Option<(SessionId, Fence, SessionSender)>,
    interval: Option<Duration>,
    /// The latest one of this session.
    shutdown: Option<ShutdownProgress>,
    /// Knows what this session has sent.
    packer: ReportPacker,
    /// `None` while a measurement is under way.
    next_measurement: Option<tokio::time::Instant>,
}

impl Driver {
    /// Runs until the agent shuts down, or until the journal fails: an agent that cannot persist its decisions must not continue.
    pub(crate) async fn run(
        mut self,
        mut receiver: mpsc::Receiver<DriverEvent>,
        first: Input,
        on_listening: oneshot::Sender<()>,
    ) -> Result<(), JournalError> {
        let alive = standby::alive_attempts(&first);
        // The first orders may arrive before the first measurement.
        let headroom = limits::headroom_with_disk(self.state_dir.path(), 0);
        let inputs: Vec<Input> = [first].into_iter().chain(headroom.map(Input::Headroom)).collect();
        let effects = self.core.steps(self.clock.now(), inputs);
        self.thaw_adopted(alive);
        self.apply(effects)?;
        self.restore_egress();
        self.core.running_attempts().for_each(|(replica, attempt)| self.container_started(replica, attempt));
        self.data_plane.activate();
        if on_listening.send(()).is_err() {
            tracing::debug!("nobody waits for the agent's start any more");
        }
        self.journal.compact(&self.core.records(), &self.specs)?;
        self.schedule_measurement();
        let mut events = Vec::new();
        loop {
            let wake = self.wake_at();
            tokio::select! {
                count = receiver.recv_many(&mut events, MAX_BATCH) => if count == 0 { return Ok(()) },
                Ok(()) = self.volumes.reports.changed() => self.volumes.is_unsent = true,
                () = tokio::time::sleep_until(wake) => {}
            }
            if !self.handle(std::mem::take(&mut events))? {
                return Ok(());
            }
        }
    }

    /// Returns the session with the current leader.
    fn live_session(&self) -> Option<(SessionId, Fence)> {
        self.connection.stream.as_ref().map(|(session, fence, _)| (*session, *fence))
    }

    fn wake_at(&self) -> tokio::time::Instant {
        let now = tokio::time::Instant::now();
        let core = self.core.wake_at().map(|at| now + self.clock.until(at));
        let latest = now + Duration::from_secs(60);
        [core, self.connection.next_measurement].into_iter().flatten().min().unwrap_or(latest)
    }

    /// Handles all events in one step. Returns false when the agent shuts down.
    fn handle(&mut self, events: Vec<DriverEvent>) -> Result<bool, JournalError> {
        let mut inputs = vec![Input::Tick];
        let (mut open, mut refused) = (true, None);
        let mut commands = Vec::new();
        for event in events {
            match event {
                DriverEvent::Core(Input::Sampled { samples }) => self.add_samples(samples, &mut inputs),
                DriverEvent::Core(input) => {
                    self.drop_closed_stream(&input);
                    self.track_container(&input);
                    let is_launch = matches!(input, Input::Launched { .. });
                    inputs.push(input);
                    if is_launch {
                        inputs.extend(self.volume_freezes());
                    }
                }
                DriverEvent::Greeting(greeting) => inputs.push(self.greeted(greeting)),
                DriverEvent::Orders(batch) => inputs.push(self.take_orders(batch)),
                DriverEvent::Entrances(push) => self.update_entrances(push),
                DriverEvent::Routes(push) => self.update_routes(push),
                DriverEvent::Allowances(push) => inputs.push(self.take_allowances(push)),
                DriverEvent::Measured { samples, node, headroom } => {
                    inputs.extend(headroom.map(Input::Headroom));
                    self.add_samples(samples, &mut inputs);
                    inputs.push(self.heartbeat(node));
                }
                // The caller may have disconnected.
                DriverEvent::FindReplica { replica, reply } => drop(reply.send(self.find_replica(replica))),
                DriverEvent::FindFiles { app, reply } => {
                    drop(reply.send(self.core.holder_of_files(app).and_then(|id| Some((id, self.spec_of(id)?)))));
                }
                DriverEvent::BeginCommand { replica, attempt, reply } => {
                    inputs.push(Input::CommandStarted { replica, attempt });
                    commands.push((reply, self.command_guard(replica, attempt)));
                }
                DriverEvent::Freeze { replica, frozen, force, reply } => {
                    inputs.push(self.freezes.add(replica, frozen, force, reply));
                }
                DriverEvent::VolumeFrozen { key, frozen } => inputs.extend(self.set_volume_frozen(key, frozen)),
                DriverEvent::ReleaseUnusedImages(reply) => drop(reply.send(self.core.release_unused_images())),
                DriverEvent::KeepImages(digests) => self.images.keep(&digests),
                DriverEvent::Draining { is_draining, shutdown } => self.take_drain_state(is_draining, shutdown),
                DriverEvent::LinkAddressChanged => self.announce_link_address(),
                DriverEvent::InventoryRequested => self.connection.packer.request_inventory(),
                DriverEvent::Close => open = false,
                DriverEvent::Refused(cause) => refused = Some(cause),
            }
        }
        self.step(inputs)?;
        commands.into_iter().for_each(|(reply, guard)| drop(reply.send(guard)));
        self.report_volumes();
        let holds_requests = self.core.session().is_none() && self.core.holds_any_request();
        self.holds_requests.send_if_modified(|known| std::mem::replace(known, holds_requests) != holds_requests);
        if refused.is_some() {
            self.stopping.send_replace(self.core.stopping_count());
            self.refused.send_replace(refused);
        }
        self.measure_if_due();
        Ok(open)
    }

    fn find_replica(&self, replica: ReplicaId) -> Option<ReplicaStatus> {
        let (attempt, lifecycle) = self.core.current_attempt(replica)?;
        let spec = self.spec_of(replica);
        Some(ReplicaStatus { attempt, lifecycle, is_suspended: self.core.is_suspended(replica), spec })
    }

    fn greeted(&mut self, greeting: LeaderGreeting) -> Input {
        let LeaderGreeting { leadership, session, heartbeat, sender } = greeting;
        self.connection.packer = ReportPacker::default();
        self.connection.shutdown = None;
        self.connection.stream = Some((session, leadership.fence, sender));
        self.connection.interval = (!heartbeat.is_zero()).then_some(heartbeat);
        Input::Greeting { leadership, session }
    }

    fn drop_closed_stream(&mut self, input: &Input) {
        if let Input::Disconnected { session } = input {
            self.connection.stream.take_if(|(live, _, _)| live == session);
        }
    }

    fn take_orders(&mut self, batch: OrderBatch) -> Input {
        let OrderBatch { fence, session, specs, orders } = batch;
        Input::Orders { fence, session, specs: self.store_specs(specs), orders }
    }

    /// Stores whole specs and returns the parts that the core needs.
    fn store_specs(&mut self, specs: Vec<(SpecDigest, AppSpec)>) -> Vec<(SpecDigest, RunSpec)> {
        let store = |(digest, spec)| {
            let run = run_spec(&spec);
            self.specs.insert(digest, spec);
            (digest, run)
        };
        specs.into_iter().map(store).collect()
    }

    /// Returns a heartbeat with the node's usage. The core also needs it without a leader.
    fn heartbeat(&mut self, node: Option<MachineUsage>) -> Input {
        self.schedule_measurement();
        let now = self.clock.now();
        let load = match node {
            Some(node) => self.meter.read(now, node),
            None => self.meter.last_reading(now),
        };
        if self.core.session().is_some()
            && let Err(error) = self.state_dir.record_contact(&self.info.boot, SinceBoot::now())
        {
            tracing::error!(error = error_chain(&error), "cannot record the contact with the leader");
        }
        self.record_shutdown_progress();
        Input::Heartbeat { load: NodeUsage { shutdown_in: self.time_to_shutdown(), ..load } }
    }

    /// Adds up to a tenth of jitter, so that agents that started together do not report together.
    fn schedule_measurement(&mut self) {
        let interval = self.connection.interval.unwrap_or(DEFAULT_INTERVAL);
        let jittered = interval.mul_f64(rand::random_range(0.9..=1.1));
        self.connection.next_measurement = Some(tokio::time::Instant::now() + jittered);
    }

    fn measure_if_due(&mut self) {
        if self.connection.next_measurement.is_some_and(|at| at <= tokio::time::Instant::now()) {
            self.connection.next_measurement = None;
            self.queue.push(Job::Measure(self.core.running_attempts().collect()));
        }
    }

    fn step(&mut self, inputs: Vec<Input>) -> Result<(), JournalError> {
        let effects = self.core.steps(self.clock.now(), inputs);
        self.apply(effects)
    }

    fn apply(&mut self, effects: Vec<Effect>) -> Result<(), JournalError> {
        let effects = self.wake_first(effects);
        let (records, effects): (Vec<Effect>, Vec<Effect>) =
            effects.into_iter().partition(|effect| matches!(effect, Effect::Persist(_)));
        let record = |effect| if let Effect::Persist(record) = effect { Some(record) } else { None };
        let records: Vec<Record> = records.into_iter().filter_map(record).collect();
        // A replica's stored layer is free before the leader learns of its end and orders a successor.
        for record in &records {
            if let Record::Ended { replica, .. } = record {
                self.mounts.volumes.release_layer(*replica);
                if self.mounts.volumes.outdated_layer(*replica).is_some() {
                    self.queue.push_urgent(Job::StoreFiles(*replica));
                }
            }
        }
        self.persist(records)?;
        // No request may reach a parked replica once it is reported as such, frozen or stopped.
        let (endpoints, effects): (Vec<Effect>, Vec<Effect>) =
            effects.into_iter().partition(|effect| matches!(effect, Effect::PublishEndpoint(_)));
        endpoints.into_iter().for_each(|effect| self.perform(effect));
        self.data_plane.confirm();
        effects.into_iter().for_each(|effect| self.perform(effect));
        if self.refused.borrow().is_some() {
            self.stopping.send_replace(self.core.stopping_count());
        }
        Ok(())
    }

    fn persist(&mut self, records: Vec<Record>) -> Result<(), JournalError> {
        if records.is_empty() {
            return Ok(());
        }
        self.journal.append(&records, &self.specs)?;
        for record in &records {
            if let Record::Ended { replica, .. } | Record::Forgotten { replica } = record {
                self.attempts.replica_ended(*replica);
            }
        }
        if self.journal.needs_compaction() {
            self.journal.compact(&self.core.records(), &self.specs)?;
        }
        Ok(())
    }
}
