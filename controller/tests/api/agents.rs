//! The service for agents: handshake, orders, blobs and calls.

use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{self as node};
use bellows_proto::operator as wire;
use bellows_proto::types;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::support::{self, Agent, TestController, apply, first_response, open_message, scale, spec, within_timeout};

fn expect_refusal(answer: Option<node::to_agent::Body>) -> node::Refusal {
    match answer {
        Some(node::to_agent::Body::Refusal(refusal)) => refusal,
        other => panic!("no refusal but {other:?}"),
    }
}

#[tokio::test]
async fn rejected_agents_get_the_reason() {
    let test = TestController::new().await;
    let joined = test.join("node-a").await;
    let cloned =
        expect_refusal(first_response(&test, &joined, vec![open_message("another machine", Default::default())]).await);
    assert!(cloned.text.contains("cloned disk") && !cloned.retry, "{}", cloned.text);
    let higher = types::Fence { incarnation: 7, term: 1 };
    let backup = expect_refusal(first_response(&test, &joined, vec![open_message(&joined.machine, higher)]).await);
    assert!(backup.text.contains("older copy") && backup.retry, "{}", backup.text);
    let early = node::FromAgent { body: Some(node::from_agent::Body::Report(node::Report::default())) };
    let early = expect_refusal(first_response(&test, &joined, vec![early]).await);
    assert!(early.text.contains("begins with Open"), "{}", early.text);
    let open = node::Open { protocol: 9, ..Default::default() };
    let newer = node::FromAgent { body: Some(node::from_agent::Body::Open(open)) };
    assert!(expect_refusal(first_response(&test, &joined, vec![newer]).await).text.starts_with("protocol: "));
    test.controller.shutdown().await;
}

#[tokio::test]
async fn an_invalid_message_ends_the_session() {
    let test = TestController::new().await;
    let joined = test.join("node-a").await;
    let mut agent = Agent::connect(&test, &joined).await;
    let session = agent.greeting.session;
    let replica = node::ReplicaReport { id: None, ..Default::default() };
    let report = node::Report { session, replicas: vec![replica], ..Default::default() };
    agent.send(node::from_agent::Body::Report(report)).await;
    assert_eq!(expect_refusal(agent.next().await).text, "report.replicas[0].id: is missing");
    assert!(agent.next().await.is_none(), "the stream ends after a refusal");
    test.controller.shutdown().await;
}

#[tokio::test]
async fn a_report_of_another_session_is_rejected() {
    let test = TestController::new().await;
    let joined = test.join("node-a").await;
    let mut agent = Agent::connect(&test, &joined).await;
    let session = agent.greeting.session + 1;
    agent.send(node::from_agent::Body::Report(node::Report { session, ..Default::default() })).await;
    assert!(expect_refusal(agent.next().await).text.starts_with("report.session: "));
    test.controller.shutdown().await;
}

#[tokio::test]
async fn a_burst_is_sent_as_one_batch_with_one_spec() {
    let test = TestController::new().await;
    test.load_image("web:1").await;
    let joined = test.join("node-a").await;
    let mut agent = Agent::connect(&test, &joined).await;
    agent.report(0).await;
    let mut client = test.operator().await;
    client.apply(apply(spec("web", "web:1", 0))).await.expect("applied");
    client.scale(scale("web", 50)).await.expect("scaled");
    let orders = agent.orders().await;
    assert_eq!(orders.len(), 50, "all orders of one step leave in one message");
    let sequences: Vec<_> = orders.iter().map(|order| order.sequence).collect();
    assert_eq!(sequences, (1..=50).collect::<Vec<_>>());
    agent.carry_out(&orders).await;
    client.scale(scale("web", 60)).await.expect("scaled");
    let more = agent.orders().await;
    assert_eq!(more.len(), 10);
    assert_eq!(agent.specs.len(), 1, "a session carries a spec once");
    assert_eq!(agent.specs[0].digest.len(), 32);
    test.controller.shutdown().await;
}

#[tokio::test]
async fn surplus_replicas_are_stopped() {
    let test = TestController::new().await;
    test.load_image("web:1").await;
    let joined = test.join("node-a").await;
    let mut agent = Agent::connect(&test, &joined).await;
    agent.report(0).await;
    let mut client = test.operator().await;
    client.apply(apply(spec("web", "web:1", 4))).await.expect("applied");
    let orders = agent.orders().await;
    agent.carry_out(&orders).await;
    let generation = client.scale(scale("web", 1)).await.expect("scaled").into_inner().generation;
    let request = wire::AwaitRequest { app: "web".to_owned(), generation, ..Default::default() };
    let mut progress = client.r#await(request).await.expect("a stream").into_inner();
    let settled = async {
        let mut last = None;
        while let Some(step) = progress.message().await.expect("no error") {
            last = Some(step);
        }
        last.expect("some progress")
    };
    let follow_orders = async {
        loop {
            let orders = agent.orders().await;
            agent.carry_out(&orders).await;
        }
    };
    let last = within_timeout("settling", async {
        tokio::select! { last = settled => last, () = follow_orders => unreachable!() }
    });
    let last = last.await;
    assert!(last.settled, "{last:?}");
    assert_eq!((last.wanted, last.ready, last.surplus), (1, 1, 0));
    let events = client.events(wire::EventsRequest::default()).await.expect("a stream").into_inner();
    let kinds = collect(events).await.into_iter().map(|event| event.kind).collect::<Vec<_>>();
    for kind in ["app_changed", "placed", "ready", "parked", "ended"] {
        assert!(kinds.iter().any(|known| known == kind), "{kind} is not in {kinds:?}");
    }
    test.controller.shutdown().await;
}

async fn collect<T>(mut stream: tonic::Streaming<T>) -> Vec<T> {
    let mut all = Vec::new();
    while let Some(item) = within_timeout("an item", stream.message()).await.expect("no error") {
        all.push(item);
    }
    all
}

#[tokio::test]
async fn nodes_can_fetch_blobs() {
    let test = TestController::new().await;
    let joined = test.join("node-a").await;
    let mut operator = test.operator().await;
    let bytes: Vec<u8> = (0..1_000_000_u32).map(|number| (number % 251) as u8).collect();
    let digest = support::digest_of(&bytes);
    use wire::put_blob_request::Body;
    let first = wire::PutBlobRequest { body: Some(Body::Digest(digest.clone())) };
    let data = bytes.chunks(300_000).map(|chunk| wire::PutBlobRequest { body: Some(Body::Data(chunk.to_vec())) });
    let messages: Vec<_> = std::iter::once(first).chain(data).collect();
    operator.put_blob(tokio_stream::iter(messages)).await.expect("stored");
    let mut client = NodesClient::new(test.channel(Some(joined.identity.clone())).await);
    let stream = client.fetch_blob(node::FetchBlobRequest { digest }).await.expect("a stream").into_inner();
    let fetched: Vec<u8> = collect(stream).await.into_iter().flat_map(|chunk| chunk.data).collect();
    assert!(fetched == bytes);
    let absent = node::FetchBlobRequest { digest: support::digest_of(b"absent") };
    assert_eq!(client.fetch_blob(absent).await.expect_err("absent").code(), Code::NotFound);
    test.controller.shutdown().await;
}

#[tokio::test]
async fn logs_are_read_from_the_node() {
    let test = TestController::new().await;
    test.load_image("web:1").await;
    let joined = test.join("node-a").await;
    let mut agent = Agent::connect(&test, &joined).await;
    agent.report(0).await;
    let mut operator = test.operator().await;
    operator.apply(apply(spec("web", "web:1", 1))).await.expect("applied");
    let orders = agent.orders().await;
    agent.carry_out(&orders).await;
    let replica = orders[0].replica;

    let request = wire::LogsRequest { replica, tail_lines: Some(10), ..wire::LogsRequest::default() };
    let refusal = operator.logs(request).await.expect_err("no line to the agent");
    assert_eq!(refusal.code(), Code::Unavailable);

    let mut client = NodesClient::new(test.channel(Some(joined.identity.clone())).await);
    let (replies, receiver) = mpsc::channel(16);
    replies.send(node::CallReply::default()).await.expect("open");
    let mut calls = client.calls(ReceiverStream::new(receiver)).await.expect("a stream").into_inner();
    let logs = operator.logs(request).await.expect("a stream").into_inner();
    let call = within_timeout("the call", calls.message()).await.expect("no error").expect("a call");
    let Some(node::call::Body::Logs(body)) = call.body else { panic!("no logs call") };
    assert_eq!((body.replica, body.tail_lines), (replica, Some(10)));
    for body in [node::call_reply::Body::Data(b"one\n".to_vec()), node::call_reply::Body::Data(b"two\n".to_vec())] {
        replies
            .send(node::CallReply { id: call.id, body: Some(body), ..node::CallReply::default() })
            .await
            .expect("open");
        let taken = within_timeout("the confirmation", calls.message()).await.expect("no error").expect("a call");
        assert_eq!(taken, node::Call { id: call.id, body: Some(node::call::Body::Taken(node::Taken { messages: 1 })) });
    }
    let body = Some(node::call_reply::Body::Done(node::Done {}));
    let done = node::CallReply { id: call.id, body, ..node::CallReply::default() };
    replies.send(done).await.expect("open");
    let text: Vec<u8> = collect(logs).await.into_iter().flat_map(|chunk| chunk.data).collect();
    assert_eq!(text, b"one\ntwo\n");

    let logs = operator.logs(wire::LogsRequest { follow: true, ..request }).await.expect("a stream").into_inner();
    let call = within_timeout("the call", calls.message()).await.expect("no error").expect("a call");
    drop(logs);
    let cancel = within_timeout("the cancel", calls.message()).await.expect("no error").expect("a call");
    assert!(matches!(cancel.body, Some(node::call::Body::Cancel(_))), "a call that ended well is not cancelled");
    assert_eq!(cancel.id, call.id);
    test.controller.shutdown().await;
}

#[tokio::test]
async fn a_restarted_controller_adopts_running_replicas() {
    let test = TestController::new().await;
    test.load_image("web:1").await;
    let joined = test.join("node-a").await;
    let mut agent = Agent::connect(&test, &joined).await;
    agent.report(0).await;
    let mut client = test.operator().await;
    let generation = client.apply(apply(spec("web", "web:1", 2))).await.expect("applied").into_inner().generation;
    let orders = agent.orders().await;
    assert_eq!(orders.len(), 2);
    agent.carry_out(&orders).await;
    let before = agent.greeting.fence.expect("a fence");

    let test = test.killed_and_restarted().await;
    let early = test.operator().await.list_replicas(wire::ListReplicasRequest::default()).await.expect("listed");
    assert!(early.get_ref().incomplete);
    let log = test.operator().await.logs(wire::LogsRequest { replica: orders[0].replica, ..Default::default() }).await;
    assert_eq!(log.expect_err("its node has not reported").code(), Code::Unavailable);
    let agent = agent.reconnect(&test, &joined).await;
    let after = agent.greeting.fence.expect("a fence");
    assert!((after.incarnation, after.term) > (before.incarnation, before.term), "{after:?} after {before:?}");
    let mut client = test.operator().await;
    let request = wire::AwaitRequest { app: "web".to_owned(), generation, ..Default::default() };
    let progress = collect(client.r#await(request).await.expect("a stream").into_inner()).await;
    let last = progress.last().expect("some progress");
    assert!(last.settled && last.ready == 2, "{last:?}");
    let replicas = client.list_replicas(wire::ListReplicasRequest::default()).await.expect("listed").into_inner();
    assert!(!replicas.incomplete);
    let mut ids: Vec<_> = replicas.replicas.iter().filter_map(|replica| replica.id).collect();
    let mut known: Vec<_> = orders.iter().filter_map(|order| order.replica).collect();
    ids.sort_by_key(|id| id.counter);
    known.sort_by_key(|id| id.counter);
    assert_eq!(ids, known, "the same copies, none new");
    test.controller.shutdown().await;
}

#[tokio::test]
async fn all_nodes_get_one_range_that_is_free_on_the_first() {
    let test = TestController::new().await;
    let range = test.join("node-a").await.response.range;
    assert!(range.ends_with("/16") && range != support::USED_RANGE, "{range}");
    assert_eq!(test.join("node-b").await.response.range, range);
    test.controller.shutdown().await;
}
