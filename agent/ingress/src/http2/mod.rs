//! HTTP/2 from clients, and to apps that declare it.
//!
//! Inside the ingress each request has one form, the text of HTTP/1.1. A stream of HTTP/2 behaves like a connection that reads and writes this
//! text for one request. Both versions therefore share parsing, admission, timeouts, retries and links, and any client reaches any app.
//!
//! `server` accepts connections and limits what each may use; [`ClientH2Stream`](client_stream::ClientH2Stream) is one of their streams. `pool`
//! keeps connections to apps; [`UpstreamH2Stream`] is one of their streams. `header` and `body` translate between the two forms.
//!
//! Not supported: server push, priorities, and upgrades with `Upgrade: h2c`.

pub(super) mod body;
mod client_stream;
pub(super) mod header;
pub(super) mod pool;
pub(super) mod server;
mod upstream_stream;

pub(super) use body::poll_capacity;
pub(super) use header::check_target;
pub(crate) use upstream_stream::UpstreamH2Stream;

/// Concurrent requests of one connection. nginx allows as many.
const MAX_STREAMS: u32 = 128;
/// Bytes that a peer may send on a stream before they are forwarded.
const STREAM_WINDOW: u32 = 256 << 10;
/// Has room for all streams, so that slow ones never block the others.
const CONNECTION_WINDOW: u32 = MAX_STREAMS * STREAM_WINDOW;
/// Largest header list that is received. It exceeds the limit for requests, which therefore get status 431 instead of a connection error.
const MAX_HEADER_LIST: u32 = 256 << 10;
/// Bytes of a stream that may wait to be sent.
const SEND_BUFFER: usize = 128 << 10;
