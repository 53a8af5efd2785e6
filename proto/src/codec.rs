//! Protobuf encoding with buffers that start small and grow when needed.
//!
//! tonic's default is 8 KiB for each direction of each stream. A leader keeps five of these for every agent, and most are nearly unused.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

const INITIAL_BYTES: usize = 256;
/// Queued messages are sent together up to this size, as by default.
const BATCH_BYTES: usize = 32 << 10;

#[derive(Default)]
pub(crate) struct SmallBufferCodec<Sent, Received>(PhantomData<(Sent, Received)>);

impl<Sent: Message + 'static, Received: Message + Default + 'static> Codec for SmallBufferCodec<Sent, Received> {
    type Encode = Sent;
    type Decode = Received;
    type Encoder = ProstEncoder<Sent>;
    type Decoder = ProstDecoder<Received>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(INITIAL_BYTES, BATCH_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(INITIAL_BYTES, BATCH_BYTES))
    }
}
