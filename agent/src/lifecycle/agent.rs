//! The life of an agent: start, failure, shutdown.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bellows_image::Error as StoreError;
use bellows_registry::blocking;
use bellows_runtime::handle::{Error as RuntimeError, Runtime, RuntimeConfig};
use tokio::sync::{mpsc, watch};

use super::startup::Components;
use crate::app_logs::AppLogs;
use crate::config::{AgentConfig, ReplicaShutdown};
use crate::data_plane::{DataPlane, DataPlaneError, Survivors};
use crate::event::DriverEvent;
use crate::identity::{JoinError, join};
use crate::node::limits;
use crate::node::name_servers;
use crate::node::subnet;
use crate::node::subnet::SubnetChoiceError;
use crate::replicas::containers::{ContainerRuntime, SharedRuntime};
use crate::replicas::exit_watcher::ExitWatcher;
use crate::replicas::job_queue::JobQueue;
use crate::replicas::port_watcher::PortWatcher;
use crate::state_dir::journal::JournalError;
use crate::state_dir::{StateDir, StateError};

/// A node reports to its leader once the runtime has prepared its first slots, which takes a tenth of a second, or after this time.
const MAX_POOL_WAIT: Duration = Duration::from_secs(2);

/// How long a refused agent waits for replicas that it was ordered to stop: twice the usual grace period, and a margin.
const LAST_STOPS_TIMEOUT: Duration = Duration::from_secs(30);

/// How long requests in flight may take when the ingress ends with the agent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(
        "an agent must run as root to create containers, not as user {uid}: start it with sudo or as a system service"
    )]
    NotRoot { uid: u32 },
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Subnet(#[from] SubnetChoiceError),
    #[error("cannot open the image store {path}")]
    Store {
        path: PathBuf,
        #[source]
        source: StoreError,
    },
    #[error("cannot {operation} the container runtime")]
    Runtime {
        operation: &'static str,
        #[source]
        source: Box<RuntimeError>,
    },
    #[error("cannot start the ingress")]
    Ingress(#[from] DataPlaneError),
    #[error(transparent)]
    Link(#[from] bellows_ingress::LinkError),
    #[error("cannot serve metrics on {0}: choose another address with --metrics")]
    Metrics(std::net::SocketAddr, #[source] std::io::Error),
    #[error("cannot start a thread")]
    Thread(#[source] std::io::Error),
    #[error("cannot read /proc/sys/kernel/random/boot_id")]
    Boot(#[source] std::io::Error),
}

/// A running agent. If it is dropped without `shutdown`, its replicas and its ingress keep running, as after a crash.
pub struct Agent {
    pub(crate) name: String,
    pub(crate) node: u32,
    pub(crate) state_dir: Arc<StateDir>,
    pub(crate) containers: Arc<dyn ContainerRuntime>,
    pub(crate) data_plane: DataPlane,
    pub(crate) queue: Arc<JobQueue>,
    pub(crate) ports: Arc<PortWatcher>,
    pub(crate) exits: Arc<ExitWatcher>,
    pub(crate) app_logs: Arc<AppLogs>,
    pub(crate) events: mpsc::Sender<DriverEvent>,
    pub(crate) closing: watch::Sender<bool>,
    /// Why a controller refused this node for good.
    pub(crate) refused: watch::Receiver<Option<String>>,
    /// Replicas that were ordered to stop and still run.
    pub(crate) stopping: watch::Receiver<usize>,
    /// Why the agent cannot continue: its journal failed, or one of its threads panicked.
    pub(crate) failed: watch::Receiver<Option<String>>,
    pub(crate) sessions: tokio::task::JoinHandle<()>,
    pub(crate) threads: Vec<JoinHandle<()>>,
}

impl std::fmt::Debug for Agent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agent").field("name", &self.name).field("state", &self.state()).finish_non_exhaustive()
    }
}

impl Agent {
    /// Joins the cluster if necessary, adopts running replicas, and connects to the leader. Returns when its ports are open, which may be
    /// before the first session.
    pub async fn start(config: AgentConfig) -> Result<Self, StartError> {
        let uid = nix::unistd::geteuid();
        if !uid.is_root() {
            return Err(StartError::NotRoot { uid: uid.as_raw() });
        }
        limits::raise_descriptor_limit();
        let state_dir = Arc::new(StateDir::open(&config.state)?);
        let identity = join(&config, &state_dir.identity()?).await?;
        let subnet = subnet::choose(&state_dir, config.subnet, identity.range)?;
        let runtime_config = RuntimeConfig {
            capacity: config.capacity,
            uid_base: config.uid_base,
            nameservers: config.name_servers.clone().unwrap_or_else(name_servers::of_this_node),
            app_range: config.ingress.as_ref().and_then(|_| subnet::for_apps(identity.range, subnet)),
            ..RuntimeConfig::new(state_dir.runtime(), config.cgroup_parent.clone(), subnet, config.launcher.clone())
        };
        let mut survivors = find_survivors(&state_dir).await?;
        let call_sockets = survivors.take_call_sockets();
        let start = move || {
            Runtime::start_with(runtime_config, call_sockets).inspect(|runtime| runtime.await_pool(MAX_POOL_WAIT))
        };
        let runtime = blocking(start)
            .await
            .map_err(|source| StartError::Runtime { operation: "start", source: Box::new(source) })?;
        subnet::remember(&state_dir, subnet)?;
        crate::node::closed_ports::report(&config);
        let containers = Arc::new(SharedRuntime::new(runtime));
        Components::new(config, state_dir, identity, containers)?.start(survivors).await
    }

    /// Starts an agent on another container runtime, for tests without root.
    pub async fn start_on(config: AgentConfig, containers: Arc<dyn ContainerRuntime>) -> Result<Self, StartError> {
        let state_dir = Arc::new(StateDir::open(&config.state)?);
        let identity = join(&config, &state_dir.identity()?).await?;
        let survivors = find_survivors(&state_dir).await?;
        Components::new(config, state_dir, identity, containers)?.start(survivors).await
    }

    /// Returns the name of this node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the number of this node in the cluster.
    pub fn node(&self) -> u32 {
        self.node
    }

    /// Returns the state directory.
    pub fn state(&self) -> &Path {
        self.state_dir.path()
    }

    /// Waits until the agent cannot continue, and returns the reason: a controller refused it for good, its journal failed,
    /// or one of its threads panicked.
    /// A node that was removed from the cluster was ordered to stop its replicas; this waits for them first.
    pub async fn wait_for_failure(&self) -> String {
        let (mut refused, mut failed) = (self.refused.clone(), self.failed.clone());
        let mut stopping = self.stopping.clone();
        let refused = async {
            let reason = wait_for_reason(&mut refused).await;
            // After the timeout the remaining replicas keep running, and the next agent stops them.
            drop(tokio::time::timeout(LAST_STOPS_TIMEOUT, stopping.wait_for(|count| *count == 0)).await);
            reason
        };
        tokio::select! {
            reason = refused => reason,
            reason = wait_for_reason(&mut failed) => reason,
        }
    }

    pub async fn shutdown(self, replicas: ReplicaShutdown) -> Result<(), StartError> {
        // A node that the cluster refuses gets no more routes, so its ingress must not go on.
        let is_refused = self.refused.borrow().is_some();
        let Self { containers, data_plane, queue, ports, exits, events, closing, sessions, threads, state_dir, .. } =
            self;
        if replicas == ReplicaShutdown::End || is_refused {
            let data_plane = data_plane.clone();
            blocking(move || data_plane.stop(DRAIN_TIMEOUT)).await;
        }
        closing.send_replace(true);
        if sessions.await.is_err() {
            tracing::error!("the task of the sessions had panicked");
        }
        if events.send(DriverEvent::Close).await.is_err() {
            tracing::debug!("the driver has ended already");
        }
        drop(events);
        queue.close();
        ports.close();
        exits.close();
        self.app_logs.close();
        let finish = move || {
            for thread in threads {
                if thread.join().is_err() {
                    tracing::error!("a thread had panicked");
                }
            }
            // Only after the driver, which would take a replica without an ingress for idle.
            data_plane.leave();
            let result = match replicas {
                ReplicaShutdown::End => containers.shutdown(),
                ReplicaShutdown::Leave => {
                    containers.leave();
                    Ok(())
                }
            };
            drop(state_dir); // releases its lock last
            result
        };
        blocking(finish)
            .await
            .map_err(|source| StartError::Runtime { operation: "shut down", source: Box::new(source) })
    }
}

async fn find_survivors(state_dir: &Arc<StateDir>) -> Result<Survivors, StateError> {
    let state_dir = state_dir.clone();
    blocking(move || Survivors::find(&state_dir)).await
}

async fn wait_for_reason(reason: &mut watch::Receiver<Option<String>>) -> String {
    match reason.wait_for(Option::is_some).await {
        Ok(reason) => reason.clone().unwrap_or_default(),
        Err(_) => std::future::pending().await, // the sender ended without a failure
    }
}
