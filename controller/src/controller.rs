//! Starts and stops a controller.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellows_core::limits::Limits;
use bellows_core::step::Config as CoreConfig;
use bellows_image::{Error as StoreError, Pins, Store};
use bellows_member::{Config as MemberConfig, Member, MemberId};
use bellows_types::error_chain;
use bellows_types::units::Millis;
use prometheus::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::api::{self, CallHub, ImageService, Services};
use crate::auth::{Authority, Credential};
use crate::clock::Clock;
use crate::cluster_key::ClusterKey;
use crate::config::{ControllerConfig, host_and_port};
use crate::dashboard;
use crate::driver::{self, ControllerError, DriverParts, Metrics, Writer};
use crate::error::{CreateTokenError, StartError};
use crate::origin::Origin;
use crate::state_dir::StateDir;
use crate::storage::DiskLog;

/// The group has a single member so far.
const MEMBER: MemberId = MemberId(1);

/// At a shutdown, open calls are aborted after this time.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// A running controller. Dropping it without [`Controller::shutdown`] is like `kill -9`: nothing acknowledged is lost.
pub struct Controller {
    address: SocketAddr,
    dashboard: SocketAddr,
    credential: PathBuf,
    services: Services,
    stop: watch::Sender<bool>,
    driver: JoinHandle<Result<(), ControllerError>>,
    servers: JoinSet<Result<(), ControllerError>>,
}

impl Controller {
    /// Opens the state directory and starts the servers. Returns when the controller leads and accepts calls.
    pub async fn start(config: ControllerConfig) -> Result<Self, StartError> {
        // tonic uses the process's default provider. An error means that it is already set.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let clock = Clock::start();
        let state_dir = StateDir::open(&config.state)?;
        let restored = is_copy(&config.state)?;
        let (store, pins) = open_store(&config)?;
        let key = ClusterKey::open(&state_dir.cluster_key())?;
        let authority = Arc::new(Authority::open(&state_dir.authority(), &config.cluster, clock.now())?);
        let ports = Ports::bind(&config).await?;
        let registry = Registry::new();
        let metrics = Arc::new(Metrics::register(&registry).map_err(StartError::Metrics)?);
        let (stop, stopped) = watch::channel(false);
        let credential = state_dir.credential();
        let (member, writer) = open_log(state_dir, &config)?;
        let parts = DriverParts {
            core: CoreConfig {
                cluster: config.cluster.clone(),
                seed: config.seed,
                leadership_id: rand::random::<u64>().max(1),
                restored,
                limits: Limits::default(),
            },
            rules: config.rules,
            member,
            writer,
            clock,
            metrics: metrics.clone(),
            dashboard: format!("http://{}", ports.dashboard_address),
        };
        let (handle, driver) = driver::start(parts, stopped.clone());
        let images = Arc::new(ImageService::new(store, pins, key, handle.clone(), clock));
        let permitted = Arc::new(config.permitted.clone());
        let services = Services {
            driver: handle,
            authority,
            images,
            clock,
            calls: CallHub::default(),
            permitted,
            range: config.range,
        };
        let controller = Self {
            address: ports.address,
            dashboard: ports.dashboard_address,
            credential,
            services,
            stop,
            driver,
            servers: JoinSet::new(),
        };
        controller.serve(&config, ports, dashboard::MetricsSource { registry, metrics }, stopped).await
    }

    async fn serve(
        mut self,
        config: &ControllerConfig,
        ports: Ports,
        metrics: dashboard::MetricsSource,
        stopped: watch::Receiver<bool>,
    ) -> Result<Self, StartError> {
        self.write_credential(config)?;
        let server = self.services.authority.server(&config.advertise, self.services.clock.now())?;
        let tls = api::tls_config(&self.services.authority, &server.certificate_pem, &server.key_pem);
        let (router, health) = api::router(tls, &self.services)?;
        let leading = self.services.driver.leading();
        self.wait_until_leading(leading.clone()).await?;
        // Not earlier: if this start fails, the next one must detect the copy again.
        let origin = Origin::new(&config.state);
        origin.claim().map_err(|source| not_writable(origin.path(), "--state", source))?;
        // Before agents connect: images that an earlier release stored have no pins yet. A full disk must not prevent the start.
        if let Err(status) = self.services.images.pin_needed().await {
            tracing::warn!(error = status.message(), "cannot pin the stored images; retrying in a minute");
        }
        let ended = until_stopped(stopped.clone());
        self.servers.spawn(async move {
            let served = router.serve_with_incoming_shutdown(ports.incoming, ended).await;
            served.map_err(|error| server_error("the gRPC server", &error))
        });
        self.servers.spawn(async move {
            report_health(health, leading).await;
            Ok(())
        });
        let Services { driver, calls, images, .. } = self.services.clone();
        self.servers.spawn(async move {
            images.maintain().await;
            Ok(())
        });
        let page = dashboard::serve(ports.dashboard, driver, calls, metrics, until_stopped(stopped));
        self.servers.spawn(async move { page.await.map_err(|error| server_error("the web page's server", &error)) });
        tracing::info!(address = %self.address, dashboard = %self.dashboard, "the controller accepts calls");
        Ok(self)
    }

    async fn wait_until_leading(&mut self, mut leading: watch::Receiver<bool>) -> Result<(), StartError> {
        if leading.wait_for(|leading| *leading).await.is_ok() {
            return Ok(());
        }
        let reason = match (&mut self.driver).await {
            Ok(Err(error)) => error.to_string(),
            Ok(Ok(())) => "it was stopped".to_owned(),
            Err(panic) => format!("its driver panicked: {panic}"),
        };
        Err(StartError::Stopped { reason })
    }

    /// Writes the administrator's credential at every start, because the address may have changed.
    fn write_credential(&self, config: &ControllerConfig) -> Result<(), StartError> {
        let authority = &self.services.authority;
        let identity = authority.operator("admin", self.services.clock.now())?;
        let credential = Credential {
            controller: format!("https://{}", host_and_port(&config.advertised_host(), self.address.port())),
            authority_pem: authority.certificate_pem().to_owned(),
            certificate_pem: identity.certificate_pem,
            key_pem: identity.key_pem,
            name: config.cluster.clone(),
        };
        credential.save(&self.credential).map_err(|source| not_writable(&self.credential, "--state", source))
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
        let result = api::create_token(&self.services, "controller", valid).await;
        result.map(|(token, _)| token).map_err(|status| CreateTokenError { reason: status.message().to_owned() })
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

    /// Stops everything in order. Returns when the state directory is unlocked.
    pub async fn shutdown(mut self) {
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

/// Both listeners. They are bound before anything is started.
struct Ports {
    incoming: tonic::transport::server::TcpIncoming,
    address: SocketAddr,
    dashboard: TcpListener,
    dashboard_address: SocketAddr,
}

impl Ports {
    async fn bind(config: &ControllerConfig) -> Result<Self, StartError> {
        let grpc = |source| StartError::Listen { address: config.listen, purpose: "gRPC", flag: "--listen", source };
        let page =
            |source| StartError::Listen { address: config.dashboard, purpose: "web page", flag: "--dashboard", source };
        let incoming = api::bind(config.listen)?;
        let dashboard = TcpListener::bind(config.dashboard).await.map_err(page)?;
        Ok(Self {
            address: incoming.local_addr().map_err(grpc)?,
            incoming,
            dashboard_address: dashboard.local_addr().map_err(page)?,
            dashboard,
        })
    }
}

/// Opens the log and starts its writer, which keeps the state directory locked until the last batch is on disk.
fn open_log(state_dir: StateDir, config: &ControllerConfig) -> Result<(Member, Writer), StartError> {
    let mut log = DiskLog::open(&state_dir.raft())?;
    let member = Member::new(MemberConfig::new(MEMBER, vec![MEMBER], config.seed), &mut log)
        .map_err(|error| StartError::Member { path: state_dir.raft(), source: error.into() })?;
    let writer = Writer::start(log, state_dir);
    Ok((member, writer.map_err(|source| StartError::Thread { purpose: "the Raft log", source })?))
}

fn open_store(config: &ControllerConfig) -> Result<(Store, Pins), StartError> {
    let opened = Store::open(&config.store).and_then(|store| Ok((store.clone(), store.pins(&config.state)?)));
    opened.map_err(|error| match error {
        StoreError::NewerStore { path, found, known } => StartError::NewerStore { path, found, known },
        StoreError::Io { path, source, .. } => not_writable(&path, "--store", source),
        other => StartError::Store(other),
    })
}

fn is_copy(state: &Path) -> Result<bool, StartError> {
    let origin = Origin::new(state);
    let copy = origin.is_copy().map_err(|source| StartError::Unreadable { path: origin.path().to_owned(), source })?;
    if copy {
        tracing::warn!(path = %state.display(), "this state directory is a copy, as from a backup; a new incarnation of the cluster starts");
    }
    Ok(copy)
}

fn not_writable(path: &Path, flag: &'static str, source: std::io::Error) -> StartError {
    StartError::NotWritable { path: path.to_owned(), flag, source }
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

/// Updates the gRPC health service: it reports "serving" only while this member leads with a quorum.
async fn report_health(health: HealthReporter, mut leading: watch::Receiver<bool>) {
    loop {
        let status = if *leading.borrow_and_update() { ServingStatus::Serving } else { ServingStatus::NotServing };
        for service in ["", "bellows.operator.v1.Operator", "bellows.node.v1.Nodes"] {
            health.set_service_status(service, status).await;
        }
        if leading.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
