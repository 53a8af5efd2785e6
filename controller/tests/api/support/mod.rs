//! A controller in a temporary directory, an operator's client and a simulated agent.

pub mod accounts;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellows_client::Credential;
use bellows_controller::{Controller, ControllerConfig, PermittedOption, PermittedOptions, Rules, StartError};
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{self as node, FromAgent, ToAgent};
use bellows_proto::operator::operator_client::OperatorClient;
use bellows_proto::operator::{self as operator};
use bellows_proto::types;
use bellows_types::feature_level;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Status, Streaming};

/// Time limit of each step. A test that reaches it has failed.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Panics when the future takes longer than `TIMEOUT`.
pub async fn within_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("{what} did not happen within {TIMEOUT:?}"))
}

pub struct TestController {
    dir: TempDir,
    pub controller: Controller,
}

pub fn config(dir: &Path) -> ControllerConfig {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    ControllerConfig {
        pools: Vec::new(),
        state: dir.join("state"),
        listen: any,
        dashboard: any,
        store: dir.join("store"),
        cluster: "test".to_owned(),
        advertise: vec!["127.0.0.1".to_owned()],
        permitted: PermittedOptions {
            capabilities: vec![PermittedOption { tenant: Some("trusted".to_owned()), name: "sys_ptrace".to_owned() }],
            calls: vec![PermittedOption { tenant: None, name: "kcmp".to_owned() }],
            ..PermittedOptions::default()
        },
        join: Vec::new(),
        token: None,
        feature_level: feature_level::LATEST,
        range: None,
        election_timeout: bellows_controller::DEFAULT_ELECTION_TIMEOUT,
        seed: 1,
        rules: Rules::default(),
        dashboard_certificate: None,
        certificate_life: bellows_controller::DEFAULT_CERTIFICATE_LIFE,
    }
}

impl TestController {
    pub async fn new() -> Self {
        Self::within(tempfile::tempdir().expect("a temporary directory")).await
    }

    async fn within(dir: TempDir) -> Self {
        let controller = Controller::start(config(dir.path())).await.expect("the controller starts");
        Self { dir, controller }
    }

    /// Starts another controller of this cluster.
    pub async fn add_follower(&self) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let created = self.operator().await.create_member_token(operator::CreateMemberTokenRequest::default()).await;
        let token = Some(created.expect("a token").into_inner().token);
        let config =
            ControllerConfig { join: vec![self.credential().controller], token, seed: 2, ..config(dir.path()) };
        Self { dir, controller: Controller::start(config).await.expect("the controller joins") }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Stops the controller as `kill -9` does, and starts it again. The directory is unlocked when the last batch is written.
    pub async fn killed_and_restarted(self) -> Self {
        let Self { dir, controller } = self;
        drop(controller);
        let started = within_timeout("the restart", async {
            loop {
                match Controller::start(config(dir.path())).await {
                    Err(StartError::StateDirInUse { .. }) => tokio::task::yield_now().await,
                    started => return started,
                }
            }
        });
        let controller = started.await.expect("the controller starts again");
        Self { dir, controller }
    }

    /// Stops the controller, copies its state directory and starts it again.
    pub async fn backed_up(self, backup: &Path) -> Self {
        let Self { dir, controller } = self;
        controller.shutdown().await;
        copy_dir(&dir.path().join("state"), backup);
        Self::within(dir).await
    }

    /// Stops the controller, replaces its state directory by a copy and starts it again.
    pub async fn restored_from(self, backup: &Path) -> Self {
        let Self { dir, controller } = self;
        controller.shutdown().await;
        let state = dir.path().join("state");
        std::fs::remove_dir_all(&state).expect("removable");
        copy_dir(backup, &state);
        Self::within(dir).await
    }

    pub fn credential(&self) -> Credential {
        Credential::load(self.controller.credential_path()).expect("the credential")
    }

    pub async fn operator(&self) -> OperatorClient<Channel> {
        let credential = self.credential();
        let identity = Identity::from_pem(&credential.certificate_pem, &credential.key_pem);
        OperatorClient::new(self.channel(Some(identity)).await)
    }

    pub async fn channel(&self, identity: Option<Identity>) -> Channel {
        let credential = self.credential();
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(&credential.authority_pem))
            .domain_name("bellows-controller");
        let tls = match identity {
            Some(identity) => tls.identity(identity),
            None => tls,
        };
        let endpoint = Endpoint::from_shared(credential.controller).expect("an address").tls_config(tls);
        within_timeout("connecting", endpoint.expect("sound TLS").connect()).await.expect("connected")
    }

    pub async fn token(&self) -> String {
        self.controller.create_token(Duration::from_secs(60)).await.expect("a token")
    }

    /// Adds a node.
    pub async fn join(&self, name: &str) -> Joined {
        let token = self.token().await;
        let secret = token.split('.').nth(1).expect("bellows1.secret.fingerprint").to_owned();
        self.try_join(name, &secret).await.expect("joined")
    }

    pub async fn try_join(&self, name: &str, secret: &str) -> Result<Joined, Status> {
        let key = rcgen::KeyPair::generate().expect("a key");
        let request = rcgen::CertificateParams::new(Vec::new()).expect("no names").serialize_request(&key);
        let request = node::JoinRequest {
            token: secret.to_owned(),
            name: name.to_owned(),
            machine: format!("machine-of-{name}"),
            labels: Default::default(),
            certificate_request_der: request.expect("a request").der().to_vec(),
            used_ranges: vec![USED_RANGE.to_owned()],
            protocol: bellows_proto::PROTOCOL,
            renews_certificate: true,
        };
        let mut client = NodesClient::new(self.channel(None).await);
        let response = within_timeout("joining", client.join(request)).await?.into_inner();
        let identity = Identity::from_pem(&response.certificate_pem, key.serialize_pem());
        Ok(Joined { node: response.node, machine: format!("machine-of-{name}"), identity, key, response })
    }

    /// Registers an image with one layer and returns its digest.
    pub async fn load_image(&self, name: &str) -> String {
        let mut client = self.operator().await;
        let layer = put_blob(&mut client, b"no real layer").await;
        let config = put_blob(&mut client, b"{}").await;
        let manifest =
            format!(r#"{{"schemaVersion":2,"config":{{"digest":"{config}"}},"layers":[{{"digest":"{layer}"}}]}}"#);
        let digest = put_blob(&mut client, manifest.as_bytes()).await;
        let request =
            operator::RegisterImageRequest { name: name.to_owned(), digest: digest.clone(), ..Default::default() };
        client.register_image(request).await.expect("registered");
        digest
    }

    pub fn stored_blobs(&self) -> usize {
        std::fs::read_dir(self.path().join("store/blobs/sha256")).expect("the store").count()
    }

    pub fn state(&self) -> PathBuf {
        self.path().join("state")
    }
}

/// Copies a directory as backup programs do, with its modes and times.
fn copy_dir(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp").arg("-a").args([from, to]).status().expect("cp can be executed");
    assert!(copied.success());
}

pub fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

pub async fn put_blob(client: &mut OperatorClient<Channel>, bytes: &[u8]) -> String {
    let digest = digest_of(bytes);
    try_put_blob(client, &digest, bytes).await.expect("stored");
    digest
}

pub async fn try_put_blob(client: &mut OperatorClient<Channel>, digest: &str, bytes: &[u8]) -> Result<(), Status> {
    use operator::put_blob_request::Body;
    let digest = operator::PutBlobRequest { body: Some(Body::Digest(digest.to_owned())) };
    let data = bytes.chunks(5).map(|chunk| operator::PutBlobRequest { body: Some(Body::Data(chunk.to_vec())) });
    let messages: Vec<_> = std::iter::once(digest).chain(data).collect();
    client.put_blob(tokio_stream::iter(messages)).await.map(|_| ())
}

/// Returns a valid spec.
pub fn spec(name: &str, image: &str, replicas: u32) -> types::AppSpec {
    types::AppSpec {
        name: name.to_owned(),
        image: image.to_owned(),
        resources: Some(types::Resources { cpu_milli: 100, memory_bytes: 16 << 20 }),
        processes: 16,
        scratch_bytes: 16 << 20,
        log_bytes: 1 << 20,
        scale: Some(types::app_spec::Scale::Replicas(replicas)),
        stop_grace_ms: 1_000,
        drain_deadline_ms: 5_000,
        ..Default::default()
    }
}

pub fn apply(spec: types::AppSpec) -> operator::ApplyRequest {
    operator::ApplyRequest { spec: Some(spec), ..Default::default() }
}

pub fn scale(app: &str, replicas: u32) -> operator::ScaleRequest {
    operator::ScaleRequest { app: app.to_owned(), replicas, ..Default::default() }
}

pub struct Joined {
    pub node: u32,
    pub machine: String,
    pub identity: Identity,
    pub key: rcgen::KeyPair,
    pub response: node::JoinResponse,
}

/// A simulated agent that carries out orders at once and reports the result.
pub struct Agent {
    sender: mpsc::Sender<FromAgent>,
    stream: Streaming<ToAgent>,
    pub greeting: node::Greeting,
    pub specs: Vec<node::Spec>,
    replicas: Replicas,
}

type Replicas = BTreeMap<u64, node::ReplicaReport>;

fn from_agent(body: node::from_agent::Body) -> FromAgent {
    FromAgent { body: Some(body) }
}

pub fn open_message(machine: &str, fence: types::Fence) -> FromAgent {
    open_message_after(machine, fence, 0)
}

/// `leadership` is the number of the leader with that fence.
pub fn open_message_after(machine: &str, fence: types::Fence, leadership: u64) -> FromAgent {
    let protocol = bellows_proto::PROTOCOL;
    let (machine, fence) = (machine.to_owned(), Some(fence));
    let (boot, instance) = ("boot-1".to_owned(), format!("of {machine}"));
    from_agent(node::from_agent::Body::Open(node::Open {
        protocol,
        machine,
        fence,
        boot,
        instance,
        leadership,
        assignments: Some(Default::default()),
        ..Default::default()
    }))
}

/// Sends the messages and returns the first response.
pub async fn first_response(
    test: &TestController,
    joined: &Joined,
    words: Vec<FromAgent>,
) -> Option<node::to_agent::Body> {
    let mut client = NodesClient::new(test.channel(Some(joined.identity.clone())).await);
    let (sender, receiver) = mpsc::channel(16);
    let mut stream = client.session(ReceiverStream::new(receiver)).await.expect("a stream").into_inner();
    for word in words {
        sender.send(word).await.expect("an open stream");
    }
    within_timeout("an answer", stream.message()).await.expect("no error").and_then(|message| message.body)
}

impl Agent {
    pub async fn connect(test: &TestController, joined: &Joined) -> Self {
        Self::connect_with(test, joined, types::Fence::default(), Default::default(), None).await
    }

    /// Connects as an agent that keeps revocations, and has these.
    pub async fn connect_keeping(test: &TestController, joined: &Joined, kept: node::SignedRevocations) -> Self {
        Self::connect_with(test, joined, types::Fence::default(), Default::default(), Some(kept)).await
    }

    /// Connects again with the same replicas and the last fence.
    pub async fn reconnect(self, test: &TestController, joined: &Joined) -> Self {
        let fence = self.greeting.fence.expect("a fence");
        let mut agent = Self::connect_with(test, joined, fence, self.replicas, None).await;
        agent.report(0).await;
        agent
    }

    async fn connect_with(
        test: &TestController,
        joined: &Joined,
        fence: types::Fence,
        replicas: Replicas,
        revocations: Option<node::SignedRevocations>,
    ) -> Self {
        let mut client = NodesClient::new(test.channel(Some(joined.identity.clone())).await);
        let (sender, receiver) = mpsc::channel(64);
        let stream =
            within_timeout("the session", client.session(ReceiverStream::new(receiver))).await.expect("a session");
        let mut stream = stream.into_inner();
        sender.send(open_message(&joined.machine, fence)).await.expect("an open stream");
        let greeting =
            match within_timeout("the greeting", stream.message()).await.expect("no error").and_then(|m| m.body) {
                Some(node::to_agent::Body::Greeting(greeting)) => greeting,
                other => panic!("no greeting but {other:?}"),
            };
        if let Some(kept) = revocations {
            sender.send(from_agent(node::from_agent::Body::Revocations(kept))).await.expect("an open stream");
        }
        let hello = node::Hello {
            fence: greeting.fence,
            session: greeting.session,
            boot: "boot-1".to_owned(),
            capacity: Some(types::Resources { cpu_milli: 8_000, memory_bytes: 8 << 30 }),
            version: "test".to_owned(),
            feature_level: bellows_types::feature_level::LATEST,
            inventory: replicas.values().cloned().collect(),
            ..Default::default()
        };
        sender.send(from_agent(node::from_agent::Body::Hello(hello))).await.expect("an open stream");
        Self { sender, stream, greeting, specs: Vec::new(), replicas }
    }

    /// Waits for the next orders.
    pub async fn orders(&mut self) -> Vec<node::Order> {
        match self.next().await {
            Some(node::to_agent::Body::Orders(batch)) => {
                assert_eq!(batch.session, self.greeting.session);
                assert_eq!(batch.fence, self.greeting.fence);
                self.specs.extend(batch.specs);
                batch.orders
            }
            other => panic!("no orders but {other:?}"),
        }
    }

    /// Carries out the orders and reports the result.
    pub async fn carry_out(&mut self, orders: &[node::Order]) {
        use node::order::Action;
        let mut acknowledged = 0;
        for order in orders {
            acknowledged = acknowledged.max(order.sequence);
            let id = order.replica.expect("a replica");
            let report = match order.action.as_ref().expect("an action") {
                Action::Start(start) => started(id, order, start),
                action => {
                    let report = self.replicas.get(&id.counter).expect("a replica that was started").clone();
                    changed(report, action)
                }
            };
            let report = node::ReplicaReport {
                obeyed_fence: self.greeting.fence,
                obeyed_session: self.greeting.session,
                obeyed_sequence: order.sequence,
                ..report
            };
            self.replicas.insert(id.counter, report);
        }
        self.report(acknowledged).await;
    }

    pub async fn report(&mut self, acknowledged: u64) {
        let used = types::Resources { cpu_milli: 100, memory_bytes: 64 << 20 };
        let report = node::Report {
            summary: None,
            session: self.greeting.session,
            acknowledged,
            load: Some(node::NodeUse { used: Some(used), ..node::NodeUse::default() }),
            replicas: self.replicas.values().cloned().collect(),
            refused: Vec::new(),
            allowed: 0,
        };
        self.send(node::from_agent::Body::Report(report)).await;
    }

    pub async fn send(&mut self, body: node::from_agent::Body) {
        self.sender.send(from_agent(body)).await.expect("an open stream");
    }

    /// Waits for the next message, and skips those that the controller may send at any time.
    pub async fn next(&mut self) -> Option<node::to_agent::Body> {
        use node::to_agent::Body;
        loop {
            let message = within_timeout("a message", self.stream.message()).await.expect("no error");
            match message.and_then(|message| message.body) {
                Some(
                    Body::Acknowledge(_)
                    | Body::Assignments(_)
                    | Body::Entrances(_)
                    | Body::TenantLimits(_)
                    | Body::Notice(_),
                ) => {}
                other => return other,
            }
        }
    }
}

fn started(id: types::ReplicaId, order: &node::Order, start: &node::Start) -> node::ReplicaReport {
    node::ReplicaReport {
        id: Some(id),
        app: start.app,
        revision: start.revision,
        spec_digest: start.spec_digest.clone(),
        attempt: 1,
        lifecycle: types::Lifecycle::Running.into(),
        ready: true,
        activity: Some(types::Activity { busy: false, requests: 0, idle_ms: 5_000 }),
        address: "10.0.0.2".to_owned(),
        resources: Some(types::Resources { cpu_milli: 100, memory_bytes: 16 << 20 }),
        reason: order.reason.clone(),
        ..Default::default()
    }
}

fn changed(mut report: node::ReplicaReport, action: &node::order::Action) -> node::ReplicaReport {
    match action {
        node::order::Action::Park(_) => report.parked = true,
        node::order::Action::Unpark(_) => report.parked = false,
        node::order::Action::Stop(_) | node::order::Action::StopAfterJob(_) => {
            report.lifecycle = types::Lifecycle::Ended.into();
            report.ready = false;
            let why = types::Reason { code: "stopped".to_owned(), text: "ordered".to_owned() };
            let exit = Some(types::ended::Exit::Code(0));
            report.ended = Some(types::Ended { exit, why: Some(why), at_unix_ms: 1, wanted: true });
        }
        node::order::Action::Start(_)
        | node::order::Action::HoldFiles(_)
        | node::order::Action::Standby(_)
        | node::order::Action::Wake(_) => {
            unreachable!("handled by started")
        }
    }
    report
}

/// Every joining server reports routes into this range.
pub const USED_RANGE: &str = "10.70.0.0/16";
