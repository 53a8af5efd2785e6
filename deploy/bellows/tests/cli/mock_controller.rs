//! A mock controller with mutual TLS. It returns fixed responses and records all requests.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use bellows_client::handshake;
use bellows_proto::operator::operator_server::{Operator, OperatorServer};
use bellows_proto::operator::*;
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_stream::{Stream, StreamExt};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use crate::authority::TestAuthority;
use crate::executable::{Outcome, bellows};

type RpcResult<T> = Result<Response<T>, Status>;
type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[derive(Default)]
pub struct MockState {
    /// Method and content of each request.
    pub requests: Mutex<Vec<String>>,
    /// Errors for the next requests.
    pub errors: Mutex<VecDeque<Status>>,
    /// Sizes by digest.
    pub blobs: Mutex<BTreeMap<String, usize>>,
    /// Number of ListNodes requests. Each one shows a replica less.
    node_lists: Mutex<u32>,
    /// Number of Stats requests. The counters grow with each one.
    stats_requests: Mutex<u32>,
}

/// A running mock, and a home folder with its credential.
pub struct MockController {
    pub state: Arc<MockState>,
    pub home: TempDir,
    pub address: SocketAddr,
    _runtime: tokio::runtime::Runtime,
}

impl MockController {
    pub fn start() -> Self {
        Self::trusting(Arc::new(TestAuthority::new()))
    }

    pub fn trusting(trust: Arc<TestAuthority>) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let state = Arc::new(MockState::default());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let address = listener.local_addr().expect("a bound socket");
        let home = tempfile::tempdir().expect("a temporary folder");
        trust.write_credential(home.path(), address);
        runtime.spawn(serve(listener, MockService(state.clone()), trust));
        Self { state, home, address, _runtime: runtime }
    }

    /// Runs a command against this controller.
    pub fn run(&self, words: &[&str]) -> Outcome {
        bellows(self.home.path(), words)
    }

    /// Fails the next request with this error.
    pub fn fail_next(&self, status: Status) {
        self.state.errors.lock().expect("the lock is not poisoned").push_back(status);
    }

    pub fn requests(&self) -> Vec<String> {
        self.state.requests.lock().expect("the lock is not poisoned").clone()
    }
}

async fn serve(listener: std::net::TcpListener, service: MockService, trust: Arc<TestAuthority>) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("a non-blocking socket");
    let others = axum::Router::new()
        .route(handshake::PATH, axum::routing::post(async |headers: http::HeaderMap| handshake::answer(&headers)))
        .fallback(async || Status::permission_denied("tested with a real controller").into_http::<Body>());
    let server = Server::builder()
        .tls_config(trust.server_tls())
        .expect("sound certificates")
        .add_routes(Routes::from(others).add_service(OperatorServer::new(service)));
    server.serve_with_incoming(TcpListenerStream::new(listener)).await.expect("the mock serves until the test ends");
}

struct MockService(Arc<MockState>);

impl MockService {
    fn record(&self, method: &str, request: &impl std::fmt::Debug) -> Result<(), Status> {
        self.0.requests.lock().expect("the lock is not poisoned").push(format!("{method} {request:?}"));
        match self.0.errors.lock().expect("the lock is not poisoned").pop_front() {
            Some(status) => Err(status),
            None => Ok(()),
        }
    }
}

fn check_app(app: &str) -> Result<(), Status> {
    match app {
        "web" | "slow" | "" => Ok(()),
        other => Err(Status::not_found(format!(
            "there is no app \"{other}\" in tenant \"default\"; `bellows apps` lists them"
        ))),
    }
}

fn changed(generation: u64) -> AppChanged {
    AppChanged {
        id: 1,
        generation,
        changed: true,
        image_digest: format!("sha256:{}", "ab".repeat(32)),
        ..AppChanged::default()
    }
}

fn streamed<T: Send + 'static>(items: Vec<T>) -> Streamed<T> {
    Box::pin(tokio_stream::iter(items.into_iter().map(Ok)))
}

/// Methods that are tested with a real controller. `async_trait` does not expand macros, so these have the form that it produces.
macro_rules! not_mocked {
    ($($name:ident($request:ty) -> $response:ty;)*) => {$(
        fn $name<'own: 'call, 'call>(
            &'own self,
            _: Request<$request>,
        ) -> std::pin::Pin<Box<dyn Future<Output = RpcResult<$response>> + Send + 'call>>
        where
            Self: 'call,
        {
            Box::pin(async { Err(Status::unimplemented("tested with a real controller")) })
        }
    )*};
}

#[tonic::async_trait]
impl Operator for MockService {
    async fn apply(&self, request: Request<ApplyRequest>) -> RpcResult<AppChanged> {
        let request = request.into_inner();
        self.record("Apply", &request)?;
        Ok(Response::new(changed(request.expected_generation.unwrap_or(6) + 1)))
    }

    async fn scale(&self, request: Request<ScaleRequest>) -> RpcResult<AppChanged> {
        let request = request.into_inner();
        self.record("Scale", &request)?;
        if request.app == "hanging" {
            std::future::pending::<()>().await;
        }
        check_app(&request.app)?;
        Ok(Response::new(changed(8)))
    }

    async fn remove_app(&self, request: Request<RemoveAppRequest>) -> RpcResult<AppChanged> {
        let request = request.into_inner();
        self.record("RemoveApp", &request)?;
        check_app(&request.app)?;
        Ok(Response::new(changed(9)))
    }

    async fn list_apps(&self, request: Request<ListAppsRequest>) -> RpcResult<ListAppsResponse> {
        self.record("ListApps", request.get_ref())?;
        Ok(Response::new(ListAppsResponse { apps: crate::commands::some_apps() }))
    }

    async fn list_replicas(&self, request: Request<ListReplicasRequest>) -> RpcResult<ListReplicasResponse> {
        let request = request.into_inner();
        self.record("ListReplicas", &request)?;
        check_app(&request.app)?;
        let mut replicas = crate::commands::some_replicas();
        replicas.retain(|replica| request.ended || replica.ended.is_none());
        Ok(Response::new(ListReplicasResponse { replicas, incomplete: false }))
    }

    async fn list_nodes(&self, request: Request<ListNodesRequest>) -> RpcResult<ListNodesResponse> {
        self.record("ListNodes", request.get_ref())?;
        let mut count = self.0.node_lists.lock().expect("the lock is not poisoned");
        let mut nodes = crate::commands::some_nodes();
        nodes[0].replicas = nodes[0].replicas.saturating_sub(*count);
        *count += 1;
        Ok(Response::new(ListNodesResponse { nodes }))
    }

    type AwaitStream = Streamed<AwaitProgress>;

    async fn r#await(&self, request: Request<AwaitRequest>) -> RpcResult<Self::AwaitStream> {
        let request = request.into_inner();
        self.record("Await", &request)?;
        let reason = Some(crate::commands::reason("no_room", "no node has 250m of CPU left"));
        let started = AwaitProgress { wanted: 5, ready: 1, surplus: 0, settled: false, reason };
        let settled = AwaitProgress { ready: 5, settled: true, reason: None, ..started.clone() };
        let stream: Streamed<AwaitProgress> = match request.app.as_str() {
            "slow" => Box::pin(streamed(vec![started]).chain(tokio_stream::pending())),
            _ => streamed(vec![started, settled]),
        };
        Ok(Response::new(stream))
    }

    type EventsStream = Streamed<Event>;

    async fn events(&self, request: Request<EventsRequest>) -> RpcResult<Self::EventsStream> {
        let request = request.into_inner();
        self.record("Events", &request)?;
        let mut events = crate::commands::some_events();
        events.retain(|event| event.sequence > request.after);
        match request.follow {
            true => Ok(Response::new(Box::pin(streamed(events).chain(tokio_stream::pending())))),
            false => Ok(Response::new(streamed(events))),
        }
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> RpcResult<ExplainResponse> {
        let request = request.into_inner();
        self.record("Explain", &request)?;
        check_app(&request.subject)?;
        let one = Explanation {
            question: "Why 5 copies?".to_owned(),
            answer: "CPU: 5 copies at 58% are nearest to the target of 60%.".to_owned(),
            facts: vec!["reading 300 ms old".to_owned(), "max is 20".to_owned()],
        };
        Ok(Response::new(ExplainResponse { subject: request.subject, explanations: vec![one] }))
    }

    type AppLogStream = Streamed<AppLogResponse>;
    type PortForwardStream = Streamed<PortForwardResponse>;
    type LogsStream = Streamed<LogChunk>;

    async fn logs(&self, request: Request<LogsRequest>) -> RpcResult<Self::LogsStream> {
        self.record("Logs", request.get_ref())?;
        let chunks = ["one\ntw", "o\n"].map(|text| LogChunk { data: text.as_bytes().to_vec(), ..LogChunk::default() });
        Ok(Response::new(streamed(chunks.to_vec())))
    }

    type ExecStream = Streamed<ExecResponse>;

    /// Echoes the input and exits with code 7. The program `missing` does not exist.
    async fn exec(&self, request: Request<Streaming<ExecRequest>>) -> RpcResult<Self::ExecStream> {
        use exec_response::Body;
        let mut requests = request.into_inner();
        let begin = requests.message().await?.unwrap_or_default();
        self.record("Exec", &begin)?;
        let Some(exec_request::Body::Begin(begin)) = begin.body else { return Err(Status::invalid_argument("begin")) };
        let execution = begin.execution.unwrap_or_default();
        let (sender, responses) = tokio::sync::mpsc::channel(64);
        tokio::spawn(async move {
            let mut bodies = vec![Body::Started(ExecStarted {})];
            if execution.command[0] == "missing" {
                let text = "there is no program missing".to_owned();
                bodies = vec![Body::NotExecuted(bellows_proto::types::NotExecuted { missing: true, text })];
            }
            let mut has_input = execution.input;
            while has_input {
                use bellows_proto::types::{Input, input::Part};
                let request = requests
                    .message()
                    .await
                    .expect("the client keeps the stream open")
                    .and_then(|request| request.body);
                match request {
                    Some(exec_request::Body::Input(Input { part: Some(Part::Data(data)) })) => {
                        bodies.push(Body::Output(data))
                    }
                    _ => has_input = false,
                }
            }
            let how = Some(bellows_proto::types::exited::How::Code(7));
            bodies.extend([Body::Errors(b"wrong\n".to_vec()), Body::Exited(bellows_proto::types::Exited { how })]);
            for body in bodies {
                // Fails when the client has exited.
                let _ = sender.send(Ok(ExecResponse { body: Some(body) })).await;
            }
        });
        Ok(Response::new(Box::pin(tokio_stream::wrappers::ReceiverStream::new(responses))))
    }

    /// Two requests are one second of the node's clock apart.
    async fn stats(&self, request: Request<StatsRequest>) -> RpcResult<StatsResponse> {
        self.record("Stats", request.get_ref())?;
        let count = {
            let mut count = self.0.stats_requests.lock().expect("the lock is not poisoned");
            *count += 1;
            u64::from(*count)
        };
        let usage = bellows_proto::types::Usage {
            replica: crate::commands::id(57),
            attempt: 1,
            at_ms: 5_000 + count * 1_000,
            cpu_us: count * 250_000,
            memory_bytes: 12 << 20,
            memory_peak_bytes: 16 << 20,
            processes: 3,
            read_bytes: count * 4_096,
            received_bytes: count * 1_000,
            sent_bytes: count * 2_000,
            limits: Some(bellows_proto::types::Resources { cpu_milli: 500, memory_bytes: 64 << 20 }),
            ..Default::default()
        };
        let usages = vec![ReplicaUsage {
            usage: Some(usage),
            app: "web".to_owned(),
            node: "node-1".to_owned(),
            tenant: "default".to_owned(),
        }];
        Ok(Response::new(StatsResponse { usages, unheard: vec!["node-2".to_owned()] }))
    }

    async fn freeze(&self, request: Request<FreezeRequest>) -> RpcResult<FreezeResponse> {
        self.record("Freeze", request.get_ref())?;
        Ok(Response::new(FreezeResponse { memory_before_bytes: 12 << 20, memory_after_bytes: 3 << 20 }))
    }

    type CopyStream = Streamed<CopyResponse>;

    async fn copy(&self, request: Request<Streaming<CopyRequest>>) -> RpcResult<Self::CopyStream> {
        let begin = request.into_inner().message().await?;
        self.record("Copy", &begin)?;
        Err(Status::failed_precondition("there is no /srv/none in the replica"))
    }

    async fn set_node_state(&self, request: Request<SetNodeStateRequest>) -> RpcResult<NodeChanged> {
        self.record("SetNodeState", request.get_ref())?;
        Ok(Response::new(NodeChanged { id: 1, ..NodeChanged::default() }))
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> RpcResult<NodeChanged> {
        self.record("RemoveNode", request.get_ref())?;
        Ok(Response::new(NodeChanged { id: 1, ..NodeChanged::default() }))
    }

    async fn missing_blobs(&self, request: Request<MissingBlobsRequest>) -> RpcResult<MissingBlobsResponse> {
        self.record("MissingBlobs", &"")?;
        let blobs = self.0.blobs.lock().expect("the lock is not poisoned");
        let digests = request.into_inner().digests.into_iter().filter(|digest| !blobs.contains_key(digest)).collect();
        Ok(Response::new(MissingBlobsResponse { digests }))
    }

    async fn put_blob(&self, request: Request<Streaming<PutBlobRequest>>) -> RpcResult<PutBlobResponse> {
        self.record("PutBlob", &"")?;
        let mut stream = request.into_inner();
        let (mut digest, mut data) = (String::new(), Vec::new());
        while let Some(message) = stream.message().await? {
            match message.body {
                Some(put_blob_request::Body::Digest(text)) => digest = text,
                Some(put_blob_request::Body::Data(bytes)) => data.extend(bytes),
                None => return Err(Status::invalid_argument("an empty message")),
            }
        }
        if digest != format!("sha256:{}", hex::encode(Sha256::digest(&data))) {
            return Err(Status::invalid_argument(format!("{digest} does not match the data")));
        }
        self.0.blobs.lock().expect("the lock is not poisoned").insert(digest, data.len());
        Ok(Response::new(PutBlobResponse {}))
    }

    async fn register_image(&self, request: Request<RegisterImageRequest>) -> RpcResult<RegisterImageResponse> {
        self.record("RegisterImage", request.get_ref())?;
        Ok(Response::new(RegisterImageResponse::default()))
    }

    async fn list_images(&self, request: Request<ListImagesRequest>) -> RpcResult<ListImagesResponse> {
        self.record("ListImages", request.get_ref())?;
        let image = Image {
            source: String::new(),
            name: "web:1.2".to_owned(),
            digest: changed(1).image_digest,
            size_bytes: 5 << 20,
            at_unix_ms: 1_700_000_000_000,
            ..Image::default()
        };
        Ok(Response::new(ListImagesResponse { images: vec![image], ..Default::default() }))
    }

    type PullImageStream = tokio_stream::Empty<Result<PullProgress, Status>>;

    async fn remove_image(&self, request: Request<RemoveImageRequest>) -> RpcResult<RemoveImageResponse> {
        self.record("RemoveImage", request.get_ref())?;
        Ok(Response::new(RemoveImageResponse {}))
    }

    async fn create_token(&self, request: Request<CreateTokenRequest>) -> RpcResult<CreateTokenResponse> {
        self.record("CreateToken", request.get_ref())?;
        Ok(Response::new(CreateTokenResponse {
            token: "bellows-token".to_owned(),
            expires_unix_ms: 1_700_000_000_000,
            ..Default::default()
        }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        self.record("Status", request.get_ref())?;
        Ok(Response::new(crate::commands::some_status()))
    }

    type BackupStream = tonic::codegen::BoxStream<bellows_proto::types::BlobChunk>;

    type BackupVolumeStream = tonic::codegen::BoxStream<bellows_proto::types::BlobChunk>;

    type BackupVolumesStream = tonic::codegen::BoxStream<bellows_proto::operator::VolumeChunk>;

    async fn apply_apps(&self, request: Request<ApplyAppsRequest>) -> RpcResult<ApplyAppsResponse> {
        self.record("ApplyApps", request.get_ref())?;
        let apps = request.get_ref().apps.iter().map(|app| changed(app.expected_generation.unwrap_or(6) + 1));
        Ok(Response::new(ApplyAppsResponse { apps: apps.collect(), ..Default::default() }))
    }

    async fn list_pools(&self, _: Request<ListPoolsRequest>) -> RpcResult<ListPoolsResponse> {
        Ok(Response::new(ListPoolsResponse::default()))
    }

    not_mocked! {
        pull_image(PullImageRequest) -> Self::PullImageStream;
        inspect_image(InspectImageRequest) -> InspectImageResponse;
        prune_images(PruneImagesRequest) -> StoreReports;
        verify_images(VerifyImagesRequest) -> StoreReports;
        update_registry(UpdateRegistryRequest) -> Registry;
        list_registries(ListRegistriesRequest) -> ListRegistriesResponse;
        list_members(ListMembersRequest) -> ListMembersResponse;
        create_member_token(CreateMemberTokenRequest) -> CreateTokenResponse;
        remove_member(RemoveMemberRequest) -> RemoveMemberResponse;
        update_settings(UpdateSettingsRequest) -> bellows_proto::types::Settings;
        rotate_key(RotateKeyRequest) -> RotateKeyResponse;
        backup(BackupRequest) -> Self::BackupStream;
        record_backup(bellows_proto::operator::RecordBackupRequest) -> bellows_proto::operator::RecordBackupResponse;
        list_revisions(ListRevisionsRequest) -> ListRevisionsResponse;
        revise(ReviseRequest) -> AppChanged;
        set_secret(SetSecretRequest) -> Secret;
        list_secrets(TenantRequest) -> ListSecretsResponse;
        remove_secret(ObjectRequest) -> Removed;
        list_volumes(TenantRequest) -> VolumeList;
        remove_volume(ObjectRequest) -> Removed;
        backup_volume(ObjectRequest) -> Self::BackupVolumeStream;
        backup_volumes(bellows_proto::operator::BackupVolumesRequest) -> Self::BackupVolumesStream;
        restore_volume(tonic::Streaming<RestoreVolumeRequest>) -> VolumeList;
        move_volume(VolumeTarget) -> VolumeList;
        create_login(CreateLoginRequest) -> CreateLoginResponse;
        list_problems(ListProblemsRequest) -> ListProblemsResponse;
        list_operations(ListOperationsRequest) -> ListOperationsResponse;
        cancel_operation(CancelOperationRequest) -> Operation;
        rebalance(RebalanceRequest) -> RebalanceResponse;
        set_metric(SetMetricRequest) -> SetMetricResponse;
        list_orphans(ListOrphansRequest) -> ListOrphansResponse;
        adopt_orphan(OrphanRequest) -> OrphanResolved;
        remove_orphan(OrphanRequest) -> OrphanResolved;
        resume_pools(ResumePoolsRequest) -> ListPoolsResponse;
        start_run(StartRunRequest) -> Run;
        list_runs(ListRunsRequest) -> ListRunsResponse;
        stop_run(StopRunRequest) -> Run;
        app_log(AppLogRequest) -> Self::AppLogStream;
        port_forward(tonic::Streaming<PortForwardRequest>) -> Self::PortForwardStream;
        promote(PromoteRequest) -> AppChanged;
        restart_replica(RestartReplicaRequest) -> RestartReplicaResponse;
        kill_replica(KillReplicaRequest) -> KillReplicaResponse;
    }
}
