//! The dashboard: the web page, its views and its live updates.
//!
//! Reading order: `source` (what a controller provides), `page`, `frame` and `sessions` (requests and log-ins, on any controller), `pages` (the views,
//! which the leader renders), `updates` (keeps open pages current), `live` and `data` (JSON for programs).
//!
//! `page.js` applies the updates in the browser, and `charts.js` draws with uPlot. `uplot/` has the unchanged files of its npm package, version 1.6.32.
//!
//! Other sites must not read the page through a visitor's browser. Requests for it whose host is neither an address nor `localhost` are rejected
//! (DNS rebinding), no cross-origin headers are sent, and the page loads nothing from elsewhere.

mod assets;
mod data;
mod frame;
mod live;
mod page;
mod pages;
mod reading;
mod sessions;
mod source;
mod updates;

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, Request};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use tokio::sync::Semaphore;

pub use pages::{PageKind, render_on_leader, render_without_leader};
pub use reading::{CoreReader, CoreSource, read_rows, read_value};
pub use source::{
    AppSample, CLUSTER, FleetSample, MeanAndPeak, Overview, PageAction, PageClient, PageHost, SampleResolution,
    SignalSample, TrafficSummary, UsageSample, ViewSource,
};

const MAX_OPEN_PAGES: usize = 64;
const MAX_RENDERS: usize = 4;

/// Shared by all handlers.
#[derive(Clone)]
struct PageState {
    host: Arc<dyn PageHost>,
    live: live::Feed,
    sessions: Arc<sessions::PageSessions>,
    open_pages: Arc<Semaphore>,
    renders: Arc<Semaphore>,
    /// Only this machine can connect.
    is_local: bool,
}

/// Allows scripts, styles and updates from this server only, and no frames.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
     img-src data:; base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

/// Returns the routes of the dashboard together with `others`. Each request needs a [`PageClient`] as an extension.
pub fn router(host: Arc<dyn PageHost>, is_local: bool, others: Router) -> Router {
    let state = PageState {
        // Logs may contain secrets.
        live: live::Feed::start(host.clone(), is_local),
        host,
        sessions: Arc::default(),
        open_pages: Arc::new(Semaphore::new(MAX_OPEN_PAGES)),
        renders: Arc::new(Semaphore::new(MAX_RENDERS)),
        is_local,
    };
    let page = Router::new()
        .fallback(get(page::show))
        .route("/action", get(page::show).post(page::act))
        .route("/login", get(sessions::log_in))
        .route("/logout", post(sessions::log_out))
        .route("/updates/", get(updates::follow))
        .route("/updates/{view}", get(updates::follow))
        .route("/page.css", get(assets::style))
        .route("/page.js", get(assets::script))
        .route("/charts.js", get(assets::chart_script))
        .route("/live", get(live::live))
        .layer(middleware::from_fn(require_own_host));
    // Programs and monitoring systems use host names. Browsers send their tokens to no other site.
    page.with_state(state).merge(others).layer(middleware::from_fn(add_security_headers))
}

async fn require_own_host(Extension(client): Extension<PageClient>, request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    // Over TLS the browser has checked the name.
    if client.is_tls || names_this_server(host) {
        return next.run(request).await;
    }
    (StatusCode::MISDIRECTED_REQUEST, "use the address of this server or localhost in the URL\n").into_response()
}

async fn add_security_headers(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    // A browser enforces each policy, so a handler's stricter one holds too.
    headers.append(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    if headers.get(header::CACHE_CONTROL).is_none_or(|caching| caching != assets::CACHING) {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    response
}

/// Returns whether `host`, with or without a port, is an address or `localhost`.
fn names_this_server(host: &str) -> bool {
    let without_port = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let bare = without_port.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(without_port);
    bare.eq_ignore_ascii_case("localhost") || bare.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::names_this_server;

    #[test]
    fn only_addresses_and_localhost_name_this_server() {
        for valid in ["127.0.0.1", "127.0.0.1:8080", "localhost", "LOCALHOST:80", "[::1]:8080", "[::1]"] {
            assert!(names_this_server(valid), "{valid}");
        }
        for invalid in ["", "evil.example", "evil.example:8080", "127.0.0.1.evil.example", "localhost.evil.example:80"]
        {
            assert!(!names_this_server(invalid), "{invalid}");
        }
    }
}
