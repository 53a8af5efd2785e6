//! `bellows freeze` and `bellows thaw`. The core decides, because it knows whether the replica is parked.

use bellows_proto::node::call_reply::Body;
use bellows_proto::node::{FreezeCall, Frozen};
use tokio::sync::oneshot;

use super::exec::ExecError;
use super::{CallServer, CallerDisconnected, ReplySender};
use crate::event::DriverEvent;
use crate::wire::convert;

impl CallServer {
    pub(super) async fn freeze(&self, call: FreezeCall, replies: ReplySender) -> Result<(), ExecError> {
        let FreezeCall { replica, frozen, force } = call;
        let (reply, result) = oneshot::channel();
        let event = DriverEvent::Freeze { replica: convert::replica(replica)?, frozen, force, reply };
        // Both fail only while the agent shuts down, which ends the stream to the caller too.
        self.events.send(event).await.map_err(|_| CallerDisconnected)?;
        let (memory_before_bytes, memory_after_bytes) =
            result.await.map_err(|_| CallerDisconnected)?.map_err(ExecError::Rejected)?;
        Ok(replies.send(Body::Frozen(Frozen { memory_before_bytes, memory_after_bytes })).await?)
    }
}
