//! `/updates/VIEW`: renders a view again and again, and sends the differences as server-sent events.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use similar::{Algorithm, DiffTag, capture_diff_slices_deadline};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::PageState;
use super::page::{is_refusal, render, view_request};
use super::sessions::Visitor;

const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// A page waits this many times as long as its view took, so open pages use a small share of the leader.
const PAUSE_FACTOR: u32 = 30;
const BYTES_PER_SECOND: f64 = 14_000.0;
/// The page reports a lost connection after 10 seconds of silence.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
const DIFF_TIMEOUT: Duration = Duration::from_millis(20);

pub(super) async fn follow(State(state): State<PageState>, mut visitor: Visitor, uri: Uri) -> Response {
    let mut view = render_view(&state, &mut visitor, &uri).await;
    if is_refusal(view.0) {
        return view.0.into_response();
    }
    let Ok(permit) = state.open_pages.clone().try_acquire_owned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many dashboard tabs are open; close some of them\n")
            .into_response();
    };
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let (_permit, mut sent) = (permit, String::new());
        let mut has_ended = false;
        loop {
            let (code, html, started) = view;
            let edits = difference(&sent, &html).to_string();
            let pause =
                (started.elapsed() * PAUSE_FACTOR).max(Duration::from_secs_f64(edits.len() as f64 / BYTES_PER_SECOND));
            if html != sent && sender.send(Ok::<_, Infallible>(Event::default().data(edits))).await.is_err() {
                return;
            }
            // The refusal has replaced what the page showed.
            if has_ended || is_refusal(code) {
                return;
            }
            sent = html;
            tokio::select! {
                () = tokio::time::sleep(pause.clamp(MIN_INTERVAL, MAX_INTERVAL)) => {}
                () = sender.closed() => return,
                () = state.host.access_ended(visitor.account()) => has_ended = true,
                () = state.host.stopped() => return,
            }
            view = render_view(&state, &mut visitor, &uri).await;
        }
    });
    // A script sees neither comments nor events without data.
    let heartbeat = KeepAlive::new().interval(HEARTBEAT_INTERVAL).event(Event::default().event("alive").data("[]"));
    Sse::new(ReceiverStream::new(receiver)).keep_alive(heartbeat).into_response()
}

/// Also returns when it began.
async fn render_view(state: &PageState, visitor: &mut Visitor, uri: &Uri) -> (StatusCode, String, Instant) {
    let started = Instant::now();
    state.sessions.refresh(visitor);
    let request =
        view_request(state, visitor, uri.path().trim_start_matches("/updates"), uri.query().unwrap_or_default());
    let (code, content) = render(state, visitor, request).await;
    (code, content.html, started)
}

/// Describes `new` as a list of texts and of ranges `[start, end]` of the pieces of `old`. The script cuts pieces in the same way.
fn difference(old: &str, new: &str) -> Value {
    let [old, new] = [old, new].map(|html| html.split_inclusive(['>', '\n']).collect::<Vec<_>>());
    let operations = capture_diff_slices_deadline(Algorithm::Patience, &old, &new, Some(Instant::now() + DIFF_TIMEOUT));
    let edits = operations.iter().filter_map(|operation| match operation.as_tag_tuple() {
        (DiffTag::Equal, kept, _) => Some(json!([kept.start, kept.end])),
        (DiffTag::Delete, ..) => None,
        (_, _, added) => Some(json!(new[added].concat())),
    });
    edits.collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_changed_pieces_are_sent() {
        assert_eq!(
            super::difference("<p>ä</p><b>1</b><hr>", "<p>ä</p><b>2</b><hr>").to_string(),
            r#"[[0,3],"2</b>",[4,5]]"#
        );
    }
}
