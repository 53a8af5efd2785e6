//! Starts and stops a controller.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellows_core::model::group::GroupState;
use bellows_registry::blocking;
use bellows_types::error_chain;
use bellows_types::units::Millis;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::api::{self, TokenUse};
use crate::auth::{ApiCall, RenewingCertificate};
use crate::config::{ControllerConfig, PermittedOptions};
use crate::driver::KnownLeader;
use crate::error::{ControllerError, CreateTokenError, StartError, not_writable};
use crate::identity::FOUNDER;
use crate::listener::{ClientListener, ConnectionKind, ConnectionRuntimes};
use crate::origin::Origin;
use crate::peers::Peers;
use crate::services::Services;
use crate::startup::ControllerParts;
use crate::state_dir::CREDENTIAL;
use crate::tasks::{ProviderRunner, TaskRunner};
use crate::threads::ControllerThreads;
use crate::web::WebServer;

/// A new member reports that it is ready when it votes, or after this time if it is still copying images.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(20);

/// At a shutdown, open calls are aborted after this time.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Connections of one kind that have finished their handshake and wait for their server.
const WAITING_CONNECTIONS: usize = 1_024;

/// A running controller. Dropping it without [`Controller::shutdown`] is like `kill -9`: nothing acknowledged is lost.
pub struct Controller {
    address: SocketAddr,
    dashboard: SocketAddr,
    credential: PathBuf,
    services: Services,
    stop: watch::Sender<bool>,
    driver: JoinHandle<Result<(), ControllerError>>,
    servers: JoinSet<Result<(), ControllerError>>,
    threads: ControllerThreads,
}

impl Controller {
    /// Opens the state directory and starts the servers. A single controller returns when it leads. One of several does not wait for the others.
    pub fn start(config: ControllerConfig) -> LocalBoxFuture<'static, Result<Self, StartError>> {
        // An `async fn` is compiled again in each crate that calls it, with all the tasks that it spawns.
        Box::pin(Self::start_tasks(config))
    }

    async fn start_tasks(config: ControllerConfig) -> Result<Self, StartError> {
        // rustls uses the process's default provider. An error means that it is already set.
        let _ = bellows_client::crypto_provider().install_default();
        let (stop, stopped) = watch::channel(false);
        let threads = ControllerThreads::start()?;
        let ControllerParts {
            services,
            driver,
            tasks,
            ports,
            dashboard_certificate,
            metrics,
            addresses,
            restored,
            joined,
        } = ControllerParts::build(&config, &threads, stopped.clone()).await?;
        let (gate, health) = api::gate(&services)?;
        let (address, dashboard, credential) = (ports.address, ports.dashboard_address, config.state.join(CREDENTIAL));
        let mut controller = Self {
            address,
            dashboard,
            credential,
            services: services.clone(),
            stop,
            driver,
            servers: JoinSet::new(),
            threads,
        };
        let web = WebServer::new(ports.dashboard, &config, gate.clone(), metrics, dashboard_certificate.clone())?;
        let listener = controller.listener(ports.grpc)?;
        controller.prepare(&config, restored).await?;
        controller.spawn(certify_own_address(services.peers.clone(), dashboard_certificate));
        controller.serve_grpc(gate, listener);
        let page = web.serve(until_stopped(stopped));
        controller
            .servers
            .spawn(async move { page.await.map_err(|error| server_error("the web page's server", &error)) });
        controller.connect_to_peers(config.join.clone());
        let Services { driver, calls, group, uploads, certificates, .. } = services.clone();
        controller.spawn(
            TaskRunner {
                driver,
                calls,
                group,
                uploads,
                certificates,
                providers: ProviderRunner::new(services.clone()),
            }
            .run(tasks),
        );
        controller.spawn(report_health(health, services.driver.leader()));
        controller.spawn(services.group.clone().publish(addresses));
        controller.spawn(services.group.clone().complete_changes());
        controller.spawn(services.group.clone().watch_disk());
        controller.spawn(services.group.clone().copy_history(services.history.clone()));
        controller.spawn(services.history.clone().save_regularly());
        controller.spawn(api::spread_audit_records(services.clone()));
        controller.spawn(services.images.clone().maintain());
        controller.spawn(crate::group::preflight::record_level(services.peers.clone(), config.state.clone()));
        controller.spawn(crate::migrate::complete_stored_apps(services.clone()));
        controller.spawn(crate::telemetry::sampling::record_samples(services.clone()));
        if joined {
            controller.wait_for_promotion(&config).await?;
        }
        tracing::info!(%address, %dashboard, member = services.peers.id, "the controller accepts calls");
        Ok(controller)
    }

    fn listener(&self, port: tokio::net::TcpListener) -> Result<ClientListener, StartError> {
        let runtimes =
            ConnectionRuntimes { raft: self.threads.raft.handle.clone(), agents: self.threads.agents.handle.clone() };
        let Services { peers, identity, .. } = &self.services;
        Ok(ClientListener::for_grpc(port, peers.certificate.clone(), &identity.authority, runtimes)?)
    }

    fn serve_grpc(&mut self, gate: api::Gate, listener: ClientListener) {
        let mut servers = Vec::new();
        for (kind, runtime) in [
            (ConnectionKind::Raft, self.threads.raft.handle.clone()),
            (ConnectionKind::Agent, self.threads.agents.handle.clone()),
            (ConnectionKind::Other, tokio::runtime::Handle::current()),
        ] {
            let (sender, connections) = mpsc::channel(WAITING_CONNECTIONS);
            let server = api::serve(gate.clone(), kind, connections, until_stopped(self.stop.subscribe()));
            self.servers
                .spawn_on(async { server.await.map_err(|error| server_error("the gRPC server", &error)) }, &runtime);
            servers.push((kind, sender));
        }
        self.spawn(listener.distribute(servers));
    }

    fn connect_to_peers(&mut self, seeds: Vec<String>) {
        let (links, stopped) = (self.services.peers.clone().run(seeds), until_stopped(self.stop.subscribe()));
        let run = async {
            tokio::select! {
                reason = links => Err(ControllerError::NotAMember { reason }),
                () = stopped => Ok(()),
            }
        };
        self.servers.spawn_on(run, &self.threads.raft.handle);
    }

    /// Runs a task until the controller stops.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    fn spawn_boxed(&mut self, task: BoxFuture<'static, ()>) {
        let stopped = until_stopped(self.stop.subscribe());
        self.servers.spawn(async move {
            tokio::select! {
                () = task => Ok(()),
                () = stopped => Ok(()),
            }
        });
    }

    /// Checks the stored state before any other process is contacted.
    async fn prepare(&mut self, config: &ControllerConfig, restored: bool) -> Result<(), StartError> {
        let Services { driver, peers, images, .. } = self.services.clone();
        let Ok(group) = driver.read_at_start(|core| core.model().group.clone()).await else {
            return Err(self.driver_failure().await);
        };
        group.check_feature_level(config.feature_level)?;
        if group.version > 0 && config.permitted != PermittedOptions::default() && config.permitted != group.permitted {
            tracing::warn!(
                "the --allow flags are ignored: the cluster stores its settings; change them with `bellows settings`"
            );
        }
        let alone = if group.version == 0 { peers.id == FOUNDER } else { group.members.keys().eq([&peers.id]) };
        match restored {
            true if !alone => return Err(StartError::CopiedMember { path: config.state.clone(), id: peers.id }),
            true => {
                tracing::warn!(path = %config.state.display(), "this state directory is a copy, as from a backup; a new incarnation of the cluster starts")
            }
            false => {}
        }
        if alone {
            if driver.leader().wait_for(Option::is_some).await.is_err() {
                return Err(self.driver_failure().await);
            }
            // Before agents connect, because the images of a restored state have no pins yet. A full disk must not prevent the start.
            if let Err(status) = images.pin_needed().await {
                tracing::warn!(error = status.message(), "cannot pin the stored images; retrying in a minute");
            }
            // A new cluster has the latest level before its first request.
            if let Err(status) = self.services.group.raise_feature_level().await {
                tracing::debug!(cause = status.message(), "the feature level is raised later");
            }
        }
        self.services.admin_credential.refresh().await?;
        self.spawn(self.services.admin_credential.clone().keep_current());
        // Not earlier: if this start fails, the next one must detect the copy again.
        let origin = Origin::new(&config.state);
        origin.claim().map_err(not_writable(origin.path()))
    }

    async fn driver_failure(&mut self) -> StartError {
        let reason = match (&mut self.driver).await {
            Ok(Err(error)) => error.to_string(),
            Ok(Ok(())) => "it was stopped".to_owned(),
            Err(panic) => format!("its driver panicked: {panic}"),
        };
        StartError::Stopped { reason }
    }

    async fn wait_for_promotion(&self, config: &ControllerConfig) -> Result<(), StartError> {
        let peers = &self.services.peers;
        let votes = |group: &GroupState| group.members.get(&peers.id).is_some_and(|own| own.voter);
        let mut changes = peers.changes();
        let promoted = async { while !votes(&peers.group()) && changes.changed().await.is_ok() {} };
        if tokio::time::timeout(PROMOTION_TIMEOUT, promoted).await.is_ok()
            || self.services.driver.leader().borrow().is_some()
        {
            return Ok(());
        }
        let own = peers.address_of(peers.id);
        let reason = format!(
            "the leader does not reach this controller at {own}; open the firewall or correct --advertise, then start again"
        );
        Err(StartError::Join { address: config.join.join(", "), reason })
    }

    pub fn leads(&self) -> bool {
        self.services.driver.leads()
    }

    /// Returns the address of the gRPC services.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address of the web page.
    pub fn dashboard_address(&self) -> SocketAddr {
        self.dashboard
    }

    /// Returns the path of the administrator's credential.
    pub fn credential_path(&self) -> &Path {
        &self.credential
    }

    /// Creates a join token that is valid for 1 second to 365 days.
    pub async fn create_token(&self, valid: Duration) -> Result<String, CreateTokenError> {
        let valid = Millis(u64::try_from(valid.as_millis()).unwrap_or(u64::MAX));
        let result = api::create_token(&self.services, &ApiCall::internal("controller"), valid, TokenUse::Agents).await;
        result.map(|created| created.token).map_err(|status| CreateTokenError { reason: status.message().to_owned() })
    }

    /// Waits until the controller stops by itself, and returns the error.
    pub async fn stopped(&mut self) -> ControllerError {
        tokio::select! {
            biased;
            result = &mut self.driver => match result {
                Ok(Err(error)) => error,
                Ok(Ok(())) => std::future::pending().await, // only after `shutdown`, which consumes `self`
                Err(panic) => ControllerError::Panicked { reason: panic.to_string() },
            },
            error = server_failure(&mut self.servers) => error,
        }
    }

    /// Hands over the leadership and stops everything in order. Returns when the state directory is unlocked.
    pub async fn shutdown(mut self) {
        self.services.group.hand_over().await;
        let history = self.services.history.clone();
        if let Err(error) = blocking(move || history.save()).await {
            tracing::warn!(%error, "cannot write the latest events");
        }
        self.stop.send_replace(true);
        self.services.calls.close();
        if !self.driver.is_finished()
            && let Err(panic) = self.driver.await
        {
            tracing::error!(%panic, "the driver panicked");
        }
        let ended = async { while self.servers.join_next().await.is_some() {} };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await.is_err() {
            self.servers.shutdown().await;
        }
    }
}

/// Adds the address that this controller has learned for itself to its certificates. Clients other than Bellows' own check that.
async fn certify_own_address(peers: Arc<Peers>, dashboard: Arc<RenewingCertificate>) {
    let mut changes = peers.changes();
    loop {
        let address = peers.address_of(peers.id);
        let host = address.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']));
        peers.certificate.with_name(host);
        dashboard.with_name(host);
        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn until_stopped(mut stopped: watch::Receiver<bool>) {
    // An error means that the controller was dropped, which also stops it.
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

fn server_error(part: &'static str, error: &dyn std::error::Error) -> ControllerError {
    ControllerError::Server { part, reason: error_chain(error) }
}

/// Waits until a server panics or ends with an error.
async fn server_failure(servers: &mut JoinSet<Result<(), ControllerError>>) -> ControllerError {
    loop {
        match servers.join_next().await {
            Some(Ok(Ok(()))) => {}
            Some(Ok(Err(error))) => return error,
            Some(Err(panic)) => return ControllerError::Panicked { reason: panic.to_string() },
            None => return std::future::pending().await,
        }
    }
}

/// Updates the gRPC health service: it reports "serving" only while this member knows a leader.
async fn report_health(health: HealthReporter, mut leader: watch::Receiver<Option<KnownLeader>>) {
    loop {
        let status =
            if leader.borrow_and_update().is_some() { ServingStatus::Serving } else { ServingStatus::NotServing };
        for service in ["", "bellows.operator.v1.Operator", "bellows.node.v1.Nodes"] {
            health.set_service_status(service, status).await;
        }
        if leader.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns three controllers that all vote. The first one leads.
    async fn three_controllers(folder: &Path) -> Vec<Controller> {
        let config = |name: &str| ControllerConfig::new(folder.join(name), folder.join(name).join("images"));
        let mut all = vec![Controller::start(config("m1")).await.expect("the first starts")];
        for name in ["m2", "m3"] {
            let (by, admits) = (ApiCall::internal("test"), TokenUse::Controller { replaces: None });
            let token = api::create_token(&all[0].services, &by, Millis(0), admits).await.expect("a token").token;
            let joining =
                ControllerConfig { join: vec![all[0].address().to_string()], token: Some(token), ..config(name) };
            all.push(Controller::start(joining).await.expect("it joins"));
        }
        all
    }

    #[tokio::test]
    async fn a_busy_core_keeps_the_leadership_and_a_hung_one_gives_way() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let all = three_controllers(folder.path()).await;
        let (leader, mut seen_by_follower) = (all[0].services.driver.clone(), all[1].services.driver.leader());
        let before = *seen_by_follower.wait_for(Option::is_some).await.expect("it runs");
        let (_keeps_hanging, hang) = std::sync::mpsc::sync_channel::<()>(0);

        // Twice the longest election timeout.
        let hang = leader.read(move |_| hang.recv_timeout(Duration::from_secs(2)).map_err(|_| hang).err()).await;
        leader.confirm_leadership().await.expect("it still leads");
        assert_eq!(*seen_by_follower.borrow(), before);

        let hang = hang.expect("it was read").expect("nothing was sent");
        tokio::spawn(async move { leader.read(move |_| hang.recv()).await });
        let successor = seen_by_follower.wait_for(|leader| leader.is_some_and(|leader| leader.id != FOUNDER));
        tokio::time::timeout(Duration::from_secs(60), successor).await.expect("another one leads").expect("it runs");
    }

    #[tokio::test]
    async fn a_failed_server_is_reported() {
        let mut servers = JoinSet::new();
        servers.spawn(std::future::ready(Ok(())));
        servers.spawn(async { panic!("a defect") });
        assert!(matches!(server_failure(&mut servers).await, ControllerError::Panicked { .. }));
        let error = server_error("the gRPC server", &std::io::Error::other("no more files"));
        servers.spawn(std::future::ready(Err(error.clone())));
        assert_eq!(server_failure(&mut servers).await, error);
    }
}
