//! A session's stream for a simulated agent. It skips the lists of apps, whose decoding would be most of its work.

use bellows_proto::node::from_agent::Body;
use bellows_proto::node::{FromAgent, ToAgent};
use bytes::Buf;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstEncoder;

/// The first byte of a `ToAgent` with `entrances`: field 5, with a length.
const ENTRANCES_KEY: u8 = 5 << 3 | 2;

/// The messages are boxed, because even an empty channel has room for 32.
pub(super) async fn open_session(
    channel: Channel,
    outbound: mpsc::Receiver<Box<Body>>,
) -> anyhow::Result<Streaming<ToAgent>> {
    let mut client = tonic::client::Grpc::new(channel).max_decoding_message_size(usize::MAX);
    client.ready().await?;
    let request = Request::new(ReceiverStream::new(outbound).map(|body| FromAgent { body: Some(*body) }));
    let path = http::uri::PathAndQuery::from_static("/bellows.node.v1.Nodes/Session");
    Ok(client.streaming(request, path, WithoutApps).await?.into_inner())
}

struct WithoutApps;

impl Codec for WithoutApps {
    type Encode = FromAgent;
    type Decode = ToAgent;
    type Encoder = ProstEncoder<FromAgent>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(self.buffer_settings())
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Decoder for WithoutApps {
    type Item = ToAgent;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<ToAgent>, Status> {
        if buffer.chunk().first() == Some(&ENTRANCES_KEY) {
            buffer.advance(buffer.remaining());
        }
        ToAgent::decode(buffer).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(256, 32 << 10)
    }
}
