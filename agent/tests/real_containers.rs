//! The agent with real containers of the machine's own busybox.

#[macro_use]
extern crate bellows_testkit;

mod support;

use std::path::Path;
use std::time::Instant;

use bellows_agent::{Agent, AgentConfig, ReplicaShutdown};
use bellows_image::Store;
use bellows_image::build::{BuildConfig, Content, FileSpec};
use bellows_proto::node::{Call, LogsCall, call, call_reply, order};
use bellows_proto::types::{AppSpec, Lifecycle, ended};
use bellows_runtime::handle::LauncherCommand;
use bellows_testkit::{isolation, needs};
use support::fake_controller::{FakeController, FakeSession, with_timeout};
use support::{FENCE, app, config, orders, replica, start_order, stop_order};

bellows_testkit::main!();

struct TestNode {
    dir: tempfile::TempDir,
    controller: FakeController,
    image: String,
}

/// Enters the network namespace first, so that the threads of the runtime are in it too.
fn with_node(test: impl AsyncFnOnce(TestNode)) {
    isolation::own_network();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async { test(TestNode::new().await).await });
}

impl TestNode {
    async fn new() -> Self {
        let busybox = needs::static_busybox();
        let dir = tempfile::tempdir().expect("a directory");
        let store = Store::open(dir.path().join("controller")).expect("a store");
        let file = |path: &str, content| FileSpec { path: path.into(), mode: 0o755, content };
        let files = [
            file("/bin/busybox", Content::File(busybox)),
            file("/bin/sh", Content::Link("busybox".into())),
            file("/www/index.html", Content::Bytes(b"it works\n".to_vec())),
        ];
        let build = BuildConfig { env: vec!["PATH=/bin".to_owned()], ..BuildConfig::default() };
        let image = store.build("busybox:1", &files, &build).expect("an image").to_string();
        let controller = FakeController::start(Some(store)).await;
        Self { dir, controller, image }
    }

    fn cgroup(&self) -> String {
        format!("bellows-agent-test-{}", std::process::id())
    }

    async fn agent(&self) -> Agent {
        let plain = config(self.dir.path(), vec![self.controller.address.clone()], Some(self.controller.token.clone()));
        let config = AgentConfig {
            cgroup_parent: self.cgroup(),
            subnet: Some("10.128.0.0/24".parse().expect("a subnet")),
            uid_base: 0x2000_0000 + isolation::machine_wide_number() * (1 << 26),
            capacity: Some(bellows_runtime::handle::Capacity { cpu_milli: 64_000, memory_bytes: 8 << 30 }),
            ingress: None,
            links: None,
            launcher: LauncherCommand {
                program: env!("CARGO_BIN_EXE_bellows-agent-launcher").into(),
                args: Vec::new(),
            },
            ..plain
        };
        Agent::start(config).await.expect("an agent")
    }

    fn app(&self, script: &str, port: Option<u32>) -> AppSpec {
        AppSpec { args: vec!["-c".to_owned(), script.to_owned()], ..app(&self.image, "sh", port) }
    }

    /// Checks that no cgroup, and so no process, of this node remains.
    fn assert_removed(&self) {
        for root in ["/sys/fs/cgroup", "/sys/fs/cgroup/pids", "/sys/fs/cgroup/memory"] {
            let path = Path::new(root).join(self.cgroup());
            assert!(!path.exists(), "{} remains", path.display());
        }
    }
}

fn is(lifecycle: Lifecycle) -> i32 {
    lifecycle.into()
}

async fn wait_until_ready(session: &mut FakeSession, count: usize) {
    session
        .wait_for_report(|report| report.load.is_some() && report.replicas.iter().filter(|r| r.ready).count() == count)
        .await;
}

#[test]
fn a_server_becomes_ready_serves_and_stops() {
    with_node(async |node| {
        let agent = node.agent().await;
        let (mut session, _) = node.controller.greet(FENCE, 1).await;
        let app = node.app("echo hello; echo oops >&2; exec busybox httpd -f -p 80 -h /www", Some(80));
        session.send(orders(1, 1, app.clone(), vec![(1, start_order())])).await;
        let ready = session.wait_for_replica(1, |replica| replica.ready).await;
        assert_eq!(ready.lifecycle, is(Lifecycle::Running));
        let page = with_timeout(fetch(format!("{}:80", ready.address))).await;
        assert!(page.ends_with("it works\n"), "{page}");
        let measured = session.wait_for_replica(1, |replica| replica.processes > 0).await;
        assert!(measured.used.is_some_and(|used| used.memory_bytes > 0), "{measured:?}");

        let mut calls = node.controller.calls().await;
        assert_eq!(with_timeout(calls.up.recv()).await.map(|opening| opening.id), Some(0));
        let logs = LogsCall { replica: Some(replica(1)), ..LogsCall::default() };
        calls.down.send(Ok(Call { id: 1, body: Some(call::Body::Logs(logs)) })).await.expect("the agent listens");
        let data = with_timeout(calls.up.recv()).await.and_then(|reply| reply.body);
        let Some(call_reply::Body::Data(text)) = data else { panic!("a log was expected, not {data:?}") };
        let text = String::from_utf8(text).expect("text");
        assert!(text.contains("hello\n") && text.contains("oops\n"), "{text}");

        session.send(orders(1, 2, app, vec![(1, stop_order(false))])).await;
        let end = session.wait_for_replica(1, |replica| replica.lifecycle == is(Lifecycle::Ended)).await;
        assert_eq!(end.ended.and_then(|ended| ended.exit), Some(ended::Exit::Signal(15)));
        agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
        node.assert_removed();
    });
}

async fn fetch(address: String) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut stream = tokio::net::TcpStream::connect(address).await.expect("the replica listens");
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.expect("the request is sent");
    let mut page = String::new();
    stream.read_to_string(&mut page).await.expect("the page is received");
    page
}

#[test]
fn fifty_replicas_start_are_adopted_and_stop() {
    with_node(async |node| {
        let agent = node.agent().await;
        let (mut session, _) = node.controller.greet(FENCE, 1).await;
        let app = node.app("exec busybox sleep 1000", None);
        let begun = Instant::now();
        session.send(orders(1, 1, app.clone(), (1..=50).map(|counter| (counter, start_order())).collect())).await;
        wait_until_ready(&mut session, 50).await;
        println!("50 replicas ready after {:?}", begun.elapsed());
        agent.shutdown(ReplicaShutdown::Leave).await.expect("the agent shuts down");

        let agent = node.agent().await;
        let (mut session, hello) = node.controller.greet(FENCE, 2).await;
        let running = |r: &&bellows_proto::node::ReplicaReport| r.lifecycle == is(Lifecycle::Running) && r.attempt == 1;
        assert_eq!(hello.inventory.iter().filter(running).count(), 50);
        let begun = Instant::now();
        let stops: Vec<(u64, order::Action)> = (1..=50).map(|counter| (counter, stop_order(false))).collect();
        session.send(orders(2, 1, app, stops)).await;
        let ended = |report: &bellows_proto::node::Report| report.replicas.iter().filter(|r| r.ended.is_some()).count();
        let report = session.wait_for_report(|report| report.load.is_some() && ended(report) == 50).await;
        println!("50 replicas ended after {:?}", begun.elapsed());
        let by_signal = |r: &&bellows_proto::node::ReplicaReport| {
            r.ended.as_ref().and_then(|e| e.exit) == Some(ended::Exit::Signal(15))
        };
        assert_eq!(report.replicas.iter().filter(by_signal).count(), 50, "{:?}", report.replicas[0]);
        agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
        node.assert_removed();
    });
}

#[test]
fn a_replica_that_cannot_start_reports_the_reason() {
    with_node(async |node| {
        let agent = node.agent().await;
        let (mut session, _) = node.controller.greet(FENCE, 1).await;
        let nothing = AppSpec { command: vec!["/bin/nothing".to_owned()], args: Vec::new(), ..node.app("", None) };
        session.send(orders(1, 1, nothing, vec![(1, start_order())])).await;
        let end = session.wait_for_replica(1, |replica| replica.ended.is_some()).await.ended.expect("it has ended");
        assert_eq!(end.exit, Some(ended::Exit::NotStarted(true)));
        let why = end.why.expect("a reason");
        assert!(why.code == "cannot_start" && why.text.contains("/bin/nothing"), "{why:?}");
        agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
        node.assert_removed();
    });
}
