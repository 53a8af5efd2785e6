//! Protobuf encoding with buffers that start small and grow when needed.
//!
//! tonic's default is 8 KiB for each direction of each stream. A leader keeps five of these for every agent, and most are nearly unused.

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::{Buf, Bytes};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstEncoder;

const INITIAL_BYTES: usize = 16;
/// A heartbeat of ten replicas has about 200.
const SMALL_MESSAGE_BYTES: usize = 512;
/// Queued messages are sent together up to this size, as by default.
const BATCH_BYTES: usize = 32 << 10;

#[derive(Default)]
pub(crate) struct SmallBufferCodec<Sent, Received>(PhantomData<(Sent, Received)>);

impl<Sent: Message + 'static, Received: Message + Default + 'static> Codec for SmallBufferCodec<Sent, Received> {
    type Encode = Sent;
    type Decode = Received;
    type Encoder = ProstEncoder<Sent>;
    type Decoder = ShrinkingDecoder<Received>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(INITIAL_BYTES, BATCH_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ShrinkingDecoder { last_small: None, received: PhantomData }
    }
}

/// Lets the buffer shrink after a large message. An agent's inventory is ten times the size of its heartbeats.
pub(crate) struct ShrinkingDecoder<Received> {
    /// While this refers to tonic's buffer, `BytesMut::reserve` replaces that by one of the size that it needs.
    last_small: Option<Bytes>,
    received: PhantomData<Received>,
}

impl<Received: Message + Default> Decoder for ShrinkingDecoder<Received> {
    type Item = Received;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Received>, Status> {
        let message = buffer.copy_to_bytes(buffer.remaining());
        // gRPC's status for a message that cannot be parsed, as in tonic's own decoder.
        let decoded = Received::decode(&message[..]).map_err(|error| Status::internal(error.to_string()));
        self.last_small = Some(message).filter(|message| message.len() <= SMALL_MESSAGE_BYTES);
        decoded.map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BYTES, BATCH_BYTES)
    }
}
