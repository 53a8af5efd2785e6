//! A controller without logic: tests send and receive its messages, over real TLS and gRPC.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bellows_image::Store;
use bellows_proto::node::nodes_server::{Nodes, NodesServer};
use bellows_proto::node::{
    Call, CallReply, FetchBlobRequest, FromAgent, Greeting, Hello, JoinRequest, JoinResponse, Open, Refusal,
    ReplicaReport, Report, ToAgent, from_agent, to_agent,
};
use bellows_proto::types::{BlobChunk, Fence};
use rcgen::{BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, IsCa, Issuer, KeyPair};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_stream::{Stream, StreamExt};
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status, Streaming};

use super::TIMEOUT;

pub struct FakeSession {
    /// The first message of the agent.
    pub open: Open,
    pub up: mpsc::Receiver<FromAgent>,
    pub down: mpsc::Sender<Result<ToAgent, Status>>,
}

pub struct CallStream {
    pub up: mpsc::Receiver<CallReply>,
    pub down: mpsc::Sender<Result<Call, Status>>,
}

pub struct FakeController {
    pub address: String,
    pub token: String,
    pub joins: Arc<AtomicU32>,
    sessions: Mutex<mpsc::Receiver<FakeSession>>,
    calls: Mutex<mpsc::Receiver<CallStream>>,
}

struct Service {
    authority: Issuer<'static, KeyPair>,
    authority_pem: String,
    store: Option<Store>,
    joins: Arc<AtomicU32>,
    sessions: mpsc::Sender<FakeSession>,
    calls: mpsc::Sender<CallStream>,
}

impl FakeController {
    /// Listens on a free loopback port and serves the blobs of this store.
    pub async fn start(store: Option<Store>) -> Self {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.distinguished_name.push(DnType::CommonName, "test authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let certificate = params.self_signed(&key).expect("a certificate");
        let (authority_pem, fingerprint) = (certificate.pem(), hex::encode(Sha256::digest(certificate.der())));
        let authority = Issuer::new(params, key);
        let server_key = KeyPair::generate().expect("a key");
        let server = CertificateParams::new(vec!["bellows-controller".to_owned()]).expect("parameters");
        let server = server.signed_by(&server_key, &authority).expect("a certificate");
        let tls = ServerTlsConfig::new()
            .identity(Identity::from_pem(server.pem() + &authority_pem, server_key.serialize_pem()))
            .client_ca_root(Certificate::from_pem(&authority_pem))
            .client_auth_optional(true);
        let (session_sender, sessions) = mpsc::channel(8);
        let (call_sender, calls) = mpsc::channel(8);
        let joins = Arc::new(AtomicU32::new(0));
        let service = Service {
            authority,
            authority_pem,
            store,
            joins: joins.clone(),
            sessions: session_sender,
            calls: call_sender,
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = format!("https://{}", listener.local_addr().expect("an address"));
        let server = Server::builder().tls_config(tls).expect("TLS").add_service(NodesServer::new(service));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let token = format!("bellows1.secret.{fingerprint}");
        Self { address, token, joins, sessions: Mutex::new(sessions), calls: Mutex::new(calls) }
    }

    /// Waits for the next session of an agent and its Open message.
    pub async fn session(&self) -> FakeSession {
        let mut session = with_timeout(self.sessions.lock().await.recv()).await.expect("the server runs");
        match session.next().await.body {
            Some(from_agent::Body::Open(open)) => session.open = open,
            other => panic!("open expected, not {other:?}"),
        }
        session
    }

    /// Waits for the next session, greets, and returns the hello.
    pub async fn greet(&self, fence: Fence, number: u64) -> (FakeSession, Hello) {
        let mut session = self.session().await;
        session.send_body(greeting(fence, number)).await;
        match session.next().await.body {
            Some(from_agent::Body::Hello(hello)) => (session, hello),
            other => panic!("hello expected, not {other:?}"),
        }
    }

    pub async fn calls(&self) -> CallStream {
        with_timeout(self.calls.lock().await.recv()).await.expect("the server runs")
    }
}

pub fn greeting(fence: Fence, session: u64) -> to_agent::Body {
    to_agent::Body::Greeting(Greeting {
        wants_images: true,
        fence: Some(fence),
        session,
        cluster: "test".to_owned(),
        heartbeat_ms: 50,
        leadership: 0,
        restored_unix_ms: 0,
        wants_summaries: true,
        revocations_version: None,
        wants_statistics: true,
        capabilities: Vec::new(),
        feature_level: bellows_types::feature_level::LATEST,
    })
}

pub fn refusal(retry: bool, leader: &str) -> to_agent::Body {
    let text = "refused by the test".to_owned();
    to_agent::Body::Refusal(Refusal { text, retry, leader_address: leader.to_owned() })
}

impl FakeSession {
    pub async fn send_body(&self, body: to_agent::Body) {
        self.send(ToAgent { body: Some(body) }).await;
    }

    pub async fn send(&self, message: ToAgent) {
        self.down.send(Ok(message)).await.expect("the agent receives it");
    }

    /// Answers each summary with a request for all reports, so that tests see steady replicas too.
    pub async fn next(&mut self) -> FromAgent {
        let message = with_timeout(self.up.recv()).await.expect("the agent sends a message");
        if matches!(&message.body, Some(from_agent::Body::Report(report)) if report.summary.is_some()) {
            let body = Some(to_agent::Body::InventoryRequest(Default::default()));
            // The agent may have closed the session since.
            drop(self.down.send(Ok(ToAgent { body })).await);
        }
        message
    }

    /// Waits for a report that meets the condition.
    pub async fn wait_for_report(&mut self, wanted: impl Fn(&Report) -> bool) -> Report {
        let found = async {
            loop {
                if let Some(from_agent::Body::Report(report)) = self.next().await.body
                    && wanted(&report)
                {
                    return report;
                }
            }
        };
        with_timeout(found).await
    }

    /// Waits until this replica is reported to meet the condition.
    pub async fn wait_for_replica(&mut self, counter: u64, wanted: impl Fn(&ReplicaReport) -> bool) -> ReplicaReport {
        let is = |replica: &&ReplicaReport| replica.id.is_some_and(|id| id.counter == counter) && wanted(replica);
        let report = self.wait_for_report(|report| report.replicas.iter().any(|replica| is(&replica))).await;
        report.replicas.iter().find(is).cloned().expect("it was there a moment ago")
    }
}

pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("it finishes within the timeout")
}

type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Rejects callers without a client certificate.
fn require_certificate<T>(request: &Request<T>) -> Result<(), Status> {
    match request.peer_certs() {
        Some(certificates) if !certificates.is_empty() => Ok(()),
        _ => Err(Status::unauthenticated("no certificate was shown")),
    }
}

async fn forward<T: Send + 'static>(
    mut from: impl tokio_stream::Stream<Item = Result<T, Status>> + Unpin,
    to: mpsc::Sender<T>,
) {
    while let Some(Ok(message)) = from.next().await {
        if to.send(message).await.is_err() {
            return;
        }
    }
}

#[tonic::async_trait]
impl Nodes for Service {
    async fn renew_certificate(
        &self,
        _: Request<bellows_proto::node::RenewCertificateRequest>,
    ) -> Result<Response<bellows_proto::node::RenewCertificateResponse>, Status> {
        Err(Status::unimplemented("tested with a real controller"))
    }

    type SessionStream = ReceiverStream<Result<ToAgent, Status>>;
    type CallsStream = ReceiverStream<Result<Call, Status>>;
    async fn locate_image(
        &self,
        _: Request<bellows_proto::node::LocateImageRequest>,
    ) -> Result<Response<bellows_proto::node::LocateImageResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    type WatchCertificatesStream = tokio_stream::Empty<Result<bellows_proto::node::CertificatesUpdate, Status>>;

    async fn watch_certificates(
        &self,
        _: Request<Streaming<bellows_proto::node::CertificatesReport>>,
    ) -> Result<Response<Self::WatchCertificatesStream>, Status> {
        Err(Status::unimplemented("this controller has no certificates"))
    }

    type FetchBlobStream = Streamed<BlobChunk>;

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        self.joins.fetch_add(1, Ordering::SeqCst);
        if request.token != "secret" {
            return Err(Status::permission_denied("the token is not known"));
        }
        let der = request.certificate_request_der.into();
        let csr = CertificateSigningRequestParams::from_der(&der)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.distinguished_name.push(DnType::CommonName, "node:5");
        let certificate = params.signed_by(&csr.public_key, &self.authority).expect("a certificate");
        Ok(Response::new(JoinResponse {
            range: String::new(),
            node: 5,
            certificate_pem: certificate.pem(),
            authority_pem: self.authority_pem.clone(),
            cluster: "test".to_owned(),
        }))
    }

    async fn session(&self, request: Request<Streaming<FromAgent>>) -> Result<Response<Self::SessionStream>, Status> {
        require_certificate(&request)?;
        let ((up_sender, up), (down, down_receiver)) = (mpsc::channel(1_024), mpsc::channel(1_024));
        // Reports of images and statistics come at any time, also before the hello.
        let is_expected = |message: &Result<FromAgent, Status>| {
            let body = message.as_ref().ok().and_then(|message| message.body.as_ref());
            !matches!(body, Some(from_agent::Body::Images(_) | from_agent::Body::Statistics(_)))
        };
        tokio::spawn(forward(request.into_inner().filter(is_expected), up_sender));
        self.sessions
            .send(FakeSession { open: Open::default(), up, down })
            .await
            .map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(ReceiverStream::new(down_receiver)))
    }

    async fn calls(&self, request: Request<Streaming<CallReply>>) -> Result<Response<Self::CallsStream>, Status> {
        require_certificate(&request)?;
        let ((up_sender, up), (down, down_receiver)) = (mpsc::channel(1_024), mpsc::channel(1_024));
        // Changes of the list of logs come at any time, and belong to no call.
        let mut is_first = true;
        let is_expected = move |reply: &Result<CallReply, Status>| {
            std::mem::take(&mut is_first) || !reply.as_ref().is_ok_and(|reply| reply.id == 0)
        };
        tokio::spawn(forward(request.into_inner().filter(is_expected), up_sender));
        self.calls.send(CallStream { up, down }).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(ReceiverStream::new(down_receiver)))
    }

    async fn fetch_blob(&self, request: Request<FetchBlobRequest>) -> Result<Response<Self::FetchBlobStream>, Status> {
        require_certificate(&request)?;
        let digest = request.into_inner().digest.parse().map_err(|_| Status::invalid_argument("no digest"))?;
        let store = self.store.as_ref().ok_or_else(|| Status::not_found("no such blob"))?;
        let mut file = store.open_blob(&digest).map_err(|error| Status::not_found(error.to_string()))?;
        let mut bytes = Vec::new();
        std::io::Read::read_to_end(&mut file, &mut bytes).map_err(|error| Status::internal(error.to_string()))?;
        let chunks: Vec<_> = bytes.chunks(1_000).map(|chunk| Ok(BlobChunk { data: chunk.to_vec() })).collect();
        Ok(Response::new(Box::pin(tokio_stream::iter(chunks))))
    }

    async fn join_member(
        &self,
        _: Request<bellows_proto::node::JoinMemberRequest>,
    ) -> Result<Response<bellows_proto::node::JoinMemberResponse>, Status> {
        Err(Status::unimplemented("tested with a real controller"))
    }

    type WatchMembersStream = tonic::codegen::BoxStream<bellows_proto::node::MemberAddresses>;

    async fn watch_members(
        &self,
        _: Request<bellows_proto::node::WatchMembersRequest>,
    ) -> Result<Response<Self::WatchMembersStream>, Status> {
        Err(Status::unimplemented("tested with a real controller"))
    }

    type WatchSecretsStream = tonic::codegen::BoxStream<bellows_proto::node::AppSecrets>;

    async fn watch_secrets(
        &self,
        _: Request<bellows_proto::node::WatchSecretsRequest>,
    ) -> Result<Response<Self::WatchSecretsStream>, Status> {
        Err(Status::unimplemented("tested with a real controller"))
    }
}
