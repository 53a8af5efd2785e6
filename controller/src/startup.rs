//! Builds a controller's parts from its configuration and its state directory.

use std::net::SocketAddr;
use std::sync::Arc;

use bellows_core::limits::Limits;
use bellows_core::step::Config as CoreConfig;
use bellows_image::{Error as StoreError, Pins, Store};
use bellows_member::{Config as MemberConfig, Member, MemberId};
use bellows_proto::member::MemberStatus;
use bellows_proto::node::MemberAddresses;
use prometheus::Registry;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::admin_credential::AdminCredential;
use crate::auth::{AuthorityError, Identity, RenewingCertificate};
use crate::calls::CallHub;
use crate::clock::Clock;
use crate::config::{ControllerConfig, host_and_port};
use crate::consensus::{Consensus, RAFT_TICK, Writer};
use crate::driver::{self, DriverParts, Metrics, TaskOrder};
use crate::error::{ControllerError, StartError};
use crate::executables::NodeExecutables;
use crate::group::GroupService;
use crate::history::History;
use crate::identity::{FOUNDER, MemberIdentity};
use crate::images::ImageService;
use crate::join;
use crate::monitoring::MetricsSource;
use crate::origin::Origin;
use crate::peers::{Peers, own_address_towards};
use crate::services::Services;
use crate::state_dir::{CREDENTIAL, HISTORY, RAFT, StateDir, UNFINISHED};
use crate::storage::DiskLog;
use crate::telemetry::Telemetry;
use crate::threads::ControllerThreads;

/// A controller whose driver runs, and that is not connected to anything yet.
pub(crate) struct ControllerParts {
    pub(crate) services: Services,
    pub(crate) driver: JoinHandle<Result<(), ControllerError>>,
    pub(crate) tasks: mpsc::UnboundedReceiver<TaskOrder>,
    pub(crate) ports: ControllerPorts,
    pub(crate) dashboard_certificate: Arc<RenewingCertificate>,
    pub(crate) metrics: MetricsSource,
    pub(crate) addresses: watch::Sender<MemberAddresses>,
    /// The state directory is a copy.
    pub(crate) restored: bool,
    /// This start has joined the cluster.
    pub(crate) joined: bool,
}

impl ControllerParts {
    pub(crate) async fn build(
        config: &ControllerConfig,
        threads: &ControllerThreads,
        stopped: watch::Receiver<bool>,
    ) -> Result<Self, StartError> {
        // A copy starts a cluster of its own. `check_state` reports an error of this call.
        if matches!(Origin::new(&config.state).is_copy(), Ok(false)) {
            crate::check_running_cluster(&config.state).await.map_err(StartError::OldCluster)?;
        }
        let (clock, state_dir) = (Clock::start(), StateDir::open(&config.state)?);
        let restored = check_state(config)?;
        let (store, pins) = open_store(config)?;
        let ports = ControllerPorts::bind(config).await?;
        let address = own_address(config, ports.address.port()).await;
        let joined = !config.join.is_empty() && !config.has_identity();
        if joined {
            join::join(config, address.clone()).await?;
        }
        let identity = Arc::new(MemberIdentity::open(&config.state, &config.cluster, clock.now())?);
        join::check_same_cluster(config, &identity.authority)?;
        let peers = peers(config, &identity, &ports, address, clock)?;
        let registry = Registry::new();
        let metrics = Arc::new(Metrics::register(&registry).map_err(StartError::Metrics)?);
        let history = Arc::new(History::open(&config.state.join(HISTORY)));
        let (member, writer) = open_log(state_dir, identity.id, config)?;
        let telemetry = Arc::new(Telemetry::new());
        #[expect(clippy::disallowed_methods, reason = "the core runs one task for each volume and operation")]
        let (task_sender, tasks) = mpsc::unbounded_channel();
        let parts = DriverParts {
            core: core_config(config, &ports, identity.id, restored),
            rules: config.rules,
            identity: identity.clone(),
            consensus: Arc::new(Consensus::new(member)),
            writer,
            clock,
            metrics: metrics.clone(),
            peers: peers.clone(),
            history: history.clone(),
            telemetry: telemetry.clone(),
            tasks: task_sender,
        };
        let (handle, driver) = driver::start(parts, threads, stopped);
        let images = Arc::new(ImageService::new(store, pins, identity.clone(), peers.clone(), handle.clone(), clock));
        let group = GroupService::new(handle.clone(), peers.clone(), identity.clone(), clock, config.permitted.clone());
        let (addresses, published) = watch::channel(MemberAddresses::default());
        let dashboard_certificate = dashboard_certificate(config, identity.clone())?;
        let services = Services {
            admin_credential: admin_credential(config, ports.address.port(), &group),
            certificate_life: config.certificate_life,
            pacer: Default::default(),
            secret_lock: Default::default(),
            folders_noted_under: Default::default(),
            driver: handle,
            identity,
            peers,
            group,
            history,
            images,
            clock,
            calls: CallHub::default(),
            telemetry,
            uploads: Default::default(),
            executables: Arc::new(NodeExecutables::new(&config.state)),
            certificates: Default::default(),
            addresses: published,
            range: config.range,
        };
        let metrics = MetricsSource { registry, metrics };
        Ok(Self { services, driver, tasks, ports, dashboard_certificate, metrics, addresses, restored, joined })
    }
}

fn core_config(config: &ControllerConfig, ports: &ControllerPorts, member: u64, restored: bool) -> CoreConfig {
    CoreConfig {
        member,
        cluster: config.cluster.clone(),
        seed: config.seed,
        leadership_id: rand::random::<u64>().max(1),
        restored,
        limits: Limits::default(),
        pools: config.pools.clone(),
        permitted: config.permitted.clone(),
        own_ports: vec![ports.address.port(), ports.dashboard_address.port()],
    }
}

/// Returns whether the directory is a copy.
fn check_state(config: &ControllerConfig) -> Result<bool, StartError> {
    if let Ok(command) = std::fs::read_to_string(config.state.join(UNFINISHED)) {
        return Err(StartError::Unfinished { path: config.state.clone(), command: format!("bellows {command}") });
    }
    let origin = Origin::new(&config.state);
    origin.is_copy().map_err(|source| StartError::Unreadable { path: origin.path().to_owned(), source })
}

async fn own_address(config: &ControllerConfig, port: u16) -> String {
    let found = match config.join.first().filter(|_| config.has_no_address()) {
        Some(other) => own_address_towards(other, port).await,
        None => None,
    };
    found.unwrap_or_else(|| host_and_port(&config.advertised_host(), port))
}

fn admin_credential(config: &ControllerConfig, port: u16, group: &GroupService) -> Arc<AdminCredential> {
    Arc::new(AdminCredential {
        path: config.state.join(CREDENTIAL),
        controller: format!("https://{}", host_and_port(&config.advertised_host(), port)),
        cluster: config.cluster.clone(),
        identity: group.identity.clone(),
        peers: group.peers.clone(),
        driver: group.driver.clone(),
        written: Default::default(),
    })
}

fn own_names(config: &ControllerConfig, listening: SocketAddr) -> Vec<String> {
    let local = ["localhost".to_owned(), "127.0.0.1".to_owned(), config.advertised_host(), listening.ip().to_string()];
    [&local[..], &config.advertise].concat()
}

fn dashboard_certificate(
    config: &ControllerConfig,
    identity: Arc<MemberIdentity>,
) -> Result<Arc<RenewingCertificate>, AuthorityError> {
    let life = config.certificate_life;
    let issue = move |names, now| identity.authority.dashboard(names, now, life);
    RenewingCertificate::new(own_names(config, config.dashboard), life, Box::new(issue))
}

fn member_certificate(
    config: &ControllerConfig,
    identity: Arc<MemberIdentity>,
) -> Result<Arc<RenewingCertificate>, AuthorityError> {
    let life = config.certificate_life;
    let issue = move |names: Vec<String>, now| {
        let own = identity.authority.member(identity.id, &identity.key, &names, now, life)?;
        // Includes the authority's certificate: a joining server only knows its hash.
        Ok(Identity {
            certificate_pem: own + identity.authority.certificate_pem(),
            key_pem: identity.key.serialize_pem(),
        })
    };
    RenewingCertificate::new(own_names(config, config.listen), life, Box::new(issue))
}

fn peers(
    config: &ControllerConfig,
    identity: &Arc<MemberIdentity>,
    ports: &ControllerPorts,
    address: String,
    clock: Clock,
) -> Result<Arc<Peers>, StartError> {
    let certificate = member_certificate(config, identity.clone())?;
    let own = MemberStatus {
        id: identity.id,
        group: identity.group,
        address,
        dashboard: format!("http://{}", ports.dashboard_address),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: config.feature_level,
        ..MemberStatus::default()
    };
    let wildcard_port = config.has_no_address().then_some(ports.address.port());
    Ok(Arc::new(Peers::new(own, certificate, identity.authority.certificate_pem().to_owned(), clock, wildcard_port)))
}

/// Both listeners. They are bound before anything is started.
pub(crate) struct ControllerPorts {
    pub(crate) grpc: TcpListener,
    pub(crate) address: SocketAddr,
    pub(crate) dashboard: TcpListener,
    pub(crate) dashboard_address: SocketAddr,
}

impl ControllerPorts {
    async fn bind(config: &ControllerConfig) -> Result<Self, StartError> {
        let grpc = |source| StartError::Listen { address: config.listen, purpose: "gRPC", flag: "--listen", source };
        let page =
            |source| StartError::Listen { address: config.dashboard, purpose: "web page", flag: "--dashboard", source };
        let listener = TcpListener::bind(config.listen).await.map_err(grpc)?;
        let dashboard = TcpListener::bind(config.dashboard).await.map_err(page)?;
        Ok(Self {
            address: listener.local_addr().map_err(grpc)?,
            grpc: listener,
            dashboard_address: dashboard.local_addr().map_err(page)?,
            dashboard,
        })
    }
}

/// Opens the log and starts its writer, which keeps the state directory locked until the last batch is on disk.
fn open_log(state_dir: StateDir, id: u64, config: &ControllerConfig) -> Result<(Member, Writer), StartError> {
    let mut log = DiskLog::open(&config.state.join(RAFT))?;
    let election_ticks =
        config.election_timeout.as_millis().div_ceil(RAFT_TICK.as_millis()).try_into().unwrap_or(u32::MAX);
    let member_config =
        MemberConfig { election_ticks, ..MemberConfig::new(MemberId(id), vec![MemberId(FOUNDER)], config.seed) };
    let member = Member::new(member_config, &mut log)
        .map_err(|error| StartError::Member { path: config.state.join(RAFT), source: error.into() })?;
    let writer = Writer::start(log, state_dir);
    Ok((member, writer.map_err(|source| StartError::Thread { purpose: "the Raft log", source })?))
}

fn open_store(config: &ControllerConfig) -> Result<(Store, Pins), StartError> {
    let opened = Store::open(&config.store).and_then(|store| Ok((store.clone(), store.pins(&config.state)?)));
    opened.map_err(|error| match error {
        StoreError::NewerStore { path, found, known } => StartError::NewerStore { path, found, known },
        StoreError::Io { path, source, .. } => StartError::NotWritable { path, flag: "--store", source },
        other => StartError::Store(other),
    })
}
