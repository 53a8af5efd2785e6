//! Tokens, certificates and roles.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use bellows_controller::Controller;
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{self as node};
use bellows_proto::operator::operator_client::OperatorClient;
use bellows_proto::operator::{self as operator};
use sha2::Digest as _;
use tonic::Code;
use tonic::transport::Identity;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

use crate::support::{self, TestController, config, within_timeout};

#[tokio::test]
async fn tokens_have_the_documented_format() {
    let test = TestController::new().await;
    let token = test.token().await;
    let parts: Vec<_> = token.split('.').collect();
    let [kind, secret, fingerprint] = parts[..] else { panic!("three parts: {token}") };
    assert_eq!((kind, secret.len()), ("bellows1", 32));
    let pem = test.credential().authority_pem;
    let der = x509_parser::pem::parse_x509_pem(pem.as_bytes()).expect("a certificate").1.contents;
    assert_eq!(fingerprint, hex::encode(sha2::Sha256::digest(der)));
    test.controller.shutdown().await;
}

#[tokio::test]
async fn wrong_and_expired_tokens_are_rejected() {
    let test = TestController::new().await;
    for wrong in ["", "00112233445566778899aabbccddeeff", &test.token().await] {
        let refusal = test.try_join("node-a", wrong).await.map(|joined| joined.node).expect_err("rejected");
        assert_eq!(refusal.code(), Code::Unauthenticated, "{wrong}");
    }
    let short = test.controller.create_token(Duration::from_secs(1)).await.expect("a token");
    let secret = short.split('.').nth(1).expect("a secret");
    // The clock is the controller's own: request until it has moved on. Each ask is refused or joins the same machine again.
    let refusal = within_timeout("the token's end", async {
        loop {
            if let Err(refusal) = test.try_join("node-a", secret).await {
                break refusal;
            }
        }
    });
    assert_eq!(refusal.await.code(), Code::Unauthenticated);
    assert!(test.controller.create_token(Duration::from_millis(10)).await.is_err());
    test.controller.shutdown().await;
}

/// The token is not checked yet when the message is read.
#[tokio::test]
async fn a_large_join_is_rejected_by_its_length() {
    let test = TestController::new().await;
    let request = node::JoinRequest { certificate_request_der: vec![0; 16 << 10], ..Default::default() };
    let mut client = NodesClient::new(test.channel(None).await);
    let rejection = within_timeout("the answer", client.join(request)).await.expect_err("too long");
    assert_eq!(rejection.code(), Code::OutOfRange, "{rejection}");
    test.controller.shutdown().await;
}

#[tokio::test]
async fn a_rejected_join_changes_nothing() {
    let test = TestController::new().await;
    let token = test.token().await;
    let secret = token.split('.').nth(1).expect("a secret").to_owned();
    let sound = node::JoinRequest {
        token: secret,
        name: "node-a".to_owned(),
        machine: "m".to_owned(),
        protocol: bellows_proto::PROTOCOL,
        ..Default::default()
    };
    let mut client = NodesClient::new(test.channel(None).await);
    let mut refused = async |request| client.join(request).await.expect_err("rejected");
    let nonsense = refused(node::JoinRequest { certificate_request_der: vec![1, 2, 3], ..sound.clone() }).await;
    assert_eq!(nonsense.code(), Code::InvalidArgument);
    assert!(nonsense.message().starts_with("certificate_request_der"), "{}", nonsense.message());
    let name = refused(node::JoinRequest { name: "Node A".to_owned(), ..sound.clone() }).await;
    assert!(name.message().starts_with("name: "), "{}", name.message());
    let newer = refused(node::JoinRequest { protocol: 99, ..sound.clone() }).await;
    assert!(newer.message().starts_with("protocol: "), "{}", newer.message());
    let mut operator = test.operator().await;
    assert!(operator.list_nodes(operator::ListNodesRequest {}).await.expect("listed").into_inner().nodes.is_empty());
    test.controller.shutdown().await;
}

#[tokio::test]
async fn calls_need_a_certificate_with_the_right_role() {
    let test = TestController::new().await;
    let mut stranger = OperatorClient::new(test.channel(None).await);
    let refusal = stranger.list_apps(operator::ListAppsRequest::default()).await.expect_err("no certificate");
    assert_eq!(refusal.code(), Code::Unauthenticated);
    let mut stranger = NodesClient::new(test.channel(None).await);
    let refusal = stranger.session(tokio_stream::iter(Vec::new())).await.expect_err("no certificate");
    assert_eq!(refusal.code(), Code::Unauthenticated);
    let mut stranger = HealthClient::new(test.channel(None).await);
    let refusal = stranger.check(HealthCheckRequest::default()).await.expect_err("no certificate");
    assert_eq!(refusal.code(), Code::Unauthenticated);

    let joined = test.join("node-a").await;
    let mut node = OperatorClient::new(test.channel(Some(joined.identity.clone())).await);
    let refusal = node.create_token(operator::CreateTokenRequest::default()).await.expect_err("a node");
    assert_eq!(refusal.code(), Code::PermissionDenied);
    let credential = test.credential();
    let operator = Identity::from_pem(&credential.certificate_pem, &credential.key_pem);
    let mut operator = NodesClient::new(test.channel(Some(operator)).await);
    let refusal = operator.fetch_blob(node::FetchBlobRequest::default()).await.expect_err("an operator");
    assert_eq!(refusal.code(), Code::PermissionDenied);
    test.controller.shutdown().await;
}

#[tokio::test]
async fn certificates_of_other_clusters_are_rejected() {
    let (test, other) = (TestController::new().await, TestController::new().await);
    let credential = other.credential();
    let identity = Identity::from_pem(&credential.certificate_pem, &credential.key_pem);
    let ours = test.credential();
    let tls = tonic::transport::ClientTlsConfig::new()
        .ca_certificate(tonic::transport::Certificate::from_pem(&ours.authority_pem))
        .domain_name("bellows-controller")
        .identity(identity);
    let endpoint = tonic::transport::Endpoint::from_shared(ours.controller).expect("an address");
    let channel = endpoint.tls_config(tls).expect("sound TLS").connect_lazy();
    let refusal = OperatorClient::new(channel).list_apps(operator::ListAppsRequest::default()).await;
    let refusal = refusal.expect_err("a stranger's certificate");
    // TLS refuses it: depending on who speaks first, the client sees a closed connection or an alert.
    assert!(matches!(refusal.code(), Code::Unavailable | Code::Unknown), "{refusal:?}");
    test.controller.shutdown().await;
    other.controller.shutdown().await;
}

#[tokio::test]
async fn certificates_of_removed_nodes_are_rejected() {
    let test = TestController::new().await;
    let joined = test.join("node-a").await;
    let mut operator = test.operator().await;
    operator
        .remove_node(operator::RemoveNodeRequest { node: "node-a".to_owned(), ..Default::default() })
        .await
        .expect("removed");
    let answer =
        support::first_response(&test, &joined, vec![support::open_message(&joined.machine, Default::default())]);
    let Some(node::to_agent::Body::Refusal(refusal)) = answer.await else { panic!("no refusal") };
    let output = |word: &str| refusal.text.contains(word);
    assert!(!refusal.retry && output("was removed") && output("--token"), "{}", refusal.text);
    let mut client = NodesClient::new(test.channel(Some(joined.identity.clone())).await);
    let digest = support::digest_of(b"");
    let refusal = client.fetch_blob(node::FetchBlobRequest { digest }).await.expect_err("removed");
    assert_eq!(refusal.code(), Code::PermissionDenied);
    test.controller.shutdown().await;
}

#[tokio::test]
async fn secrets_are_readable_by_their_owner_only() {
    let test = TestController::new().await;
    for name in ["member.json", "cluster.key", "credential.json"] {
        let mode = std::fs::metadata(test.state().join(name)).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
    assert_eq!(std::fs::metadata(test.state()).expect("there").permissions().mode() & 0o777, 0o700);
    test.controller.shutdown().await;
}

#[tokio::test]
async fn reflection_lists_the_services_and_health_serves() {
    let test = TestController::new().await;
    let credential = test.credential();
    let identity = || Some(Identity::from_pem(&credential.certificate_pem, &credential.key_pem));
    let mut reflection = ServerReflectionClient::new(test.channel(identity()).await);
    let request = ServerReflectionRequest {
        message_request: Some(MessageRequest::ListServices(String::new())),
        ..Default::default()
    };
    let mut answers =
        reflection.server_reflection_info(tokio_stream::iter(vec![request])).await.expect("a stream").into_inner();
    let answer: ServerReflectionResponse = answers.message().await.expect("no error").expect("an answer");
    let Some(MessageResponse::ListServicesResponse(list)) = answer.message_response else { panic!("no list") };
    let names: Vec<_> = list.service.iter().map(|service| service.name.as_str()).collect();
    for name in ["bellows.operator.v1.Operator", "bellows.node.v1.Nodes", "bellows.member.v1.Members"] {
        assert!(names.contains(&name), "{name} is not in {names:?}");
    }
    let mut health = HealthClient::new(test.channel(identity()).await);
    let mut watch = health.watch(HealthCheckRequest::default()).await.expect("a stream").into_inner();
    let serving = within_timeout("serving", async {
        // Set by a task of its own: the first answer may be older.
        while let Some(answer) = watch.message().await.expect("no error") {
            if answer.status() == tonic_health::pb::health_check_response::ServingStatus::Serving {
                return true;
            }
        }
        false
    });
    assert!(serving.await);
    test.controller.shutdown().await;
}

#[tokio::test]
async fn failed_starts_explain_the_problem() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let first = Controller::start(config(dir.path())).await.expect("the first starts");
    let Err(in_use) = Controller::start(config(dir.path())).await else { panic!("two controllers, one dir") };
    assert!(matches!(in_use, bellows_controller::StartError::StateDirInUse { .. }), "{in_use}");
    let other = tempfile::tempdir().expect("a temporary directory");
    let busy = bellows_controller::ControllerConfig { listen: first.address(), ..config(other.path()) };
    let Err(busy) = Controller::start(busy).await else { panic!("two controllers, one port") };
    assert!(busy.to_string().contains("--listen"), "{busy}");
    let busy = bellows_controller::ControllerConfig { dashboard: first.dashboard_address(), ..config(other.path()) };
    let Err(busy) = Controller::start(busy).await else { panic!("two pages, one port") };
    assert!(busy.to_string().contains("--dashboard"), "{busy}");
    first.shutdown().await;
    std::fs::write(dir.path().join("state/version"), "99\n").expect("writable");
    let Err(newer) = Controller::start(config(dir.path())).await else { panic!("a newer dir") };
    assert!(newer.to_string().contains("newer version"), "{newer}");
    std::fs::write(dir.path().join("state/version"), "1\n").expect("writable");
    std::fs::remove_file(dir.path().join("state/raft/mark")).expect("there");
    let Err(damaged) = Controller::start(config(dir.path())).await else { panic!("a log without its mark") };
    assert!(matches!(damaged, bellows_controller::StartError::Log(_)), "{damaged}");
}
