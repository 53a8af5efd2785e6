//! Forwards executed programs, file transfers and TCP connections between clients and agents.

use bellows_proto::node as agent;
use bellows_proto::operator as wire;
use bellows_proto::types::Input;
use bellows_proto::types::input::Part;
use bellows_types::ReplicaId;
use bellows_types::wire::{InvalidField, convert_required, required};
use tokio_stream::StreamExt;
use tonic::{Status, Streaming};
use wire::exec_request::Body as RequestBody;
use wire::exec_response::Body as ResponseBody;

use crate::auth::ApiCall;
use crate::calls::{CallBody, CallInput, ReplyBody};
use crate::services::Services;
use crate::status::ResponseStream;

/// Limit of one input message.
pub(crate) const MAX_INPUT_BYTES: usize = 32 << 10;

/// Executes a program in a replica. It is killed when the client stops reading.
pub(crate) async fn execute(
    services: &Services,
    by: &ApiCall,
    mut stream: Streaming<wire::ExecRequest>,
) -> Result<ResponseStream<wire::ExecResponse>, Status> {
    let begin = match stream.message().await?.and_then(|first| first.body) {
        Some(RequestBody::Begin(begin)) => begin,
        _ => return Err(InvalidField::new("body", "the first message must be `begin`").into()),
    };
    let execution = required("begin.execution", begin.execution)?;
    by.notes.detail(execution.command.join(" "));
    let replica: ReplicaId = convert_required("begin.replica", begin.replica)?;
    let node = services.node_of(by, replica).await?;
    let body = CallBody::Exec(agent::ExecCall { replica: begin.replica, execution: Some(execution) });
    let call = services.call_agent(by, node, body).await?;
    let input = |request: wire::ExecRequest| match request.body {
        Some(RequestBody::Input(input)) => Some(input),
        _ => None,
    };
    tokio::spawn(forward(stream, input, call.input()));
    Ok(Box::pin(call.filter_map(|reply| match reply {
        Ok(reply) => response_body(reply).map(|body| Ok(wire::ExecResponse { body: Some(body) })),
        Err(status) => Some(Err(status)),
    })))
}

/// Transfers files into or out of a replica. The transfer ends when the client stops reading.
pub(crate) async fn copy(
    services: &Services,
    by: &ApiCall,
    mut stream: Streaming<wire::CopyRequest>,
) -> Result<ResponseStream<wire::CopyResponse>, Status> {
    use wire::copy_request::Body;
    let begin = match stream.message().await?.and_then(|first| first.body) {
        Some(Body::Begin(begin)) => begin,
        _ => return Err(InvalidField::new("body", "the first message must be `begin`").into()),
    };
    let copy = required("begin.copy", begin.copy)?;
    by.notes.detail(format!("{} {}", if copy.into { "to" } else { "from" }, copy.path));
    let replica: ReplicaId = convert_required("begin.replica", begin.replica)?;
    let node = services.node_of(by, replica).await?;
    let call = services
        .call_agent(by, node, CallBody::Copy(agent::CopyCall { replica: begin.replica, copy: Some(copy) }))
        .await?;
    let input = |request: wire::CopyRequest| match request.body {
        Some(Body::Input(input)) => Some(input),
        _ => None,
    };
    tokio::spawn(forward(stream, input, call.input()));
    Ok(Box::pin(call.filter_map(|reply| match reply {
        Ok(agent::CallReply { body: Some(ReplyBody::Data(data)), .. }) => Some(Ok(wire::CopyResponse { data })),
        Ok(_) => None,
        Err(status) => Some(Err(status)),
    })))
}

/// Carries a TCP connection to a port of a replica. It is closed when the client stops reading.
pub(crate) async fn forward_port(
    services: &Services,
    by: &ApiCall,
    mut stream: Streaming<wire::PortForwardRequest>,
) -> Result<ResponseStream<wire::PortForwardResponse>, Status> {
    use wire::port_forward_request::Body;
    let wire::PortForwardBegin { replica, port } = match stream.message().await?.and_then(|first| first.body) {
        Some(Body::Begin(begin)) => begin,
        _ => return Err(InvalidField::new("body", "the first message must be `begin`").into()),
    };
    by.notes.detail(format!("port {port}"));
    let node = services.node_of(by, convert_required("begin.replica", replica)?).await?;
    let call = services.call_agent(by, node, CallBody::Forward(agent::ForwardCall { replica, port })).await?;
    let input = |request: wire::PortForwardRequest| match request.body {
        Some(Body::Input(input)) => Some(input),
        _ => None,
    };
    tokio::spawn(forward(stream, input, call.input()));
    Ok(Box::pin(call.filter_map(|reply| match reply.map(|reply| reply.body) {
        Ok(Some(ReplyBody::Started(_))) => Some(Ok(wire::PortForwardResponse::default())),
        Ok(Some(ReplyBody::Data(data))) => Some(Ok(wire::PortForwardResponse { end: data.is_empty(), data })),
        Ok(_) => None,
        Err(status) => Some(Err(status)),
    })))
}

/// Forwards input until the client's stream or the call ends. Invalid input or a revocation cancels the call.
async fn forward<T>(mut stream: Streaming<T>, input: impl Fn(T) -> Option<Input>, call: CallInput) {
    while let Some(request) = stream.next().await {
        match request.ok().and_then(&input) {
            Some(input) if is_valid(&input) => {
                if !call.send(input).await {
                    return;
                }
            }
            _ => return call.cancel(),
        }
    }
}

pub(crate) fn is_valid(input: &Input) -> bool {
    match &input.part {
        Some(Part::Data(data)) => data.len() <= MAX_INPUT_BYTES,
        Some(Part::End(_) | Part::Window(_)) => true,
        None => false,
    }
}

fn response_body(reply: agent::CallReply) -> Option<ResponseBody> {
    Some(match reply.body? {
        ReplyBody::Started(_) => ResponseBody::Started(wire::ExecStarted {}),
        ReplyBody::Data(data) => ResponseBody::Output(data),
        ReplyBody::Errors(data) => ResponseBody::Errors(data),
        ReplyBody::Exited(exited) => ResponseBody::Exited(exited),
        ReplyBody::NotExecuted(why) => ResponseBody::NotExecuted(why),
        ReplyBody::Done(_)
        | ReplyBody::Failed(_)
        | ReplyBody::Taken(_)
        | ReplyBody::Stats(_)
        | ReplyBody::Frozen(_)
        | ReplyBody::Volume(_)
        | ReplyBody::Lines(_)
        | ReplyBody::LogIndex(_)
        | ReplyBody::ContentType(_)
        | ReplyBody::Store(_) => return None,
    })
}
