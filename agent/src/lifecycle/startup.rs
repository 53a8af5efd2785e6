//! Builds an agent from its parts: adopts what runs, and starts threads and tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use crate::metric_sources::SourceDialer;
use bellows_agent_core::input::{FoundAttempt, FoundState};
use bellows_agent_core::{
    AgentCore, AgentCoreConfig, Input, Leadership, Record, ReplicaId, Resources, SpecDigest, units,
};
use bellows_ingress::LinkChecker;
use bellows_registry::blocking;
use bellows_runtime::handle::AdoptedContainer;
use bellows_types::error_chain;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::transport::Channel;

use super::agent::{Agent, StartError};
use super::stored_state::{StoredState, live_replicas};
use crate::app_logs::{AppLogs, Collector, LoggedAttempt};
use crate::calls::CallServer;
use crate::clock::Clock;
use crate::config::{AgentConfig, Links};
use crate::data_plane::{DataPlane, SupervisorParts, Survivors, link_address};
use crate::driver::{Driver, LeaderConnection, NodeInfo, VolumeWatch};
use crate::event::DriverEvent;
use crate::failure_signal::FailureSignal;
use crate::health::HealthChecker;
use crate::identity::renewal::CertificateRenewal;
use crate::identity::{CERTIFICATE_FILE, NodeIdentity};
use crate::images::Images;
use crate::leader::assignment_proofs::ProofFile;
use crate::leader::controllers::ControllerList;
use crate::leader::revocations::RevocationFile;
use crate::leader::route_certificates::CertificateFollower;
use crate::leader::secrets::SecretCache;
use crate::leader::session::SessionClient;
use crate::leader::statistics::StatisticsSource;
use crate::node::link_checks;
use crate::node::meter::NodeMeter;
use crate::node::resolver;
use crate::replicas::containers::{ContainerRuntime, parse_container_id};
use crate::replicas::exit_watcher::ExitWatcher;
use crate::replicas::job_queue::JobQueue;
use crate::replicas::log_attempts::{LogAttempt, LogAttempts};
use crate::replicas::mounts::ReplicaMounts;
use crate::replicas::pending_freezes::PendingFreezes;
use crate::replicas::port_watcher;
use crate::replicas::port_watcher::PortWatcher;
use crate::replicas::swap_outs::SwapOuts;
use crate::state_dir::StateDir;
use crate::volumes::VolumeStore;
use crate::worker::{self, Worker, core_exit};

/// Events that wait for the driver. A burst of a thousand launches makes a few thousand.
const MAX_QUEUED_EVENTS: usize = 65_536;

/// What was found for the ingress before this start.
struct IngressStart {
    survivors: Survivors,
    link_candidates: Vec<SocketAddr>,
}

/// What the threads and tasks of an agent share.
pub(crate) struct Components {
    config: AgentConfig,
    state_dir: Arc<StateDir>,
    identity: NodeIdentity,
    containers: Arc<dyn ContainerRuntime>,
    queue: Arc<JobQueue>,
    ports: Arc<PortWatcher>,
    attempts: Arc<LogAttempts>,
    app_logs: Arc<AppLogs>,
    closing: watch::Sender<bool>,
    exits: Arc<ExitWatcher>,
    clock: Clock,
    controllers: Arc<ControllerList>,
}

impl Components {
    pub(crate) fn new(
        config: AgentConfig,
        state_dir: Arc<StateDir>,
        identity: NodeIdentity,
        containers: Arc<dyn ContainerRuntime>,
    ) -> Result<Self, StartError> {
        let queue = Arc::new(JobQueue::default());
        let exits = ExitWatcher::new(queue.clone()).map_err(|errno| StartError::Thread(errno.into()))?;
        let file = state_dir.path().join("controllers");
        Ok(Self {
            controllers: Arc::new(ControllerList::new(config.controllers.clone(), file, identity.clone())),
            config,
            state_dir,
            identity,
            containers,
            queue,
            ports: Arc::default(),
            attempts: Arc::default(),
            app_logs: Arc::new(AppLogs::new().map_err(StartError::Thread)?),
            closing: watch::channel(false).0,
            exits: Arc::new(exits),
            clock: Clock::start(),
        })
    }

    pub(crate) async fn start(self, survivors: Survivors) -> Result<Agent, StartError> {
        let (config, dir, containers) = (self.config.clone(), self.state_dir.clone(), self.containers.clone());
        let read = move || StoredState::read(&config, &dir, &*containers);
        let stored = blocking(read).await?;
        let controllers = self.controllers.in_order();
        let is_auto = matches!(self.config.links, Links::Auto { .. });
        let find = move || if is_auto { link_address::candidates(&controllers) } else { Vec::new() };
        let link_candidates = blocking(find).await;
        let (on_listening, listening) = oneshot::channel();
        let agent = self.start_with(stored, IngressStart { survivors, link_candidates }, on_listening)?;
        if listening.await.is_err() {
            tracing::debug!("the driver has ended before it opened the ports, and reports the cause itself");
        }
        Ok(agent)
    }

    fn start_with(
        self,
        stored: StoredState,
        ingress: IngressStart,
        on_listening: oneshot::Sender<()>,
    ) -> Result<Agent, StartError> {
        let StoredState { journal, specs, records, adopted, logged, held, image_store, volumes, capacity, boot } =
            stored;
        let leadership = watch::Sender::new(highest_leadership(&records));
        let found = self.adopt_all(adopted, &live_replicas(&records), &ingress.survivors.unready());
        let first = Input::Adopted { records, found, held, last_contact: self.last_contact(&boot), boot: boot.clone() };
        let (events, receiver) = mpsc::channel(MAX_QUEUED_EVENTS);
        let (channel, controller) = watch::channel(None);
        let (refused, refused_changes) = watch::channel(None);
        let (stopping, stopping_changes) = watch::channel(0);
        let (failure, failed_changes) = FailureSignal::new();
        let images = start_images(Images::new(image_store, controller.clone(), events.clone()), &failure);
        let mounts = self.start_mounts(images.clone(), volumes, controller.clone());
        let data_plane = self.start_data_plane(ingress, &controller, &events, &failure)?;
        let statistics = self.start_statistics(data_plane.clone(), controller)?;
        let driver = Driver {
            core: AgentCore::new(AgentCoreConfig { capacity: Some(capacity), ..AgentCoreConfig::default() }),
            journal,
            specs,
            clock: self.clock,
            state_dir: self.state_dir.clone(),
            info: self.node_info(&boot, capacity),
            queue: self.queue.clone(),
            ports: self.ports.clone(),
            attempts: self.attempts.clone(),
            app_logs: self.app_logs.clone(),
            images,
            mounts: mounts.clone(),
            volumes: VolumeWatch::new(mounts.volumes.reports()),
            volume_copies: Default::default(),
            data_plane: data_plane.clone(),
            containers: self.containers.clone(),
            freezes: PendingFreezes::default(),
            swap_outs: SwapOuts::new(self.containers.clone()),
            health: Arc::new(self.health_checker(&mounts)),
            runtime: Handle::current(),
            leadership,
            holds_requests: watch::Sender::new(false),
            events: events.clone(),
            failure: failure.clone(),
            meter: NodeMeter::new(self.config.ignore_machine_load),
            connection: LeaderConnection::default(),
            refused,
            stopping,
        };
        let mut threads = self.start_threads(&mounts, &events, &failure, capacity, logged)?;
        let sessions = self.sessions(boot, &driver, self.call_server(mounts, &events), statistics, channel);
        threads.push(start_driver(driver, receiver, first, on_listening, &failure).map_err(StartError::Thread)?);
        Ok(Agent {
            name: self.config.name,
            node: self.identity.node,
            state_dir: self.state_dir,
            containers: self.containers,
            data_plane,
            queue: self.queue,
            ports: self.ports,
            exits: self.exits,
            app_logs: self.app_logs,
            events,
            closing: self.closing,
            refused: refused_changes,
            stopping: stopping_changes,
            failed: failed_changes,
            sessions: tokio::spawn(failure.watch_task("the session with the controller", sessions)),
            threads,
        })
    }

    /// Returns the present time if no leader was in contact during this boot.
    fn last_contact(&self, boot: &str) -> units::Timestamp {
        self.state_dir.last_contact(boot).map_or(self.clock.now(), |time| self.clock.at(time))
    }

    fn start_mounts(
        &self,
        images: Arc<Images>,
        volumes: Arc<VolumeStore>,
        leader: watch::Receiver<Option<Channel>>,
    ) -> Arc<ReplicaMounts> {
        self.spawn_until_closing(volumes.clone().measure_periodically());
        self.spawn_until_closing(volumes.clone().watch_layers());
        self.spawn_until_closing(volumes.clone().limit_layers_periodically(self.state_dir.runtime()));
        let mounts = Arc::new(ReplicaMounts {
            secrets: SecretCache::new(leader),
            volumes,
            images,
            containers: self.containers.clone(),
            running: Mutex::default(),
            layer_copy: Mutex::default(),
        });
        self.spawn_until_closing(mounts.clone().update_secrets());
        mounts
    }

    /// Returns a checker that has the current certificate.
    fn start_renewal(&self, data_plane: DataPlane) -> Result<LinkChecker, StartError> {
        let checker = LinkChecker::new(&self.identity.link_identity())?;
        let renewal = CertificateRenewal {
            identity: self.identity.clone(),
            file: self.state_dir.identity()?.join(CERTIFICATE_FILE),
            controllers: self.controllers.clone(),
            checker: checker.clone(),
            data_plane,
        };
        self.spawn_until_closing(renewal.run());
        Ok(checker)
    }

    fn start_statistics(
        &self,
        data_plane: DataPlane,
        leader: watch::Receiver<Option<Channel>>,
    ) -> Result<Arc<StatisticsSource>, StartError> {
        let checker = self.start_renewal(data_plane.clone())?;
        let (link_peers, peers) = watch::channel(Vec::new());
        let (failures, link_failures) = watch::channel(Vec::new());
        if self.config.ingress.is_some() {
            self.spawn_until_closing(link_checks::run(checker, peers, failures));
        }
        let source = Arc::new(StatisticsSource {
            link_peers,
            link_failures,
            data_plane,
            containers: self.containers.clone(),
            leader,
            state: self.state_dir.path().to_owned(),
            identity: self.identity.clone(),
            metrics_address: self.config.metrics,
        });
        if let Some(address) = self.config.metrics {
            let listener = std::net::TcpListener::bind(address)
                .and_then(|listener| listener.set_nonblocking(true).and_then(|()| listener.try_into()));
            self.spawn_until_closing(
                source.clone().serve(listener.map_err(|error| StartError::Metrics(address, error))?),
            );
        }
        Ok(source)
    }

    fn spawn_until_closing(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut closing = self.closing.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                () = task => {}
                _ = closing.wait_for(|closing| *closing) => {}
            }
        });
    }

    fn node_info(&self, boot: &str, capacity: Resources) -> NodeInfo {
        NodeInfo {
            boot: boot.to_owned(),
            capacity,
            labels: self.config.labels.clone(),
            metrics_address: self.config.metrics,
        }
    }

    fn health_checker(&self, mounts: &Arc<ReplicaMounts>) -> HealthChecker {
        let (node, containers) = (self.config.name.clone(), self.containers.clone());
        HealthChecker { node, containers, images: mounts.images.clone(), mounts: mounts.clone() }
    }

    fn start_threads(
        &self,
        mounts: &Arc<ReplicaMounts>,
        events: &mpsc::Sender<DriverEvent>,
        failure: &FailureSignal,
        capacity: Resources,
        adopted: Vec<LoggedAttempt>,
    ) -> Result<Vec<JoinHandle<()>>, StartError> {
        let worker = Worker {
            node: self.config.name.clone(),
            state: self.state_dir.path().to_owned(),
            cpu_milli: capacity.cpu.0,
            containers: self.containers.clone(),
            images: mounts.images.clone(),
            mounts: mounts.clone(),
            queue: self.queue.clone(),
            exits: self.exits.clone(),
            attempts: self.attempts.clone(),
            app_logs: self.app_logs.clone(),
            events: events.clone(),
            kept_logs: Mutex::default(),
        };
        let mut threads = worker::start(worker, failure).map_err(StartError::Thread)?;
        let collector = Collector::new(self.app_logs.clone(), self.state_dir.logs(), self.config.name.clone());
        threads.push(failure.spawn_thread("app-logs", move || collector.run(adopted)).map_err(StartError::Thread)?);
        threads.push(self.exits.clone().start(failure).map_err(StartError::Thread)?);
        let ports = port_watcher::start(self.ports.clone(), self.containers.clone(), events.clone(), failure);
        threads.push(ports.map_err(StartError::Thread)?);
        Ok(threads)
    }

    fn start_data_plane(
        &self,
        start: IngressStart,
        leader: &watch::Receiver<Option<Channel>>,
        events: &mpsc::Sender<DriverEvent>,
        failure: &FailureSignal,
    ) -> Result<DataPlane, StartError> {
        let Some(config) = self.config.ingress.clone() else { return Ok(DataPlane::default()) };
        let mut certificates = CertificateFollower::read(self.state_dir.certificates());
        start.survivors.route_certificates().into_iter().for_each(|served| certificates.inherit(served));
        let data_plane = DataPlane::start(SupervisorParts {
            config,
            links: self.config.links,
            link_candidates: start.link_candidates,
            identity: self.identity.link_identity(),
            node: self.identity.node,
            user: bellows_runtime::unused_id(self.config.uid_base),
            routes_file: self.state_dir.routes(),
            route_certificates: certificates.certificates(),
            survivors: start.survivors,
            containers: self.containers.clone(),
            clock: self.clock,
            app_logs: self.app_logs.clone(),
            events: events.clone(),
            failure: failure.clone(),
        })?;
        self.spawn_until_closing(resolver::follow(data_plane.clone(), self.config.name_servers.clone()));
        self.spawn_until_closing(certificates.follow(leader.clone(), data_plane.clone()));
        if matches!(self.config.links, Links::Auto { .. }) {
            let controllers = self.controllers.clone();
            self.spawn_until_closing(link_address::follow(
                controllers,
                leader.clone(),
                data_plane.clone(),
                events.clone(),
            ));
        }
        Ok(data_plane)
    }

    fn call_server(&self, mounts: Arc<ReplicaMounts>, events: &mpsc::Sender<DriverEvent>) -> CallServer {
        CallServer {
            node: self.config.name.clone(),
            containers: self.containers.clone(),
            attempts: self.attempts.clone(),
            app_logs: self.app_logs.clone(),
            images: mounts.images.clone(),
            mounts,
            events: events.clone(),
        }
    }

    fn sessions(
        &self,
        boot: String,
        driver: &Driver,
        calls: CallServer,
        statistics: Arc<StatisticsSource>,
        channel: watch::Sender<Option<Channel>>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let sessions = SessionClient {
            proofs: ProofFile::read(self.state_dir.path().join("assignments")).into(),
            revocations: RevocationFile::read(self.state_dir.path().join("revocations")).into(),
            controllers: self.controllers.clone(),
            identity: self.identity.clone(),
            name: self.identity.name.clone().unwrap_or_else(|| self.config.name.clone()),
            boot,
            instance: hex::encode(rand::random::<[u8; 16]>()),
            leadership: driver.leadership.subscribe(),
            holds_requests: driver.holds_requests.subscribe(),
            events: calls.events.clone(),
            channel,
            calls: Arc::new(calls),
            sources: SourceDialer::new(statistics.data_plane.clone()),
            statistics,
        };
        sessions.run(self.closing.subscribe())
    }

    /// Converts the containers that the runtime still knows for the core, and watches for their exits.
    fn adopt_all(
        &self,
        adopted: Vec<AdoptedContainer>,
        live: &BTreeMap<ReplicaId, SpecDigest>,
        unready: &BTreeSet<(ReplicaId, u32)>,
    ) -> Vec<FoundAttempt> {
        adopted.into_iter().filter_map(|container| self.adopt(container, live, unready)).collect()
    }

    fn adopt(
        &self,
        adopted: AdoptedContainer,
        live: &BTreeMap<ReplicaId, SpecDigest>,
        unready: &BTreeSet<(ReplicaId, u32)>,
    ) -> Option<FoundAttempt> {
        let id = match &adopted {
            AdoptedContainer::Running(running) => running.id.clone(),
            AdoptedContainer::Ended(ended) => ended.id.clone(),
            AdoptedContainer::Unmanaged(_) => return None,
        };
        let Some((replica, attempt)) = parse_container_id(&id) else {
            tracing::error!(container = %id, "a container that this agent did not start is in its state directory; it is left alone");
            return None;
        };
        let running = matches!(adopted, AdoptedContainer::Running(_));
        let replica_ended = !running && !live.contains_key(&replica);
        self.attempts.found(replica, LogAttempt { number: attempt, running, replica_ended });
        let state = match adopted {
            AdoptedContainer::Unmanaged(_) => return None,
            AdoptedContainer::Ended(ended) => FoundState::Ended(core_exit(ended.exit)),
            AdoptedContainer::Running(running) => {
                self.exits.watch(replica, attempt, running.pidfd);
                FoundState::Alive {
                    address: running.address.to_string(),
                    started_at: units::Timestamp(running.started_unix_ms),
                    was_unready: unready.contains(&(replica, attempt)),
                }
            }
        };
        Some(FoundAttempt { replica, attempt, state })
    }
}

/// The first session may open before the driver has replayed the journal, and must name the highest fence.
fn highest_leadership(records: &[Record]) -> Leadership {
    let obeyed = |record: &Record| if let Record::Fence(leadership) = record { Some(*leadership) } else { None };
    records.iter().filter_map(obeyed).max().unwrap_or_default()
}

fn start_images(images: Images, failure: &FailureSignal) -> Arc<Images> {
    let images = Arc::new(images);
    tokio::spawn(failure.clone().watch_task("the maintenance of images", images.clone().maintain()));
    images
}

fn start_driver(
    driver: Driver,
    receiver: mpsc::Receiver<DriverEvent>,
    first: Input,
    on_listening: oneshot::Sender<()>,
    failure: &FailureSignal,
) -> std::io::Result<JoinHandle<()>> {
    let (handle, signal) = (Handle::current(), failure.clone());
    let run = move || {
        if let Err(error) = handle.block_on(driver.run(receiver, first, on_listening)) {
            let cause = error_chain(&error);
            tracing::error!(
                cause,
                "the journal failed, so this agent accepts no more commands from the leader: repair the disk and restart the agent. Replicas keep running"
            );
            signal.report(cause);
        }
    };
    failure.spawn_thread("driver", run)
}
