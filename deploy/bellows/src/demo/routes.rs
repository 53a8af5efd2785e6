//! One handler for each request of the demo app.

use std::convert::Infallible;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Query, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use serde::Deserialize;
use tokio_stream::StreamExt;

use super::load::{Burn, HeldMemory, spin};
use super::page::{self, ReplicaIdentity};

/// Default path of the busy mark.
const BUSY_MARK: &str = "/dev/bellows/busy";

/// Limit of all durations: one day.
const MAX_SECONDS: u64 = 24 * 60 * 60;

#[derive(Debug, Clone)]
struct DemoState {
    replica: Arc<ReplicaIdentity>,
    started: Instant,
    memory: HeldMemory,
    /// Requests get status 500, while `/health` still passes.
    is_failing: Arc<AtomicBool>,
}

pub fn router() -> Router {
    let state = DemoState {
        replica: Arc::new(ReplicaIdentity::from_env()),
        started: Instant::now(),
        memory: HeldMemory::default(),
        is_failing: Arc::new(std::env::var_os("DEMO_FAIL").is_some().into()),
    };
    Router::new()
        .route("/", get(show))
        .route("/burn", get(burn).post(burn))
        .route("/hold", get(hold).post(hold))
        .route("/slow", get(slow))
        .route("/stream", get(stream))
        .route("/echo", get(echo))
        .route("/busy", get(busy).post(busy))
        .route("/hang", get(hang))
        .route("/exit", get(exit).post(exit))
        .route("/crash", get(crash).post(crash))
        .route("/fail", get(fail).post(fail))
        .layer(middleware::from_fn_with_state(state.clone(), answer_unless_failing))
        .route("/health", get(health))
        .with_state(state)
}

async fn fail(State(state): State<DemoState>) -> String {
    state.is_failing.store(true, Ordering::Relaxed);
    format!("{} answers with status 500 from now on\n", state.replica.replica)
}

async fn answer_unless_failing(State(state): State<DemoState>, request: Request, next: Next) -> Response {
    if state.is_failing.load(Ordering::Relaxed) {
        return (StatusCode::INTERNAL_SERVER_ERROR, "this replica was told to fail\n").into_response();
    }
    next.run(request).await
}

async fn show(State(state): State<DemoState>, headers: HeaderMap) -> Response {
    let accepts = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let (up, held_bytes) = (state.started.elapsed(), state.memory.bytes());
    if accepts.is_some_and(|kinds| kinds.contains("text/html")) {
        Html(page::html(&state.replica, up, held_bytes)).into_response()
    } else {
        page::text(&state.replica, up, held_bytes).into_response()
    }
}

#[derive(Debug, Deserialize)]
struct BurnQuery {
    ms: Option<u64>,
    seconds: Option<u64>,
    #[serde(default = "default_cores")]
    cores: u32,
    #[serde(default = "default_share")]
    share: u32,
}

fn default_cores() -> u32 {
    1
}

fn default_share() -> u32 {
    100
}

fn bad_request(message: impl Into<String>) -> Response {
    (StatusCode::BAD_REQUEST, format!("{}\n", message.into())).into_response()
}

async fn burn(State(state): State<DemoState>, Query(query): Query<BurnQuery>) -> Response {
    let BurnQuery { ms, seconds, cores, share } = query;
    if !(1..=64).contains(&cores) || !(1..=100).contains(&share) {
        return bad_request(format!("cores={cores}&share={share}: cores is 1 to 64, share 1 to 100 percent"));
    }
    match (ms, seconds) {
        (Some(ms), None) if ms <= MAX_SECONDS * 1000 => burn_now(Duration::from_millis(ms), cores).await,
        (None, Some(seconds)) if seconds <= MAX_SECONDS => {
            Burn { length: Duration::from_secs(seconds), cores, share_percent: share }.start();
            let replica = &state.replica.replica;
            format!("{replica} burns {share}% of {cores} core(s) for {seconds} s\n").into_response()
        }
        (None, None) => bad_request("set ms=N (burn, then answer) or seconds=N (answer, then burn in the background)"),
        (Some(_), Some(_)) => bad_request("set ms=N or seconds=N, not both"),
        _ => bad_request(format!("the longest burn is {MAX_SECONDS} s")),
    }
}

/// Answers when the burn is over.
async fn burn_now(length: Duration, cores: u32) -> Response {
    let threads: Vec<_> = (0..cores).map(|_| tokio::task::spawn_blocking(move || spin(length))).collect();
    for thread in threads {
        if let Err(error) = thread.await {
            return (StatusCode::INTERNAL_SERVER_ERROR, format!("a burning thread panicked: {error}\n"))
                .into_response();
        }
    }
    format!("burned {} ms on {cores} core(s)\n", length.as_millis()).into_response()
}

#[derive(Debug, Deserialize)]
struct HoldQuery {
    mb: usize,
}

async fn hold(State(state): State<DemoState>, Query(HoldQuery { mb }): Query<HoldQuery>) -> Response {
    let Some(bytes) = mb.checked_mul(1 << 20).filter(|bytes| *bytes <= isize::MAX.unsigned_abs()) else {
        return bad_request(format!("mb={mb} is more memory than any machine has"));
    };
    let memory = state.memory.clone();
    match tokio::task::spawn_blocking(move || memory.resize(bytes)).await {
        Ok(()) => format!("{} holds {mb} MiB\n", state.replica.replica).into_response(),
        Err(error) => (StatusCode::INSUFFICIENT_STORAGE, format!("cannot hold {mb} MiB: {error}\n")).into_response(),
    }
}

#[derive(Debug, Deserialize)]
struct SlowQuery {
    ms: u64,
}

async fn slow(Query(SlowQuery { ms }): Query<SlowQuery>) -> String {
    tokio::time::sleep(Duration::from_millis(ms)).await;
    format!("answered after {ms} ms\n")
}

#[derive(Debug, Deserialize)]
struct StreamQuery {
    #[serde(default = "default_chunks")]
    chunks: usize,
    #[serde(default = "default_delay_ms")]
    ms: u64,
}

fn default_chunks() -> usize {
    10
}

fn default_delay_ms() -> u64 {
    500
}

async fn stream(State(state): State<DemoState>, Query(StreamQuery { chunks: count, ms }): Query<StreamQuery>) -> Body {
    let replica = state.replica.replica.clone();
    let ticks = tokio_stream::iter(0..count).then(move |number| async move {
        if number > 0 {
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }
        number
    });
    let chunks =
        ticks.map(move |n| Ok::<_, Infallible>(Bytes::from(format!("chunk {} of {count} by {replica}\n", n + 1))));
    Body::from_stream(chunks)
}

async fn echo(upgrade: WebSocketUpgrade) -> Response {
    upgrade.on_upgrade(echo_messages)
}

async fn echo_messages(mut socket: WebSocket) {
    while let Some(Ok(message)) = socket.recv().await {
        // The library handles pings and close frames.
        let is_data = matches!(message, Message::Text(_) | Message::Binary(_));
        if is_data && socket.send(message).await.is_err() {
            return;
        }
    }
}

#[derive(Debug, Deserialize)]
struct BusyQuery {
    seconds: u64,
    file: Option<PathBuf>,
}

/// Holds the mark open, which tells the agent that this replica is busy. Nothing is written.
async fn busy(Query(BusyQuery { seconds, file }): Query<BusyQuery>) -> Response {
    let path =
        file.or_else(|| std::env::var_os("BELLOWS_BUSY_MARK").map(PathBuf::from)).unwrap_or_else(|| BUSY_MARK.into());
    let mark = match File::options().append(true).create(true).open(&path) {
        Ok(mark) => mark,
        Err(error) => return bad_request(format!("cannot open the busy mark {}: {error}", path.display())),
    };
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        drop(mark);
    });
    format!("busy for {seconds} s ({} is held open)\n", path.display()).into_response()
}

async fn hang() -> String {
    std::future::pending().await
}

#[derive(Debug, Deserialize)]
struct ExitQuery {
    #[serde(default)]
    code: i32,
}

async fn exit(Query(ExitQuery { code }): Query<ExitQuery>) -> String {
    std::process::exit(code)
}

async fn crash() -> String {
    std::process::abort()
}

async fn health() -> &'static str {
    "ok\n"
}
