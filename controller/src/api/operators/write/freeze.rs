//! Passes a request to freeze or thaw a replica to its agent.

use std::time::Duration;

use bellows_proto::node::{CallReply, FreezeCall, Frozen};
use bellows_proto::operator::{FreezeRequest, FreezeResponse};
use bellows_types::ReplicaId;
use bellows_types::wire::convert_required;
use tokio_stream::StreamExt;
use tonic::Status;

use crate::auth::ApiCall;
use crate::calls::{CallBody, ReplyBody};
use crate::services::Services;

/// Enough to write the memory of a large replica to swap.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn set_frozen(
    services: &Services,
    by: &ApiCall,
    request: FreezeRequest,
) -> Result<FreezeResponse, Status> {
    let FreezeRequest { replica, frozen, force } = request;
    let id: ReplicaId = convert_required("replica", replica)?;
    by.notes.detail(if frozen { "freeze" } else { "thaw" });
    let owner = services.node_of(by, id).await?;
    let mut call = services.call_agent(by, owner, CallBody::Freeze(FreezeCall { replica, frozen, force })).await?;
    let answer = tokio::time::timeout(TIMEOUT, call.next()).await;
    match answer.map_err(|_| no_answer())?.transpose()? {
        Some(CallReply { body: Some(ReplyBody::Frozen(frozen)), .. }) => {
            let Frozen { memory_before_bytes, memory_after_bytes } = frozen;
            Ok(FreezeResponse { memory_before_bytes, memory_after_bytes })
        }
        _ => Err(Status::internal("the agent sent no result")),
    }
}

fn no_answer() -> Status {
    let seconds = TIMEOUT.as_secs();
    Status::deadline_exceeded(format!(
        "the replica's agent did not answer within {seconds} s; see `bellows stats` for its state"
    ))
}
