//! Client of the controller: finds the credential, connects, retries, and follows the leader.
//!
//! Every request can be retried: reads change nothing, and changes carry an idempotency key that is the same for all attempts.

mod certificates;
pub mod contexts;
mod credential;
mod status;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use bellows_appfile::units;
use bellows_client::Credential;
use bellows_client::{
    DialError, MEMBERS_HEADER, WARNING_HEADER, cause, connect_any, endpoint, handshake, is_certificate_error,
    is_unanswered, leader_address, mutual_tls, with_scheme,
};
use bellows_proto::access::access_client::AccessClient;
use bellows_proto::operator::StatusRequest;
use bellows_proto::operator::operator_client::OperatorClient;
use bellows_types::feature_level;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;

pub use status::failure;

/// How long a request is retried. A restart of the controller or an election takes up to two seconds.
const RETRY_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a controller that accepted a request may take to answer. Changes wait for a quorum, which takes seconds at most.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The same for requests that send a large file.
pub const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3_600);

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Longer than between servers: a command may share a slow line with an upload.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// Lists come in one message: 100,000 replicas of some 300 bytes are 30 MiB.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

#[derive(Clone)]
pub struct Connection {
    credential: Credential,
    path: PathBuf,
    /// The one in use comes first.
    controllers: Vec<(String, Endpoint)>,
    /// Connected by the first request.
    channel: Option<Channel>,
    /// The handshake has passed with one of the controllers.
    has_checked_level: bool,
    named_tenant: Option<String>,
    response_timeout: Duration,
    /// Unset with JSON output, where standard error has only the document of an error.
    prints_warnings: bool,
}

impl Connection {
    /// Loads the credential. The first request opens the connection.
    pub fn open(globals: &Globals) -> Result<Self, Failure> {
        let (credential, path) = credential::find(globals)?;
        let addresses = [std::slice::from_ref(&credential.controller), &credential.members].concat();
        let mut connection = Self {
            credential,
            path,
            controllers: Vec::new(),
            channel: None,
            has_checked_level: false,
            named_tenant: globals.named_tenant.clone(),
            response_timeout: RESPONSE_TIMEOUT,
            prints_warnings: !globals.json(),
        };
        for address in addresses {
            connection.add_controller(&address).map_err(|error| credential::invalid(&connection.path, &error))?;
        }
        Ok(connection)
    }

    /// Fails a request if the controller does not answer within this time.
    pub fn set_response_timeout(&mut self, timeout: Duration) {
        self.response_timeout = timeout;
    }

    /// Returns `--tenant`. Without it the text is empty, and the controller chooses.
    pub fn named_tenant(&self) -> String {
        self.named_tenant.clone().unwrap_or_default()
    }

    pub fn credential(&self) -> &Credential {
        &self.credential
    }

    /// The controller's address as `https://host:port`.
    pub fn address(&self) -> &str {
        &self.controllers[0].0
    }

    /// Sends a request and retries it while no controller answers. Follows redirects to the leader.
    pub async fn call<T>(
        &mut self,
        request: impl AsyncFn(&mut OperatorClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.retry(async |channel| request(&mut operator_client(channel)).await).await
    }

    /// The same for users, tokens, quotas and the audit log.
    pub async fn call_access<T>(
        &mut self,
        request: impl AsyncFn(&mut AccessClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.retry(async |channel| {
            request(&mut AccessClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)).await
        })
        .await
    }

    async fn retry<T>(&mut self, request: impl AsyncFn(Channel) -> Result<Response<T>, Status>) -> Result<T, Failure> {
        let started = Instant::now();
        loop {
            let response = match self.channel().await {
                Ok(channel) => tokio::time::timeout(self.response_timeout, request(channel)).await,
                Err(status) => Ok(Err(status)),
            };
            let status = match response {
                Ok(Ok(response)) => {
                    self.learn_members(response.metadata());
                    self.print_warning(response.metadata());
                    return Ok(response.into_inner());
                }
                Ok(Err(status)) => status,
                Err(_) => return Err(self.no_response()),
            };
            let retry = is_unanswered(&status) && !is_certificate_error(&status);
            if !retry || started.elapsed() + RETRY_DELAY > RETRY_TIMEOUT {
                return Err(self.failure(&status, started.elapsed()));
            }
            self.move_on(&status)?;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Sends a request that must not be repeated. Make another call first, which finds the leader.
    pub async fn call_once<T>(
        &mut self,
        request: impl AsyncFnOnce(&mut OperatorClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let started = Instant::now();
        let mut client = self.connect().await.map_err(|status| self.failure(&status, started.elapsed()))?;
        match tokio::time::timeout(self.response_timeout, request(&mut client)).await {
            Ok(response) => {
                response.map(Response::into_inner).map_err(|status| self.failure(&status, started.elapsed()))
            }
            Err(_) => Err(self.no_response()),
        }
    }

    /// Returns a client of the first controller that answers.
    pub async fn connect(&mut self) -> Result<OperatorClient<Channel>, Status> {
        self.channel().await.map(operator_client)
    }

    async fn channel(&mut self) -> Result<Channel, Status> {
        if let Some(channel) = &self.channel {
            return Ok(channel.clone());
        }
        let endpoints: Vec<_> = self.controllers.iter().map(|(_, endpoint)| endpoint.clone()).collect();
        let (index, channel) = connect_any(&endpoints).await?;
        self.controllers.rotate_left(index);
        if !self.has_checked_level {
            tokio::time::timeout(self.response_timeout, check_level(channel.clone()))
                .await
                .map_err(|_| Status::unavailable("it accepted the connection, but did not answer"))??;
            self.has_checked_level = true;
        }
        Ok(self.channel.insert(channel).clone())
    }

    /// Returns a client of the same controller that opens a TCP connection of its own.
    pub fn separate(&self) -> Self {
        Self { channel: None, ..self.clone() }
    }

    /// Makes the next request try this controller first.
    pub fn prefer(&mut self, address: &str) -> Result<(), DialError> {
        let index = self.add_controller(address)?;
        self.controllers.rotate_left(index);
        self.channel = None;
        Ok(())
    }

    /// Returns its position in the list.
    fn add_controller(&mut self, address: &str) -> Result<usize, DialError> {
        let (address, Credential { authority_pem, certificate_pem, key_pem, .. }) =
            (with_scheme(address), &self.credential);
        if let Some(index) = self.controllers.iter().position(|(known, _)| *known == address) {
            return Ok(index);
        }
        let endpoint = endpoint(&address, mutual_tls(authority_pem, certificate_pem, key_pem))?;
        self.controllers.push((address, endpoint.keep_alive_timeout(PING_TIMEOUT)));
        Ok(self.controllers.len() - 1)
    }

    /// Takes over the list of controllers in a response, also for later commands.
    fn learn_members(&mut self, headers: &MetadataMap) {
        let Some(list) = headers.get(MEMBERS_HEADER).and_then(|list| list.to_str().ok()) else { return };
        if !list.split(',').eq(&self.credential.members) {
            self.credential.members =
                list.split(',').filter(|address| self.add_controller(address).is_ok()).map(str::to_owned).collect();
            if let Err(error) = credential::store_members(&self.path, &self.credential.members) {
                tracing::debug!(%error, "the credential is read-only, and keeps its list of controllers");
            }
        }
    }

    /// Prints only the first warning, because each response of a command repeats it.
    fn print_warning(&self, headers: &MetadataMap) {
        static PRINTED: std::sync::Once = std::sync::Once::new();
        let warning = headers.get(WARNING_HEADER).and_then(|warning| warning.to_str().ok());
        if let Some(warning) = warning.filter(|_| self.prints_warnings) {
            PRINTED.call_once(|| crate::message!("warning: {warning}"));
        }
    }

    fn no_response(&self) -> Failure {
        let timeout = units::show_ms(self.response_timeout.as_millis() as u64);
        let message =
            format!("the controller at {} accepted the request, but did not answer within {timeout}", self.address());
        Failure::new(FailureKind::TimedOut, message).hint(
            "check the controller's log and the other controllers; a change may still take effect: `bellows apps` shows it",
        )
    }

    /// Selects the leader if the error names another one, else the next controller.
    fn move_on(&mut self, status: &Status) -> Result<(), Failure> {
        let next = || self.controllers[1 % self.controllers.len()].0.clone();
        let address = leader_address(status).filter(|leader| leader != self.address()).unwrap_or_else(next);
        self.prefer(&address)
            .map_err(|error| Failure::failed(format!("the controller returned an invalid leader address: {error}")))
    }

    /// Converts the error of a request that was tried for this long.
    pub fn failure(&self, status: &Status, tried_for: Duration) -> Failure {
        if !is_unanswered(status) {
            return failure(status);
        }
        // The controller works. Its message names what it cannot reach: a quorum, the leader, an agent.
        if self.channel.is_some() && !status::is_broken(status) {
            let message = format!("{} (reported by the controller at {})", status.message(), self.address());
            return Failure::new(FailureKind::Unreachable, message);
        }
        certificates::expired_credential(&self.credential, &self.path)
            .or_else(|| certificates::rejected(status, self.address()))
            .unwrap_or_else(|| self.unreachable(status, tried_for))
    }

    fn unreachable(&self, status: &Status, tried_for: Duration) -> Failure {
        let addresses: Vec<_> = self.controllers.iter().map(|(address, _)| address.as_str()).collect();
        let addresses = addresses.join(", ");
        let tried_for = units::show_ms(tried_for.as_millis() as u64);
        let message = format!("no controller answers at {addresses} (tried for {tried_for}): {}", cause(status));
        Failure::new(FailureKind::Unreachable, message)
            .hint("is it running? Start it with `bellows dev` or `bellows controller`, or check the firewall and the address in the credential file")
    }
}

/// Refuses a cluster that is too old. It would drop the fields that it does not know, and do something else than asked.
async fn check_level(channel: Channel) -> Result<(), Status> {
    let level = match handshake::exchange(channel.clone()).await? {
        Some(level) => level,
        None => match operator_client(channel).status(StatusRequest {}).await {
            Ok(status) => feature_level::of_peer(0, &status.into_inner().version),
            // `bellows member ls` must work without a leader, and a token may lack the right to read.
            Err(_) => return Ok(()),
        },
    };
    feature_level::check("the leader", level).map_err(|error| Status::failed_precondition(error.to_string()))
}

fn operator_client(channel: Channel) -> OperatorClient<Channel> {
    OperatorClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

/// Sets `tenant`. A credential that cannot be read is reported by the commands that need one.
pub fn select_tenant(globals: &mut Globals) {
    let named = globals.named_tenant.clone().filter(|tenant| !tenant.is_empty());
    if let Some(tenant) = named.or_else(|| credential::find(globals).ok()?.0.tenant) {
        globals.tenant = tenant;
    }
}

/// Returns a random key. The controller applies a change once, however often a request with this key arrives.
pub fn idempotency_key() -> String {
    format!("cli-{:032x}", rand::random::<u128>())
}
