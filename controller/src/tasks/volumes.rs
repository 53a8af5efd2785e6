//! Calls to agents about volume files and stored layers. The data of a transfer passes through the leader.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use bellows_core::Core;
use bellows_core::input::Input as CoreInput;
use bellows_core::task::{StagedData, TaskId, TaskResult};
use bellows_proto::node::{VolumeCall, VolumeOperation, VolumeSize};
use bellows_proto::types::{End, Input, input::Part};
use bellows_types::backup::SparseHeader;
use bellows_types::volume::{HeldLayer, StoppedFolder, VolumeAction, VolumeLabel};
use bellows_types::{Bytes, NodeId};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::Status;

use super::{DataStream, TaskRunner};
use crate::calls::{CallBody, CallInput, OpenCall, ReplyBody};

/// A transfer whose source sends nothing for this long has failed.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(300);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

impl TaskRunner {
    pub(super) async fn change_file(
        &self,
        node: NodeId,
        label: &VolumeLabel,
        action: VolumeAction,
        files_of: Option<StoppedFolder>,
    ) -> Result<TaskResult, Status> {
        let call = VolumeCall { files_of: files_of.map(Into::into), ..action.call(label) };
        size_of(self.open(node, call)?).await.map(|_| TaskResult::Done)
    }

    /// The core learns the result from the node's next report.
    pub(super) async fn change_layer(&self, node: NodeId, call: CallBody) -> Result<TaskResult, Status> {
        let changed = size_of(self.calls.open(node, call)?).await;
        let warn = |status: &Status| tracing::warn!(%node, cause = status.message(), "cannot change a stored layer");
        changed.inspect_err(warn).map(|_| TaskResult::Done)
    }

    pub(super) async fn copy_layer(
        &self,
        id: TaskId,
        (from, to): (NodeId, NodeId),
        layer: HeldLayer,
    ) -> Result<TaskResult, Status> {
        let data = data_of(self.calls.open(from, CallBody::SendLayer(layer.into()))?);
        self.pipe(id, data, self.calls.open(to, CallBody::ReceiveLayer(layer.into()))?, |status| status).await
    }

    pub(super) async fn stage(
        &self,
        id: TaskId,
        data: StagedData,
        (node, label): (NodeId, &VolumeLabel),
        size: Bytes,
    ) -> Result<TaskResult, Status> {
        match data {
            StagedData::File { node: from, label: source } => {
                let name = self.node_name(from).await?;
                let data = data_of(self.open(from, source.call(VolumeOperation::Send, Bytes(0)))?);
                let data = data.map(move |chunk| chunk.map_err(|status| on_node(&status, &source, &name)));
                self.transfer(id, Box::pin(data), (node, label), label.call(VolumeOperation::Receive, size)).await
            }
            StagedData::Upload(number) => {
                // The client sends its backup once, so nothing can be repeated.
                let broke_off = |cause: &str| Status::aborted(format!("{cause}; nothing was changed"));
                let data = self
                    .uploads
                    .take(number)
                    .ok_or_else(|| broke_off("the leader changed during the upload; run the command again"))?;
                let data = self.readable_on(node, data).await?;
                let sent = self.transfer(id, data, (node, label), label.call(VolumeOperation::Stage, size)).await;
                sent.map_err(|status| Status::aborted(status.message()))
            }
        }
    }

    /// Refuses a sparse backup for an agent of version 0.4, which would call it damaged.
    async fn readable_on(&self, node: NodeId, mut upload: DataStream) -> Result<DataStream, Status> {
        // The API has read the beginning already, and offers it as one chunk.
        let beginning = upload.try_next().await?.unwrap_or_default();
        let is_previous = move |core: &Core| core.view().cluster().is_some_and(|view| view.has_previous_agent(node));
        if SparseHeader::parse(&beginning).is_some() && self.driver.read(is_previous).await? {
            let name = self.node_name(node).await?;
            return Err(Status::aborted(format!(
                "{name} runs version 0.4, which cannot read this backup; upgrade its agent. Nothing was changed"
            )));
        }
        Ok(Box::pin(tokio_stream::once(Ok(beginning)).chain(upload)))
    }

    async fn transfer(
        &self,
        id: TaskId,
        data: DataStream,
        (node, label): (NodeId, &VolumeLabel),
        call: VolumeCall,
    ) -> Result<TaskResult, Status> {
        let name = self.node_name(node).await?;
        self.pipe(id, data, self.open(node, call)?, |status| on_node(&status, label, &name)).await
    }

    /// Sends the data as the input of a call. `describe` gets the error of that call.
    async fn pipe(
        &self,
        id: TaskId,
        data: DataStream,
        call: OpenCall,
        describe: impl FnOnce(Status) -> Status,
    ) -> Result<TaskResult, Status> {
        let sending = self.send(id, data, call.input());
        tokio::select! {
            size = size_of(call) => size.map(|_| TaskResult::Done).map_err(describe),
            Err(status) = sending => Err(status),
        }
    }

    /// Returns only if the source fails. When the agent takes no more, its answer says why.
    async fn send(&self, id: TaskId, mut data: DataStream, input: CallInput) -> Result<Infallible, Status> {
        let silent = |_| Status::aborted(format!("no data has arrived for {} s", SOURCE_TIMEOUT.as_secs()));
        let (mut transferred, mut reported) = (Bytes(0), Instant::now());
        while let Some(chunk) = timeout(SOURCE_TIMEOUT, data.try_next()).await.map_err(silent)?? {
            transferred += Bytes(chunk.len() as u64);
            if !chunk.is_empty() && !input.send(Input { part: Some(Part::Data(chunk)) }).await {
                break;
            }
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                self.report(CoreInput::TaskProgress { id, transferred }).await;
            }
        }
        input.send(Input { part: Some(Part::End(End {})) }).await;
        self.report(CoreInput::TaskProgress { id, transferred }).await;
        std::future::pending().await
    }

    fn open(&self, node: NodeId, call: VolumeCall) -> Result<OpenCall, Status> {
        self.calls.open(node, CallBody::Volume(call))
    }

    async fn node_name(&self, node: NodeId) -> Result<String, Status> {
        self.driver.read(move |core| core.view().node_name(node)).await
    }
}

fn on_node(status: &Status, label: &VolumeLabel, node: &str) -> Status {
    Status::new(status.code(), format!("volume {} on {node}: {}", label.key, status.message()))
}

/// Waits for the end of a call. Returns the size if the agent has sent one.
pub(crate) async fn size_of(mut call: OpenCall) -> Result<Option<VolumeSize>, Status> {
    let mut size = None;
    while let Some(reply) = call.try_next().await? {
        if let Some(ReplyBody::Volume(sent)) = reply.body {
            size = Some(sent);
        }
    }
    Ok(size)
}

fn data_of(call: OpenCall) -> DataStream {
    Box::pin(call.map(|reply| Ok(if let Some(ReplyBody::Data(data)) = reply?.body { data } else { Vec::new() })))
}
