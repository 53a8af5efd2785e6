//! Transfers Raft messages with a snapshot in chunks. A transfer that broke off continues where it was.

use std::convert::Infallible;
use std::sync::Arc;

use bellows_member::MAX_MESSAGE_BYTES;
use bellows_proto::member::SnapshotChunk;
use bellows_proto::member::members_client::MembersClient;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

/// Takes half a second at 1 Mbit/s, so that pings still get through.
const CHUNK_BYTES: usize = 64 << 10;

/// Sends each message that appears in `pending`, and clears it.
pub(super) async fn send_all(
    channel: impl Fn() -> Option<Channel>,
    pending: watch::Sender<Option<Arc<Vec<u8>>>>,
) -> Result<Infallible, Status> {
    let mut waiting = pending.subscribe();
    loop {
        let message =
            waiting.wait_for(Option::is_some).await.ok().and_then(|message| message.clone()).unwrap_or_default();
        let mut client = MembersClient::new(channel().ok_or_else(|| Status::unavailable("it is not connected"))?);
        // This is Raft's thread, and a large snapshot takes some tenths of a second.
        let hashed = message.clone();
        let digest = bellows_registry::blocking(move || Sha256::digest(&*hashed)).await;
        let mut offset = 0;
        while offset < message.len() {
            offset = client.put_snapshot(chunk(&message, &digest, offset)).await?.into_inner().received_bytes as usize;
        }
        pending.send_replace(None);
    }
}

fn chunk(message: &[u8], digest: &[u8], offset: usize) -> SnapshotChunk {
    let data = message[offset..message.len().min(offset + CHUNK_BYTES)].to_vec();
    SnapshotChunk { digest: digest.to_vec(), total_bytes: message.len() as u64, offset: offset as u64, data }
}

/// The received part of one message.
#[derive(Default)]
pub(crate) struct SnapshotReceiver {
    digest: Vec<u8>,
    bytes: Vec<u8>,
}

impl SnapshotReceiver {
    /// Returns the offset to continue at, and the message when it is complete.
    pub(crate) fn add(&mut self, chunk: SnapshotChunk) -> Result<(u64, Option<Vec<u8>>), Status> {
        if chunk.total_bytes > MAX_MESSAGE_BYTES as u64 {
            return Err(Status::invalid_argument(format!("the snapshot has more than {MAX_MESSAGE_BYTES} bytes")));
        }
        if chunk.digest != self.digest {
            *self = Self { digest: chunk.digest, bytes: Vec::new() };
        }
        if chunk.offset == self.bytes.len() as u64 {
            self.bytes.extend(chunk.data);
        }
        if (self.bytes.len() as u64) < chunk.total_bytes {
            return Ok((self.bytes.len() as u64, None));
        }
        let Self { digest, bytes } = std::mem::take(self);
        match Sha256::digest(&bytes)[..] == digest[..] {
            true => Ok((chunk.total_bytes, Some(bytes))),
            false => Err(Status::data_loss("the snapshot was damaged on its way, and is sent again")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_resumes_and_damage_is_rejected() {
        let message: Vec<u8> = (0..=250).cycle().take(2 * CHUNK_BYTES + 5).collect();
        let (digest, mut receiver) = (Sha256::digest(&message), SnapshotReceiver::default());
        let mut add = |offset| receiver.add(chunk(&message, &digest, offset)).expect("valid");
        assert_eq!(add(CHUNK_BYTES), (0, None), "the receiver was restarted");
        add(0);
        add(CHUNK_BYTES);
        assert_eq!(add(0), (2 * CHUNK_BYTES as u64, None), "the sender has connected again");
        assert_eq!(add(2 * CHUNK_BYTES).1.as_ref(), Some(&message));
        assert!(receiver.add(chunk(b"other", &digest, 0)).is_err());
    }
}
