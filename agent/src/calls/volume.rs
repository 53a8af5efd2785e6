//! Answers calls about volumes and stored layers. Each runs in a blocking thread, which ends soon after its call is cancelled.

use std::cell::Cell;
use std::io::{self, BufWriter, Cursor, Read, Write};
use std::time::Duration;

use bellows_agent_core::Bytes;
use bellows_proto::node::call_reply::Body;
use bellows_proto::node::{self as wire, VolumeCall, VolumeOperation, VolumeSize};
use bellows_proto::types::{Input, input::Part};
use bellows_registry::blocking;
use bellows_types::volume::{HeldLayer, HeldVolume, StoppedFolder, VolumeAction, VolumeLabel};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{self, error::SendTimeoutError};

use super::{CallError, CallServer, Caller, CallerDisconnected, ReplySender};
use crate::event::DriverEvent;
use crate::volumes::{BackupOutput, CallCancellation, FirstFiles, StreamFormat, VolumeError, VolumeStore};

/// The controller confirms each chunk. On a slow link that shows it to be alive, while a ping would wait behind the data.
const CHUNK_BYTES: usize = 64 << 10;
/// An app's writes do not wait longer for a reader that takes nothing.
const FROZEN_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

impl CallServer {
    pub(super) async fn volume(&self, call: VolumeCall, caller: Caller) -> Result<(), CallError> {
        let label = VolumeLabel::of_call(&call).map_err(VolumeError::from)?;
        let first_files = match call.files_of.clone() {
            Some(folder) => self.first_files(folder.into()).await?,
            None => None,
        };
        let (store, (replies, inputs)) = (self.mounts.volumes.clone(), caller.split());
        let work = move |streams| VolumeWork { call, label, first_files, streams }.run(&store);
        let Some(file) = self.with_streams((replies.clone(), inputs), work).await? else { return Ok(()) };
        let size = VolumeSize { size_bytes: file.size.0, used_bytes: file.usage.unwrap_or_default().used.0 };
        Ok(replies.send(Body::Volume(size)).await?)
    }

    /// Runs work that blocks on the data of a call.
    async fn with_streams<T: Send + 'static>(
        &self,
        (replies, inputs): (ReplySender, mpsc::Receiver<Input>),
        work: impl FnOnce(CallStreams) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<T, CallError> {
        let (chunks, mut outgoing) = mpsc::channel(1);
        let guard = CancelOnDrop(CallCancellation::default());
        let (runtime, events) = (Handle::current(), self.events.clone());
        let streams = CallStreams {
            input: CallReader { inputs, replies: replies.clone(), runtime: runtime.clone(), rest: Cursor::default() },
            output: CallWriter { chunks, runtime, events, frozen_volumes: Cell::new(0) },
            cancellation: guard.0.clone(),
        };
        let forward = async move {
            while let Some(chunk) = outgoing.recv().await {
                replies.send_data(Body::Data(chunk)).await?;
            }
            Ok::<(), CallerDisconnected>(())
        };
        let (result, forwarded) = tokio::join!(blocking(move || work(streams)), forward);
        forwarded?;
        Ok(result?)
    }

    /// Returns `None` if the replica has no files to save there, or if they were lost in a reboot.
    async fn first_files(&self, stopped: StoppedFolder) -> Result<Option<FirstFiles>, CallError> {
        let app = stopped.app;
        let (reply, found) = tokio::sync::oneshot::channel();
        // Both fail only while the agent shuts down.
        self.events.send(DriverEvent::FindFiles { app, reply }).await.map_err(|_| CallerDisconnected)?;
        let Some((replica, spec)) = found.await.map_err(|_| CallerDisconnected)? else { return Ok(None) };
        let mounts = self.mounts.clone();
        Ok(blocking(move || mounts.first_files(replica, &spec, stopped)).await?)
    }

    pub(super) async fn delete_layer(&self, layer: wire::HeldLayer) -> Result<(), CallError> {
        let mounts = self.mounts.clone();
        Ok(blocking(move || mounts.delete_layer(layer.try_into()?)).await?)
    }

    pub(super) async fn rank_layer(&self, layer: wire::HeldLayer) -> Result<(), CallError> {
        let mounts = self.mounts.clone();
        let work = move || {
            let layer = HeldLayer::try_from(layer)?;
            mounts.unmount_layer(layer)?;
            mounts.volumes.rank_layer(layer)
        };
        Ok(blocking(work).await?)
    }

    pub(super) async fn send_layer(&self, layer: wire::HeldLayer, caller: Caller) -> Result<(), CallError> {
        let mounts = self.mounts.clone();
        let work = move |CallStreams { output, cancellation, .. }| {
            let layer = HeldLayer::try_from(layer)?;
            mounts.unmount_layer(layer)?;
            mounts.volumes.send_layer(layer, output.writer(), &cancellation)
        };
        self.with_streams(caller.split(), work).await
    }

    pub(super) async fn receive_layer(&self, layer: wire::HeldLayer, caller: Caller) -> Result<(), CallError> {
        let store = self.mounts.volumes.clone();
        let work =
            move |CallStreams { input, cancellation, .. }| store.receive_layer(layer.try_into()?, input, &cancellation);
        self.with_streams(caller.split(), work).await
    }
}

/// An aborted task drops this, while its blocking thread runs on.
struct CancelOnDrop(CallCancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

struct CallStreams {
    input: CallReader,
    output: CallWriter,
    cancellation: CallCancellation,
}

struct VolumeWork {
    call: VolumeCall,
    label: VolumeLabel,
    first_files: Option<FirstFiles>,
    streams: CallStreams,
}

impl VolumeWork {
    /// Returns the file whose size is the answer, for calls that have one.
    fn run(self, store: &VolumeStore) -> Result<Option<HeldVolume>, VolumeError> {
        let (label, cancellation, size) = (&self.label, &self.streams.cancellation, Bytes(self.call.size_bytes));
        let unknown = VolumeError::UnknownOperation(self.call.operation);
        let Ok(operation) = VolumeOperation::try_from(self.call.operation) else { return Err(unknown) };
        match operation {
            VolumeOperation::Unspecified => return store.measure_one(&label.key, None).map(Some),
            VolumeOperation::Export => return self.export(store).map(|()| None),
            VolumeOperation::Send => {
                return store.send(label, self.streams.output.writer(), cancellation).map(|()| None);
            }
            VolumeOperation::Receive => {
                store.stage(label, size, (StreamFormat::Move, self.streams.input), cancellation)?
            }
            VolumeOperation::Stage => {
                store.stage(label, size, (StreamFormat::Backup, self.streams.input), cancellation)?
            }
            _ => {
                let mut action = VolumeAction::of_call(&self.call)?.ok_or(unknown)?;
                if let (VolumeAction::Create { size }, Some(_), None) =
                    (&mut action, &self.call.files_of, &self.first_files)
                {
                    *size = store.size_without_files(*size)?;
                }
                store.apply(label, action, self.first_files.as_ref(), cancellation)?
            }
        }
        if operation == VolumeOperation::Delete {
            return Ok(None);
        }
        store.measure_one(&label.key, Some(label.generation)).map(Some)
    }

    fn export(&self, store: &VolumeStore) -> Result<(), VolumeError> {
        let calls = std::iter::once(&self.call).chain(&self.call.together_with);
        let labels: Vec<_> = calls.map(VolumeLabel::of_call).collect::<Result<_, _>>()?;
        let format = if self.call.sparse { StreamFormat::SparseBackup } else { StreamFormat::Backup };
        store.export(&labels, format, &self.streams.output, &self.streams.cancellation)
    }
}

/// The output of a call, for a thread that may block.
struct CallWriter {
    chunks: mpsc::Sender<Vec<u8>>,
    runtime: Handle,
    events: mpsc::Sender<DriverEvent>,
    frozen_volumes: Cell<usize>,
}

impl CallWriter {
    fn send(&self, chunk: Vec<u8>) -> io::Result<()> {
        let timeout = if self.frozen_volumes.get() > 0 { FROZEN_WRITE_TIMEOUT } else { Duration::MAX };
        self.runtime.block_on(self.chunks.send_timeout(chunk, timeout)).map_err(|error| match error {
            SendTimeoutError::Closed(_) => io::Error::other(CallerDisconnected),
            SendTimeoutError::Timeout(_) => io::Error::other(format!(
                "the reader took nothing for {} s while the app's writes waited; free space on the node's disk, or read faster",
                timeout.as_secs()
            )),
        })
    }
}

impl BackupOutput for CallWriter {
    fn set_frozen(&self, key: &str, frozen: bool) {
        self.frozen_volumes.update(|count| if frozen { count + 1 } else { count - 1 });
        if self.events.blocking_send(DriverEvent::VolumeFrozen { key: key.to_owned(), frozen }).is_err() {
            tracing::debug!("an event was dropped: the driver has ended");
        }
    }

    fn writer(&self) -> impl Write {
        BufWriter::with_capacity(CHUNK_BYTES, self)
    }

    fn separate(&self) -> io::Result<()> {
        self.send(Vec::new())
    }
}

impl Write for &CallWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let length = data.len().min(CHUNK_BYTES);
        // An empty chunk would end the volume.
        if length > 0 {
            self.send(data[..length].to_vec())?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The input of a call, for a thread that may block.
struct CallReader {
    inputs: mpsc::Receiver<Input>,
    replies: ReplySender,
    runtime: Handle,
    rest: Cursor<Vec<u8>>,
}

impl Read for CallReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.position() == self.rest.get_ref().len() as u64 {
            let Some(Input { part: Some(Part::Data(data)) }) = self.inputs.blocking_recv() else {
                self.inputs.close();
                return Ok(0);
            };
            self.runtime.block_on(self.replies.acknowledge_input()).map_err(io::Error::other)?;
            self.rest = Cursor::new(data);
        }
        self.rest.read(buffer)
    }
}
