//! Creates, removes, exports and imports volumes.

use std::io::{self, Cursor, Read};

use bellows_proto::node::call_reply::Body;
use bellows_proto::node::{VolumeCall, VolumeOperation};
use bellows_proto::types::{Input, input::Part};
use bellows_registry::blocking;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::{CallServer, Caller, ReplySender};
use crate::volumes::VolumeStore;

const CHUNK_BYTES: u64 = 256 << 10;

impl CallServer {
    pub(super) async fn volume(&self, call: VolumeCall, caller: Caller) -> io::Result<()> {
        let (mounts, (replies, inputs)) = (self.mounts.clone(), caller.split());
        let path = mounts.volumes.path(&call.tenant, &call.name).ok_or(io::ErrorKind::InvalidFilename)?;
        let backup =
            CallReader { inputs, replies: replies.clone(), runtime: Handle::current(), rest: Cursor::default() };
        let size = match call.operation() {
            VolumeOperation::Remove => return blocking(move || mounts.volumes.remove(&path)).await,
            VolumeOperation::Export => {
                return send_all(blocking(move || mounts.volumes.export(&path)).await?, &replies).await;
            }
            operation => blocking(move || {
                match operation {
                    VolumeOperation::Ensure => mounts.volumes.ensure(&path, call.size_bytes)?,
                    VolumeOperation::Import => mounts.volumes.import(&path, backup, call.size_bytes)?,
                    _ => {}
                }
                VolumeStore::measure(&path)
            }),
        };
        replies.send(Body::Volume(size.await?)).await.map_err(io::Error::other)
    }
}

async fn send_all(mut data: impl Read + Send + 'static, replies: &ReplySender) -> io::Result<()> {
    loop {
        let mut chunk = Vec::new();
        (data, chunk) =
            blocking(move || data.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk).map(|_| (data, chunk))).await?;
        if chunk.is_empty() {
            return Ok(());
        }
        replies.send_data(Body::Data(chunk)).await.map_err(io::Error::other)?;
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
