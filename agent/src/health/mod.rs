//! Runs health checks, from the container's network namespace or by a program in the container. The core schedules and judges them.

mod http;
mod program;

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::{CheckOutcome, Probe, ReplicaId};
use bellows_proto::types::check::How;
use bellows_proto::types::{AppSpec, Check, HttpCheck, TcpCheck};
use bellows_types::app::WarmUpRequest;
use bellows_types::error_chain;
use tokio::net::{TcpSocket, TcpStream};

use self::http::CheckRedirect;
use crate::images::Images;
use crate::replicas::containers::{ContainerRuntime, container_id};
use crate::replicas::mounts::ReplicaMounts;

/// As in Kubernetes.
const MAX_REDIRECTS: u32 = 10;
const WARM_UP_TIMEOUT_MS: u64 = 60_000;

pub(crate) struct HealthChecker {
    pub(crate) node: String,
    pub(crate) containers: Arc<dyn ContainerRuntime>,
    pub(crate) images: Arc<Images>,
    pub(crate) mounts: Arc<ReplicaMounts>,
}

/// Why a check did not pass.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CheckError {
    /// The replica failed it.
    Failed(String),
    /// This node could not run it, which says nothing about the replica.
    NotRun(String),
}

impl From<std::io::Error> for CheckError {
    fn from(error: std::io::Error) -> Self {
        Self::NotRun(error.to_string())
    }
}

impl HealthChecker {
    /// Runs one check of a spec. A failure of the node itself is logged and is not a failure of the replica.
    pub(crate) async fn check(
        &self,
        replica: ReplicaId,
        attempt: u32,
        probe: Probe,
        spec: &Arc<AppSpec>,
    ) -> CheckOutcome {
        match self.try_check(replica, attempt, probe, spec).await {
            Ok(warning) => warning.map_or(CheckOutcome::Passed, CheckOutcome::PassedWithWarning),
            Err(CheckError::Failed(message)) => CheckOutcome::Failed(message),
            Err(CheckError::NotRun(error)) => {
                tracing::warn!(%replica, attempt, probe = probe.name(), error, "cannot run a health check");
                CheckOutcome::NotRun
            }
        }
    }

    /// Sends a warm-up request and reads the whole response.
    pub(crate) async fn warm_up(
        &self,
        replica: ReplicaId,
        attempt: u32,
        request: &WarmUpRequest,
    ) -> Result<(), String> {
        let exchange = async {
            let stream = self.connect(replica, attempt, request.port.into()).await?;
            http::warm_up(stream, request).await.map_err(CheckError::Failed)
        };
        within(WARM_UP_TIMEOUT_MS, exchange)
            .await
            .map_err(|(CheckError::Failed(message) | CheckError::NotRun(message))| message)
    }

    /// A check may pass with a warning.
    async fn try_check(
        &self,
        replica: ReplicaId,
        attempt: u32,
        probe: Probe,
        spec: &Arc<AppSpec>,
    ) -> Result<Option<String>, CheckError> {
        let health = spec.health.clone().unwrap_or_default();
        let check = match probe {
            Probe::Startup => health.startup,
            Probe::Liveness => health.liveness,
            Probe::Readiness => health.readiness,
        };
        let Some(Check { how: Some(how), timeout_ms, .. }) = check else {
            let message = "the app has no such check, or it is of a kind that this agent does not know";
            return Err(CheckError::NotRun(message.to_owned()));
        };
        match how {
            How::Tcp(TcpCheck { port }) => {
                within(timeout_ms, async { self.connect(replica, attempt, port).await.map(|_| None) }).await
            }
            How::Http(check) => within(timeout_ms, self.check_http(replica, attempt, check)).await,
            // The timeout is for the program, not for the launcher that starts it.
            How::Exec(check) => {
                let program = self.start_program(replica, attempt, check.command, spec).await?;
                within(timeout_ms, program::wait_for_exit(program)).await.map(|()| None)
            }
        }
    }

    async fn check_http(
        &self,
        replica: ReplicaId,
        attempt: u32,
        mut check: HttpCheck,
    ) -> Result<Option<String>, CheckError> {
        for _ in 0..=MAX_REDIRECTS {
            let stream = self.connect(replica, attempt, check.port).await?;
            match http::get(stream, &check).await.map_err(CheckError::Failed)? {
                None => return Ok(None),
                Some(CheckRedirect::Elsewhere(url)) => {
                    return Ok(Some(format!(
                        "passes without following a redirect to {url:.200}, which is another host or not plain HTTP"
                    )));
                }
                Some(CheckRedirect::Here(next)) => check = next,
            }
        }
        Err(CheckError::Failed(format!("more than {MAX_REDIRECTS} redirects")))
    }

    /// Connects to the replica's own address from its network namespace. An app that listens only on its loopback is not reached, as by clients.
    async fn connect(&self, replica: ReplicaId, attempt: u32, port: u32) -> Result<TcpStream, CheckError> {
        let id = container_id(replica, attempt);
        let port = u16::try_from(port).map_err(|_| CheckError::Failed(format!("{port} is not a port number")))?;
        let opened = self.containers.socket(&id).and_then(|socket| Ok((socket, self.containers.address(&id)?)));
        let (socket, address) = opened.map_err(|error| CheckError::NotRun(error_chain(&error)))?;
        let socket = TcpSocket::from_std_stream(std::net::TcpStream::from(socket));
        let connected = socket.connect(SocketAddrV4::new(address, port).into()).await;
        connected.map_err(|error| CheckError::Failed(error.to_string()))
    }
}

async fn within<T>(timeout_ms: u64, check: impl Future<Output = Result<T, CheckError>>) -> Result<T, CheckError> {
    match tokio::time::timeout(Duration::from_millis(timeout_ms), check).await {
        Ok(result) => result,
        Err(_) => Err(CheckError::Failed(format!("no answer within {timeout_ms} ms"))),
    }
}
