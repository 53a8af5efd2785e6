//! Calls that a follower forwards to the leader.

use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{CallReply, call, call_reply};
use bellows_proto::operator::{PortForwardBegin, PortForwardRequest, StatusRequest, port_forward_request};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::support::{Agent, TestController, apply, spec, within_timeout};

/// Together 3.75 MiB. The client's window takes 2 MiB of that, and the rest waits at the follower.
const MESSAGES: usize = 15;
const MESSAGE_BYTES: usize = 256 << 10;

#[tokio::test]
async fn clients_that_do_not_read_stall_no_other_client() {
    let leader = TestController::new().await;
    leader.load_image("web:1").await;
    let joined = leader.join("node-a").await;
    let mut agent = Agent::connect(&leader, &joined).await;
    agent.report(0).await;
    leader.operator().await.apply(apply(spec("web", "web:1", 1))).await.expect("applied");
    let orders = agent.orders().await;
    agent.carry_out(&orders).await;
    let follower = leader.add_follower().await;

    let mut node = NodesClient::new(leader.channel(Some(joined.identity.clone())).await);
    let (replies, queued) = mpsc::channel(1);
    let mut calls = node.calls(ReceiverStream::new(queued)).await.expect("a stream").into_inner();
    let mut next_call = async || within_timeout("a call", calls.message()).await.expect("no error").expect("a call");
    let mut unread = Vec::new();
    for _ in 0..8 {
        let begin = port_forward_request::Body::Begin(PortForwardBegin { replica: orders[0].replica, port: 80 });
        let requests = tokio_stream::once(PortForwardRequest { body: Some(begin) });
        unread.push(follower.operator().await.port_forward(requests).await.expect("a stream"));
        let id = next_call().await.id;
        for _ in 0..MESSAGES {
            let body = Some(call_reply::Body::Data(vec![0; MESSAGE_BYTES]));
            replies.send(CallReply { id, body, ..CallReply::default() }).await.expect("open");
            assert!(matches!(next_call().await.body, Some(call::Body::Taken(_))));
        }
    }
    within_timeout("the status", follower.operator().await.status(StatusRequest {})).await.expect("an answer");
}
