//! Calls: requests of users that the controller has authorized and forwards to this node. They are not fenced.
//!
//! All calls share one gRPC stream in each direction. So that none blocks the others, at most [`WINDOW`] data messages of a call are in
//! flight in each direction; the receiver returns a credit for each message that it has taken.

mod app_log;
mod copy;
mod exec;
mod freeze;
mod logs;
mod pipe;
mod program;
mod replica_port;
mod stats;
mod volume;

pub(crate) use self::pipe::{AsyncPipe, registered};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::ReplicaId;
use bellows_proto::node::call::Body;
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{Call, CallReply, Done, Taken, call_reply};
use bellows_proto::types::{Input, StoreReport};
use bellows_types::error_chain;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::app_logs::AppLogs;
use crate::backoff::Backoff;
use crate::event::{CommandGuard, DriverEvent, ReplicaStatus};
use crate::images::{ImageError, Images};
use crate::replicas::containers::ContainerRuntime;
use crate::replicas::log_attempts::LogAttempts;
use crate::replicas::mounts::ReplicaMounts;

/// Replies of all calls that wait for the network.
const MAX_QUEUED_REPLIES: usize = 16;

/// Data messages of one call in flight, in each direction.
const WINDOW: usize = 16;

/// Answers calls.
pub(crate) struct CallServer {
    pub(crate) node: String,
    pub(crate) containers: Arc<dyn ContainerRuntime>,
    pub(crate) attempts: Arc<LogAttempts>,
    pub(crate) app_logs: Arc<AppLogs>,
    pub(crate) images: Arc<Images>,
    pub(crate) mounts: Arc<ReplicaMounts>,
    pub(crate) events: mpsc::Sender<DriverEvent>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Logs(#[from] crate::replicas::logs::LogError),
    #[error(transparent)]
    Exec(#[from] exec::ExecError),
    #[error(transparent)]
    Port(#[from] replica_port::PortError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Disconnected(#[from] CallerDisconnected),
    #[error(transparent)]
    Volume(#[from] crate::volumes::VolumeError),
    #[error("this agent does not know the requested operation: upgrade it to the controller's version")]
    Unknown,
}

/// The side of a call that receives from the stream.
struct ActiveCall {
    task: AbortHandle,
    inputs: mpsc::Sender<Input>,
    credits: Arc<Semaphore>,
}

/// The side of a call that answers it. Sending fails once the stream has ended.
pub(crate) struct Caller {
    id: u64,
    replies: mpsc::Sender<CallReply>,
    inputs: mpsc::Receiver<Input>,
    credits: Arc<Semaphore>,
}

#[derive(Debug, thiserror::Error)]
#[error("the caller has disconnected")]
pub(crate) struct CallerDisconnected;

#[derive(Clone)]
pub(crate) struct ReplySender {
    id: u64,
    replies: mpsc::Sender<CallReply>,
    credits: Arc<Semaphore>,
}

impl ReplySender {
    /// Sends a control message. These are few and need no credit.
    pub(crate) async fn send(&self, body: call_reply::Body) -> Result<(), CallerDisconnected> {
        let reply = CallReply { id: self.id, body: Some(body), ..CallReply::default() };
        self.replies.send(reply).await.map_err(|_| CallerDisconnected)
    }

    /// Sends data once the caller has granted a credit.
    pub(crate) async fn send_data(&self, body: call_reply::Body) -> Result<(), CallerDisconnected> {
        self.credits.acquire().await.map_err(|_| CallerDisconnected)?.forget();
        self.send(body).await
    }

    /// Says what is missing in a log. It takes a credit like data, so that many notices cannot fill the controller's queue.
    async fn send_notice(&self, notice: String) -> Result<(), CallerDisconnected> {
        self.credits.acquire().await.map_err(|_| CallerDisconnected)?.forget();
        let body = Some(call_reply::Body::Data(Vec::new()));
        self.replies.send(CallReply { id: self.id, body, notice, position: None }).await.map_err(|_| CallerDisconnected)
    }

    /// Returns the credit of one input message.
    pub(crate) async fn acknowledge_input(&self) -> Result<(), CallerDisconnected> {
        self.send(call_reply::Body::Taken(Taken { messages: 1 })).await
    }
}

impl Caller {
    fn split(self) -> (ReplySender, mpsc::Receiver<Input>) {
        (ReplySender { id: self.id, replies: self.replies, credits: self.credits }, self.inputs)
    }
}

impl CallServer {
    /// Answers calls for as long as the session lives. Reopens the stream when it breaks.
    pub(crate) async fn serve(self: Arc<Self>, channel: Channel) {
        let mut backoff = Backoff::default();
        loop {
            match self.serve_stream(channel.clone()).await {
                Ok(()) => tracing::debug!("the controller ended the stream of calls"),
                Err(status) => tracing::debug!(%status, "the stream of calls ended"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Answers the calls of one stream. When it ends, unfinished calls are aborted.
    async fn serve_stream(self: &Arc<Self>, channel: Channel) -> Result<(), Status> {
        let (replies, outbound) = mpsc::channel(MAX_QUEUED_REPLIES);
        let mut tasks = JoinSet::new();
        tasks.spawn(app_log::report_index(self.app_logs.clone(), replies.clone()));
        let mut calls = NodesClient::new(channel).calls(ReceiverStream::new(outbound)).await?.into_inner();
        let mut active: BTreeMap<u64, ActiveCall> = BTreeMap::new();
        while let Some(Call { id, body }) = calls.message().await? {
            active.retain(|_, call| !call.task.is_finished());
            while tasks.try_join_next().is_some() {}
            match body {
                Some(Body::Cancel(_)) => drop(active.remove(&id).map(|call| call.task.abort())),
                Some(Body::Taken(Taken { messages })) => {
                    active.get(&id).inspect(|call| call.credits.add_permits((messages as usize).min(WINDOW)));
                }
                Some(Body::Input(input)) => {
                    active.get(&id).inspect(|call| call.receive(input));
                }
                request => {
                    let (inputs, receiver) = mpsc::channel(WINDOW);
                    let credits = Arc::new(Semaphore::new(WINDOW));
                    let (replies, caller_credits) = (replies.clone(), credits.clone());
                    let caller = Caller { id, replies, inputs: receiver, credits: caller_credits };
                    let task = tasks.spawn(self.clone().answer(request, caller));
                    active.insert(id, ActiveCall { task, inputs, credits });
                }
            }
        }
        Ok(())
    }

    async fn answer(self: Arc<Self>, request: Option<Body>, caller: Caller) {
        let (id, replies) = (caller.id, caller.replies.clone());
        let result = match request {
            Some(Body::Logs(logs)) => self.logs(logs, caller.split().0).await,
            Some(Body::AppLog(call)) => self.app_log(call, caller.split().0).await,
            Some(Body::Forward(call)) => self.forward(call, caller).await.map_err(CallError::from),
            Some(Body::Scrape(call)) => self.scrape(call, caller.split().0).await.map_err(CallError::from),
            Some(Body::Exec(call)) => self.exec(call, caller).await.map_err(CallError::from),
            Some(Body::Copy(call)) => self.copy(call, caller).await.map_err(CallError::from),
            Some(Body::Freeze(call)) => self.freeze(call, caller.split().0).await.map_err(CallError::from),
            Some(Body::Stats(call)) => self.stats(call, caller.split().0).await.map_err(CallError::from),
            Some(Body::Volume(call)) => self.volume(call, caller).await,
            Some(Body::DeleteLayer(layer)) => self.delete_layer(layer).await,
            Some(Body::RankLayer(layer)) => self.rank_layer(layer).await,
            Some(Body::SendLayer(layer)) => self.send_layer(layer, caller).await,
            Some(Body::ReceiveLayer(layer)) => self.receive_layer(layer, caller).await,
            Some(Body::Prune(_)) => send_report(self.images.collect(Duration::ZERO).await, caller).await,
            Some(Body::Verify(_)) => send_report(self.images.verify().await, caller).await,
            _ => Err(CallError::Unknown),
        };
        let body = match result {
            Ok(()) => call_reply::Body::Done(Done {}),
            Err(error) => call_reply::Body::Failed(error_chain(&error)),
        };
        if replies.send(CallReply { id, body: Some(body), ..CallReply::default() }).await.is_err() {
            tracing::debug!(id, "the caller has disconnected");
        }
    }

    /// Waits until the attempt is thawed, if it is frozen in standby.
    async fn begin_command(&self, replica: ReplicaId, attempt: u32) -> Result<CommandGuard, CallerDisconnected> {
        let (reply, guard) = oneshot::channel();
        // Both fail only while the agent shuts down, which ends the stream to the caller too.
        self.events
            .send(DriverEvent::BeginCommand { replica, attempt, reply })
            .await
            .map_err(|_| CallerDisconnected)?;
        guard.await.map_err(|_| CallerDisconnected)
    }

    /// Returns `None` for a replica that is not known on this node.
    async fn find_replica(&self, replica: ReplicaId) -> Option<ReplicaStatus> {
        let (reply, found) = oneshot::channel();
        // Both fail only while the agent shuts down.
        self.events.send(DriverEvent::FindReplica { replica, reply }).await.ok()?;
        found.await.ok()?
    }
}

async fn send_report(report: Result<StoreReport, ImageError>, caller: Caller) -> Result<(), CallError> {
    Ok(caller.split().0.send(call_reply::Body::Store(report?)).await?)
}

impl ActiveCall {
    /// Aborts the call when the caller sends more than the window allows.
    fn receive(&self, input: Input) {
        if let Err(mpsc::error::TrySendError::Full(_)) = self.inputs.try_send(input) {
            self.task.abort();
        }
    }
}
