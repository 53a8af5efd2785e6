//! The agent with real containers of the machine's own busybox.

use std::time::Instant;

use crate::support::fake_controller::{FakeSession, with_timeout};
use crate::support::real_node::{fetch, with_node};
use crate::support::{FENCE, orders, replica, start_order, stop_order};
use bellows_agent::ReplicaShutdown;
use bellows_proto::node::{Call, LogsCall, StopAfterJob, call, call_reply, order};
use bellows_proto::types::{AppSpec, Lifecycle, ended};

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

#[test]
fn a_worker_gets_its_stop_signal_between_two_jobs() {
    with_node(async |node| {
        let agent = node.agent().await;
        let (mut session, _) = node.controller.greet(FENCE, 1).await;
        // Its exit code is 1 for a signal during a job. The pause between jobs is shorter than the interval of measurements.
        let script = "trap 'exit $working' TERM; while :; do exec 9>/dev/bellows/busy; working=1; busybox sleep 3; \
            working=0; exec 9>&-; busybox sleep 0.3; done";
        let (worker, without_mark) = (node.app(script, None), node.app("exec busybox sleep 1000", None));
        let stop = || order::Action::StopAfterJob(StopAfterJob { deadline_ms: 600_000, grace_ms: 0 });
        let has_ended = |replica: &bellows_proto::node::ReplicaReport| replica.lifecycle == is(Lifecycle::Ended);
        session.send(orders(1, 1, worker.clone(), vec![(1, start_order())])).await;
        session.wait_for_replica(1, |replica| replica.busy_mark).await;
        session.send(orders(1, 2, worker, vec![(1, stop())])).await;
        let end = session.wait_for_replica(1, has_ended).await;
        assert_eq!(end.ended.and_then(|ended| ended.exit), Some(ended::Exit::Code(0)));

        session.send(orders(1, 3, without_mark.clone(), vec![(2, start_order())])).await;
        session.wait_for_replica(2, |replica| replica.processes > 0).await;
        session.send(orders(1, 4, without_mark, vec![(2, stop())])).await;
        let end = session.wait_for_replica(2, has_ended).await;
        assert_eq!(end.ended.and_then(|ended| ended.exit), Some(ended::Exit::Signal(15)));
        agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
        node.assert_removed();
    });
}

#[test]
fn an_open_incoming_connection_keeps_a_silent_server_busy() {
    with_node(async |node| {
        let agent = node.agent().await;
        let (mut session, _) = node.controller.greet(FENCE, 1).await;
        let app = node.app("exec busybox httpd -f -p 80 -h /www", Some(80));
        session.send(orders(1, 1, app, vec![(1, start_order())])).await;
        let address = session.wait_for_replica(1, |replica| replica.ready).await.address;
        let is_busy = |replica: &bellows_proto::node::ReplicaReport| {
            matches!(bellows_types::Activity::from(replica.activity), bellows_types::Activity::Busy { .. })
        };
        let connection = tokio::net::TcpStream::connect(format!("{address}:80")).await.expect("connected");
        session
            .wait_for_replica(1, |replica| replica.connections == 1 && replica.running_ms > 3_000 && is_busy(replica))
            .await;
        drop(connection);
        session.wait_for_replica(1, |replica| !is_busy(replica)).await;
        agent.shutdown(ReplicaShutdown::End).await.expect("the agent shuts down");
        node.assert_removed();
    });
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
