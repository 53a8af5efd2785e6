//! HTTP/1.1 between clients and replicas: the path of most requests, so it does little. Headers are rewritten, bodies are forwarded as
//! they arrive, and an idle connection holds no buffer.
//!
//! It does not use hyper. A minimal proxy on hyper (`hyper_baseline`), without routing, admission, retries or timeouts, already takes 1.12 to 1.24
//! times the CPU of this whole path, and 14 times the memory for an idle connection (`bellows bench traffic --only cost,idle`).

pub(super) mod client;
pub(super) mod exchange;
pub(super) mod forward;
pub(super) mod forwarded;
pub(super) mod framing;
mod grpc_status;
pub(super) mod hop_by_hop;
pub(super) mod request;
pub(super) mod response;
pub(super) mod upstream;
pub(super) mod upstream_stream;
