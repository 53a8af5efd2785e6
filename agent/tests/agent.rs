//! The agent with an in-memory container runtime, connected to a fake controller over TLS. Needs no root.

mod support;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bellows_agent::{Agent, JoinError, ReplicaShutdown, StartError};
use bellows_image::Store;
use bellows_image::build::{BuildConfig, Content, FileSpec};
use bellows_proto::node::{Acknowledge, Call, LogsCall, Park, call, call_reply, order, refused_order, to_agent};
use bellows_proto::types::{Fence, Lifecycle, ended};
use bellows_runtime::ContainerId;
use bellows_runtime::handle::ContainerExit;
use support::fake_controller::{FakeController, greeting, refusal, with_timeout};
use support::memory_runtime::MemoryRuntime;
use support::{FENCE, app, config, orders, replica, start, start_order, stop_order};

/// Starts a controller with one image. Returns the digest of the image too.
async fn controller_with_image(dir: &Path) -> (FakeController, String) {
    let store = Store::open(dir.join("controller")).expect("a store");
    let file = FileSpec { path: "/bin/app".into(), mode: 0o755, content: Content::Bytes(vec![1; 5_000]) };
    let digest = store.build("web:1", &[file], &BuildConfig::default()).expect("an image");
    (FakeController::start(Some(store)).await, digest.to_string())
}

struct TestNode {
    dir: tempfile::TempDir,
    controller: FakeController,
    image: String,
    containers: Arc<MemoryRuntime>,
}

impl TestNode {
    async fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let (controller, image) = controller_with_image(dir.path()).await;
        let containers = MemoryRuntime::new(dir.path().to_owned());
        Self { dir, controller, image, containers }
    }

    async fn agent(&self) -> Agent {
        let token = Some(self.controller.token.clone());
        let config = config(self.dir.path(), vec![self.controller.address.clone()], token);
        start(config, &self.containers).await.expect("an agent")
    }
}

fn is(lifecycle: Lifecycle) -> i32 {
    lifecycle.into()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_started_stopped_and_acknowledged() {
    let node = TestNode::new().await;
    let agent = node.agent().await;
    assert_eq!((agent.name(), agent.node()), ("n1", 5));
    let (mut session, hello) = node.controller.greet(FENCE, 1).await;
    assert_eq!(hello.fence, Some(FENCE));
    assert_eq!((hello.labels["zone"].as_str(), hello.inventory.len()), ("a", 0));
    assert_eq!(hello.capacity.map(|capacity| capacity.cpu_milli), Some(4_000));

    session.send(orders(1, 1, app(&node.image, "serve", Some(80)), vec![(1, start_order())])).await;
    let acknowledged = session.wait_for_report(|report| report.acknowledged == 1).await;
    assert!(acknowledged.refused.is_empty(), "{acknowledged:?}");
    let ready = session.wait_for_replica(1, |replica| replica.ready).await;
    assert_eq!((ready.lifecycle, ready.attempt, ready.address.as_str()), (is(Lifecycle::Running), 1, "10.251.0.1"));
    let spec = node.containers.spec("1-2-1.1").expect("it was launched");
    assert!(spec.env.contains(&"BELLOWS_NODE=n1".to_owned()), "{:?}", spec.env);
    let heartbeat = session
        .wait_for_report(|report| report.load.is_some() && report.replicas.iter().any(|r| r.processes > 0))
        .await;
    assert_eq!(heartbeat.replicas[0].used.map(|used| used.memory_bytes), Some(4_096));

    // Until it is parked, a request could arrive between the idle check and the stop signal.
    session.send(orders(1, 2, app(&node.image, "serve", Some(80)), vec![(1, stop_order(true))])).await;
    let rejected = session.wait_for_report(|report| !report.refused.is_empty()).await;
    assert_eq!((rejected.refused[0].sequence, rejected.refused[0].why()), (2, refused_order::Why::Busy));
    session.send(orders(1, 3, app(&node.image, "serve", Some(80)), vec![(1, order::Action::Park(Park {}))])).await;
    session.wait_for_replica(1, |replica| replica.parked).await;
    session.send(orders(1, 4, app(&node.image, "serve", Some(80)), vec![(1, stop_order(true))])).await;
    let end = session.wait_for_replica(1, |replica| replica.lifecycle == is(Lifecycle::Ended)).await;
    assert_eq!(end.ended.and_then(|ended| ended.exit), Some(ended::Exit::Signal(15)));
    let limits = node.containers.spec("1-2-1.1").expect("it was launched").limits;
    assert_eq!(limits.cpu_milli, 4_000, "it has start-up CPU, because it has answered nothing");
    session.send_body(to_agent::Body::Acknowledge(Acknowledge { ended: vec![replica(1)] })).await;
    session.wait_for_report(|report| report.load.is_some() && report.replicas.is_empty()).await;
    agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_agent_adopts_running_replicas_without_a_new_join() {
    let node = TestNode::new().await;
    let agent = node.agent().await;
    let (mut session, _) = node.controller.greet(FENCE, 1).await;
    let starts = (1..=20).map(|counter| (counter, start_order())).collect();
    session.send(orders(1, 1, app(&node.image, "serve", None), starts)).await;
    session
        .wait_for_report(|report| report.load.is_some() && report.replicas.iter().filter(|r| r.ready).count() == 20)
        .await;
    agent.shutdown(ReplicaShutdown::Leave).await.expect("the agent shuts down");
    assert_eq!(node.containers.running().len(), 20);

    // One exits while no agent is running.
    let first = ContainerId::new("1-2-1.1").expect("an id");
    node.containers.end(&first, ContainerExit::Code(4)).expect("it runs");
    let agent = node.agent().await;
    let (mut session, hello) = node.controller.greet(FENCE, 2).await;
    assert_eq!(node.controller.joins.load(Ordering::SeqCst), 1);
    let running = |r: &&bellows_proto::node::ReplicaReport| r.lifecycle == is(Lifecycle::Running) && r.attempt == 1;
    assert_eq!(hello.inventory.iter().filter(running).count(), 19);
    let again = session.wait_for_replica(1, |replica| replica.ready).await;
    assert_eq!(again.attempt, 2);
    // Its exit is noticed, although an earlier agent started it.
    let second = ContainerId::new("1-2-2.1").expect("an id");
    node.containers.end(&second, ContainerExit::OutOfMemory).expect("it runs");
    session.wait_for_replica(2, |replica| replica.attempt == 2 && replica.ready).await;
    agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
    assert_eq!(node.containers.running(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lower_fence_is_rejected_also_by_the_next_agent() {
    let node = TestNode::new().await;
    let agent = node.agent().await;
    let (_session, _) = node.controller.greet(FENCE, 1).await;
    agent.shutdown(ReplicaShutdown::Leave).await.expect("the agent shuts down");
    let agent = node.agent().await;
    let mut stale = node.controller.session().await;
    assert_eq!(stale.open.fence, Some(FENCE), "it names the highest fence obeyed");
    stale.send_body(greeting(Fence { term: 1, ..FENCE }, 7)).await;
    assert!(with_timeout(stale.up.recv()).await.is_none(), "the agent closes the stream without a message");
    // It reconnects, and accepts the leader of the known fence.
    let (_session, hello) = node.controller.greet(FENCE, 8).await;
    assert_eq!(hello.fence, Some(FENCE));
    agent.shutdown(ReplicaShutdown::Leave).await.expect("the agent shuts down");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_starts_the_next_attempt_and_an_unresponsive_replica_is_killed() {
    let node = TestNode::new().await;
    let agent = node.agent().await;
    let (mut session, _) = node.controller.greet(FENCE, 1).await;
    session.send(orders(1, 1, app(&node.image, "crash", None), vec![(1, start_order())])).await;
    let second = session.wait_for_replica(1, |replica| replica.attempt == 2).await;
    assert_eq!(second.lifecycle, is(Lifecycle::Starting));
    session.send(orders(1, 2, app(&node.image, "crash", None), vec![(1, stop_order(false))])).await;
    session.wait_for_replica(1, |replica| replica.ended.is_some()).await;

    let (mut session, _) = {
        drop(session);
        node.controller.greet(FENCE, 2).await
    };
    let mut batch = orders(2, 1, app(&node.image, "unresponsive", None), vec![(2, start_order())]);
    if let Some(to_agent::Body::Orders(batch)) = &mut batch.body {
        batch.specs[0].digest = vec![8; 32];
        batch.orders[0].action = Some(bellows_proto::node::order::Action::Start(bellows_proto::node::Start {
            predecessor: None,
            measured_memory_bytes: 0,
            is_untried: false,
            app: 1,
            revision: 1,
            spec_digest: vec![8; 32],
        }));
    }
    session.send(batch).await;
    session.wait_for_replica(2, |replica| replica.ready).await;
    session
        .send(orders(
            2,
            2,
            app(&node.image, "unresponsive", None),
            vec![(2, stop_order(false)), (9, stop_order(false))],
        ))
        .await;
    let refused = session.wait_for_report(|report| !report.refused.is_empty()).await;
    assert_eq!(refused.refused[0].why(), refused_order::Why::UnknownReplica);
    let end = session.wait_for_replica(2, |replica| replica.ended.is_some()).await;
    assert_eq!(end.ended.and_then(|ended| ended.exit), Some(ended::Exit::Signal(9)));
    agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_can_be_read_after_the_replica_has_ended() {
    let node = TestNode::new().await;
    let agent = node.agent().await;
    let (mut session, _) = node.controller.greet(FENCE, 1).await;
    session.send(orders(1, 1, app(&node.image, "serve", None), vec![(1, start_order())])).await;
    session.wait_for_replica(1, |replica| replica.ready).await;
    let mut calls = node.controller.calls().await;
    assert_eq!(with_timeout(calls.up.recv()).await.map(|opening| opening.id), Some(0));
    let logs = |counter, follow| {
        call::Body::Logs(LogsCall {
            replica: Some(replica(counter)),
            follow,
            tail_lines: Some(1),
            ..LogsCall::default()
        })
    };
    calls.down.send(Ok(Call { id: 1, body: Some(logs(1, true)) })).await.expect("the agent receives it");
    let data = with_timeout(calls.up.recv()).await.and_then(|reply| reply.body);
    assert_eq!(data, Some(call_reply::Body::Data(b"hello from 1-2-1.1\n".to_vec())));
    session.send(orders(1, 2, app(&node.image, "serve", None), vec![(1, stop_order(false))])).await;
    let done = with_timeout(calls.up.recv()).await.expect("the stream lives");
    assert!(matches!((done.id, &done.body), (1, Some(call_reply::Body::Done(_)))), "{done:?}");
    calls.down.send(Ok(Call { id: 2, body: Some(logs(1, false)) })).await.expect("the agent receives it");
    assert_eq!(with_timeout(calls.up.recv()).await.map(|reply| reply.id), Some(2));
    assert!(matches!(
        with_timeout(calls.up.recv()).await.and_then(|reply| reply.body),
        Some(call_reply::Body::Done(_))
    ));
    calls.down.send(Ok(Call { id: 3, body: Some(logs(4, false)) })).await.expect("the agent receives it");
    let failed = with_timeout(calls.up.recv()).await.and_then(|reply| reply.body);
    assert!(
        matches!(&failed, Some(call_reply::Body::Failed(why)) if why.contains("no log of replica 1-2-4")),
        "{failed:?}"
    );
    agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_image_ends_the_replica() {
    let node = TestNode::new().await;
    let agent = node.agent().await;
    let (mut session, _) = node.controller.greet(FENCE, 1).await;
    let nowhere = format!("sha256:{}", "0".repeat(64));
    session.send(orders(1, 1, app(&nowhere, "serve", None), vec![(1, start_order())])).await;
    let report = session.wait_for_report(|report| !report.refused.is_empty()).await;
    assert_eq!(report.refused[0].why(), refused_order::Why::NoImage);
    assert!(report.replicas[0].ended.is_some());
    agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_agent_follows_a_controller_to_the_leader() {
    let node = TestNode::new().await;
    let agent = node.agent().await;
    let first = node.controller.session().await;
    // The second one has the same identity: it is the same controller under another name.
    let elsewhere = node.controller.address.replace("127.0.0.1", "localhost");
    first.send_body(refusal(true, elsewhere.trim_start_matches("https://"))).await;
    let (_session, hello) = node.controller.greet(FENCE, 1).await;
    assert_eq!(hello.session, 1);
    agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_permanent_refusal_is_reported() {
    let node = TestNode::new().await;
    let agent = node.agent().await;
    node.controller.session().await.send_body(refusal(false, "")).await;
    assert_eq!(with_timeout(agent.wait_for_failure()).await, "refused by the test");
    agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_needs_a_valid_token() {
    let node = TestNode::new().await;
    let address = vec![node.controller.address.clone()];
    let attempt = async |token: Option<String>| {
        let config = config(node.dir.path(), address.clone(), token);
        start(config, &node.containers).await.expect_err("the join fails")
    };
    assert!(matches!(attempt(None).await, StartError::Join(JoinError::NoToken)));
    assert!(matches!(attempt(Some("bellows1.x".to_owned())).await, StartError::Join(JoinError::Token(_))));
    let wrong_secret = node.controller.token.replace("secret", "guess");
    let refused = attempt(Some(wrong_secret)).await.to_string();
    assert!(refused.contains("rejected the join: the token is not known"), "{refused}");
    assert_eq!(node.controller.joins.load(Ordering::SeqCst), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_is_sent_to_another_cluster() {
    let node = TestNode::new().await;
    let other = FakeController::start(None).await;
    let config = config(node.dir.path(), vec![other.address.clone()], Some(node.controller.token.clone()));
    let error = tokio::time::timeout(support::TIMEOUT, start(config, &node.containers)).await;
    let error = error.expect("another authority is an immediate error").expect_err("the join fails");
    assert!(matches!(error, StartError::Join(JoinError::OtherCluster { .. })), "{error}");
    assert_eq!(other.joins.load(Ordering::SeqCst), 0);
}
