//! Streams the log of a replica to clients at their own speed.

use bellows_proto::node::{CallReply, LogsCall};
use bellows_proto::operator::{LogChunk, LogsRequest};
use bellows_types::NodeId;
use bellows_types::wire::convert_required;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::auth::ApiCall;
use crate::calls::{CallBody, CallHub, OpenCall, ReplyBody};
use crate::diagnosis::last_log_line::logged_app;
use crate::services::Services;
use crate::status::ResponseStream;

type ChunkSender = mpsc::Sender<Result<LogChunk, Status>>;

/// Reads a log from its node. When the client reads more slowly than the agent sends, the rest is requested again from the client's position.
pub(crate) async fn stream(
    services: &Services,
    by: &ApiCall,
    request: LogsRequest,
) -> Result<ResponseStream<LogChunk>, Status> {
    let LogsRequest { replica, follow, tail_lines, from, since_unix_ms, previous } = request;
    let id = convert_required("replica", replica)?;
    let node = services.node_of(by, id).await?;
    let app = services.driver.read(move |core| logged_app(core, id)).await?;
    let call = LogsCall { replica, follow, tail_lines, from, since_unix_ms, previous, app };
    let hub = services.calls_of(by);
    let replies = hub.open(node, CallBody::Logs(call.clone()))?;
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        if let Err(status) = forward(&hub, node, call, replies, &sender).await {
            // The client may have disconnected.
            let _ = sender.send(Err(status)).await;
        }
    });
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

async fn forward(
    hub: &CallHub,
    node: NodeId,
    mut call: LogsCall,
    mut replies: OpenCall,
    sender: &ChunkSender,
) -> Result<(), Status> {
    loop {
        let reply = tokio::select! {
            () = sender.closed() => return Ok(()),
            reply = replies.next() => reply,
        };
        match reply {
            None => return Ok(()),
            Some(Ok(reply)) => {
                call.from = reply.position.or(call.from);
                if sender.send(Ok(chunk(reply))).await.is_err() {
                    return Ok(());
                }
            }
            Some(Err(_)) if replies.overflowed() => replies = hub.open(node, CallBody::Logs(call.clone()))?,
            Some(Err(status)) => return Err(status),
        }
    }
}

fn chunk(reply: CallReply) -> LogChunk {
    let CallReply { body, position, notice, .. } = reply;
    let data = if let Some(ReplyBody::Data(data)) = body { data } else { Vec::new() };
    LogChunk { data, position, notice }
}
