//! One GET request to the source of a metric. Redirects are not followed, so credentials go to no other host.

use base64::prelude::{BASE64_STANDARD, Engine};
use bellows_types::app::metrics::SourceOptions;
use bellows_types::error_chain;
use http::header::{ACCEPT, AUTHORIZATION, HOST, USER_AGENT};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::task::JoinSet;
use url::{Position, Url};

use super::dial::SourceNetwork;
use super::{MAX_ANSWER_BYTES, SourceResult};

/// Returns the status, and the body if that is JSON.
pub(super) async fn get_json(
    network: &SourceNetwork,
    url: &Url,
    options: &SourceOptions,
) -> SourceResult<(StatusCode, Option<Value>)> {
    let request = request(network, url, options)?;
    let address = (url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default());
    let stream = network.connect(address, url.scheme() == "https", options).await?;
    let failed = |error: hyper::Error| format!("the request to {} has failed: {}", address.0, error_chain(&error));
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
    // Closes the connection when this future ends or is dropped.
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let (head, body) = sender.send_request(request).await.map_err(failed)?.into_parts();
    let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await;
    let body = body.map_err(|error| format!("cannot read the answer, which may have at most 1 MiB: {error}"))?;
    Ok((head.status, serde_json::from_slice(&body.to_bytes()).ok()))
}

/// Fails unless the request has succeeded with a JSON document.
pub(super) fn require_json((status, body): (StatusCode, Option<Value>)) -> SourceResult<Value> {
    match status {
        _ if status.is_success() => body.ok_or_else(|| "the answer is not JSON".to_owned()),
        _ if status.is_redirection() => {
            Err(format!("the answer has status {status}; use the URL that it redirects to"))
        }
        _ => Err(format!("the answer has status {status}")),
    }
}

fn request(network: &SourceNetwork, url: &Url, options: &SourceOptions) -> SourceResult<Request<String>> {
    let mut request = Request::get(&url[Position::BeforePath..Position::AfterQuery])
        .header(HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(USER_AGENT, "bellows-metrics")
        .header(ACCEPT, "application/json");
    let (user, password) = (options.username.as_deref(), network.password(options)?);
    if let Some(token) = network.secret(options.token_secret.as_ref())? {
        request = request.header(AUTHORIZATION, format!("Bearer {token}"));
    } else if user.or(password).is_some() {
        let credentials = format!("{}:{}", user.unwrap_or_default(), password.unwrap_or_default());
        request = request.header(AUTHORIZATION, format!("Basic {}", BASE64_STANDARD.encode(credentials)));
    }
    request.body(String::new()).map_err(|error| format!("the URL or the token cannot be sent: {error}"))
}
