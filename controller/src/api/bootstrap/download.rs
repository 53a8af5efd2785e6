//! Serves executables to start-up scripts. This is plain HTTP/2 on the gRPC port, which a new server must reach anyway.
//!
//! Each controller answers by itself, so a download needs no leader.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bellows_core::Core;
use bellows_core::model::apply::token_holds;
use bellows_registry::blocking;
use bellows_types::Timestamp;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use http::request::Parts;
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

use crate::auth::{connection_of, hash_secret};
use crate::executables::NodeExecutable;
use crate::services::Services;

/// The SHA-256 of the executable follows.
pub(crate) const DOWNLOAD_PATH: &str = "/executables/sha256/";

const CHUNK_BYTES: u64 = 256 << 10;
const CHUNK_QUEUE: usize = 2;
/// A client that reads nothing for this long loses its slot.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The script shows the text, and tries again only after 503.
struct DownloadRefusal(StatusCode, String);

impl From<Status> for DownloadRefusal {
    fn from(status: Status) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, status.message().to_owned())
    }
}

/// Answers a request for a path below [`DOWNLOAD_PATH`].
pub(crate) async fn download(services: &Services, head: &Parts) -> Response<Body> {
    start(services, head).await.unwrap_or_else(|DownloadRefusal(status, text)| {
        let mut response = Response::new(Body::new(Full::new(Bytes::from(text))));
        *response.status_mut() = status;
        response
    })
}

async fn start(services: &Services, head: &Parts) -> Result<Response<Body>, DownloadRefusal> {
    // As with joins, only refusals count for the rate: many servers may be behind one address.
    let paced = services.pacer.admit(None, connection_of(&head.extensions)?.address, 0).await?;
    authorize(services, head).await.inspect_err(|_| paced.iter().for_each(|paced| paced.charge_refusal()))?;

    let sha256 = head.uri.path().strip_prefix(DOWNLOAD_PATH).unwrap_or_default();
    let mut offered = services.executables.offers().await.into_iter().filter_map(|offer| offer.executable.ok());
    let executable = offered.find(|executable| executable.sha256 == sha256).ok_or_else(|| {
        let text = "this controller does not have that executable; after an upgrade, create a new script with `bellows token --script`";
        DownloadRefusal(StatusCode::NOT_FOUND, text.to_owned())
    })?;
    let slot = services.executables.download_slot();
    let slot = slot.ok_or_else(|| Status::unavailable("this controller is busy with other downloads; retry"))?;

    let (chunks, receiver) = mpsc::channel(CHUNK_QUEUE);
    let mut response = Response::new(Body::new(StreamBody::new(ReceiverStream::new(receiver))));
    response.headers_mut().insert(CONTENT_LENGTH, executable.metadata.len().into());
    tokio::spawn(send(executable, chunks, slot));
    Ok(response)
}

/// Requires a join token with which a server could still join.
async fn authorize(services: &Services, head: &Parts) -> Result<(), DownloadRefusal> {
    let refusal = |problem: &str| {
        let text = format!("the join token {problem}; create a new script with `bellows token --script`");
        DownloadRefusal(StatusCode::UNAUTHORIZED, text)
    };
    let bearer = head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
    let token = bearer.and_then(|text| text.parse::<bellows_client::JoinToken>().ok());
    let hash = hash_secret(&token.ok_or_else(|| refusal("is missing"))?.secret);
    let now = services.clock.now();
    let problem = services.driver.read(move |core| problem_of_token(core, &hash, now)).await?;
    problem.map_or(Ok(()), |problem| Err(refusal(problem)))
}

fn problem_of_token(core: &Core, hash: &str, now: Timestamp) -> Option<&'static str> {
    if !token_holds(core.model(), hash, now) {
        return Some("is wrong or has expired, or was revoked");
    }
    let user = core.model().access.single_use_tokens.get(hash).copied().flatten();
    user.map(|_| "admits one server, and was used")
}

/// Holds no thread while it waits for the client. A client notices an early end by the content's length.
async fn send(
    executable: Arc<NodeExecutable>,
    chunks: mpsc::Sender<io::Result<Frame<Bytes>>>,
    _slot: OwnedSemaphorePermit,
) {
    let length = executable.metadata.len();
    for offset in (0..length).step_by(CHUNK_BYTES as usize) {
        let source = executable.clone();
        let chunk = blocking(move || {
            let mut data = vec![0; CHUNK_BYTES.min(length - offset) as usize];
            source.file.read_exact_at(&mut data, offset).map(|()| Frame::data(Bytes::from(data)))
        })
        .await
        .inspect_err(|error| tracing::warn!(%error, "cannot read the executable that a new server downloads"));
        let has_failed = chunk.is_err();
        if chunks.send_timeout(chunk, STALL_TIMEOUT).await.is_err() || has_failed {
            return;
        }
    }
}
