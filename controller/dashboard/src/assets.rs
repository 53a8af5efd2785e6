//! The styles and scripts that pages load. Their URLs contain a digest, so a browser keeps them until an upgrade changes them.

use std::sync::LazyLock;

use axum::http::{Uri, header};
use axum::response::{IntoResponse, Response};
use sha2::{Digest, Sha256};

const STYLE: &str = concat!(include_str!("uplot/uPlot.min.css"), "\n", include_str!("page.css"));
const SCRIPT: &str = include_str!("page.js");
/// Only pages with charts load it. The library's licence requires its text in every copy.
const CHART_SCRIPT: &str = concat!(
    "/*\n",
    include_str!("uplot/LICENSE"),
    "*/\n",
    include_str!("uplot/uPlot.iife.min.js"),
    include_str!("charts.js")
);

const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
pub(super) const CACHING: &str = "private, max-age=31536000, immutable";

/// The query of all their URLs.
pub(super) static VERSION: LazyLock<String> =
    LazyLock::new(|| hex::encode(&Sha256::digest([STYLE, SCRIPT, CHART_SCRIPT].concat())[..8]));

pub(super) async fn style(uri: Uri) -> Response {
    respond(&uri, "text/css; charset=utf-8", STYLE)
}

pub(super) async fn script(uri: Uri) -> Response {
    respond(&uri, JAVASCRIPT, SCRIPT)
}

pub(super) async fn chart_script(uri: Uri) -> Response {
    respond(&uri, JAVASCRIPT, CHART_SCRIPT)
}

fn respond(uri: &Uri, content_type: &'static str, text: &'static str) -> Response {
    // During an upgrade, the page can come from another release. This file must not be kept under that release's URL.
    let is_own_version = uri.query() == Some(&VERSION);
    let caching = is_own_version.then_some([(header::CACHE_CONTROL, CACHING)]);
    ([(header::CONTENT_TYPE, content_type)], caching, text).into_response()
}
