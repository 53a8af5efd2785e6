//! Links between the ingresses of nodes: HTTP/2 over TLS, with each node's certificate at both ends.
//!
//! Each request to a remote replica has a stream of its own. The owner of the replica declines it before any byte is sent (with its request
//! count), or connects the stream to the replica. The stream then carries exactly what a local replica would receive; the owner forwards it
//! without parsing.

mod check;
mod ping;
mod pool;
pub(super) mod server;
mod stream;
mod tls;
mod volume_streams;

use std::time::Duration;

use http::HeaderName;

pub use check::{LinkCheckError, LinkChecker};
pub(crate) use pool::LinkPool;
pub(crate) use stream::{EndMarker, LinkStream};
pub(crate) use tls::LinkTls;
pub use tls::{LinkError, LinkIdentity};
pub(crate) use volume_streams::VolumeStreams;

/// Time for the answer to a request, including its wait for the link. A node that needs longer counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the handshakes on an open TCP connection. It outlasts a request, so that a later one can use the link to a
/// busy node.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes that may be sent on a stream before they are forwarded. Enough for 2 Gbit/s with a round trip of 1 ms.
const STREAM_WINDOW: u32 = 256 << 10;
/// The maximum of HTTP/2: only the windows of the streams limit a link, so that slow streams do not block the others.
const LINK_WINDOW: u32 = (1 << 31) - 1;
/// More than an ingress can hold.
const MAX_STREAMS: u32 = 1 << 20;
/// h2 counts an error for each frame that arrives for a reset stream which it has forgotten, and by default closes a connection at 1,024 of
/// them in its whole life. Such frames are normal on a link, which carries the requests of all clients.
const MAX_STREAM_ERRORS: Option<usize> = None;

// Header fields between ingresses. Their names are part of the protocol.
const APP: HeaderName = HeaderName::from_static("bellows-app");
const REPLICA: HeaderName = HeaderName::from_static("bellows-replica");
const PORT: HeaderName = HeaderName::from_static("bellows-port");
const HTTP2: HeaderName = HeaderName::from_static("bellows-http2");
/// Marks a call that waits for capacity in a replica.
const CAPACITY: HeaderName = HeaderName::from_static("bellows-room");
/// The owner's count of requests in the replica.
const IN_FLIGHT: HeaderName = HeaderName::from_static("bellows-in-flight");
