//! Each replica's own metrics. Its address is reachable from its node only, so Prometheus scrapes it through the leader and its agent.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bellows_core::Core;
use bellows_core::view::scraping::ScrapeTarget;
use bellows_proto::node::{CallReply, ScrapeCall};
use bellows_types::ReplicaId;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_stream::StreamExt;
use tonic::Status;

use super::MonitoringState;
use crate::api::REPLICA_METRICS_PATH;
use crate::calls::{CallBody, ReplyBody};

/// Until the response begins. Prometheus has a shorter limit of its own by default.
const TIMEOUT: Duration = Duration::from_secs(30);
const PLAIN_TEXT: &str = "text/plain; version=0.0.4";
/// An app must not serve a web page from the dashboard's address.
const METRICS_TYPES: [&str; 3] = ["text/plain", "application/openmetrics-text", "application/vnd.google.protobuf"];

#[derive(Deserialize)]
pub(super) struct ScrapeQuery {
    replica: String,
}

type RouteError = (StatusCode, String);

/// `/replica-targets`, for `http_sd_configs`. Each target is this controller, by the name that Prometheus has used. A follower has none.
pub(super) async fn targets(State(state): State<MonitoringState>, headers: HeaderMap) -> Result<Response, RouteError> {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let host = host.ok_or((StatusCode::BAD_REQUEST, "the request has no header Host\n".to_owned()))?;
    let target = |core: &Core, id| core.view().scrape_target(id).map(|one| (core.view().node_name(one.node), one));
    let targets =
        bellows_dashboard::read_rows(&state.services.driver, |core| Ok(core.view().scraped_replicas()), target);
    let group = |(node, ScrapeTarget { replica, tenant, app, .. }): (String, ScrapeTarget)| {
        let id = replica.to_string();
        // With an `instance` of its own, a replica's series go on when another controller leads.
        let labels = json!({
            "__metrics_path__": REPLICA_METRICS_PATH, "__param_replica": id, "instance": id, "tenant": tenant, "app": app, "node": node,
        });
        json!({ "targets": [host], "labels": labels })
    };
    let groups: Value = targets.await.map_err(unavailable)?.into_iter().map(group).collect();
    Ok(([(header::CONTENT_TYPE, "application/json")], groups.to_string()).into_response())
}

/// A replica that has ended or is in standby has no metrics. That is no failure, so a scale-down does not look like a target that is down.
pub(super) async fn metrics(
    State(state): State<MonitoringState>,
    Query(query): Query<ScrapeQuery>,
    headers: HeaderMap,
) -> Result<Response, RouteError> {
    let id: ReplicaId = query.replica.parse().map_err(|error| (StatusCode::BAD_REQUEST, format!("{error}\n")))?;
    let read = move |core: &Core| core.view().leads().then(|| core.view().scrape_target(id));
    let found = state.services.driver.read(read).await.map_err(unavailable)?;
    let Some(target) = found.ok_or_else(|| unavailable(Status::unavailable("this controller does not lead")))? else {
        return Ok(([(header::CONTENT_TYPE, PLAIN_TEXT)], "").into_response());
    };
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
    let call = ScrapeCall { replica: Some(id.into()), endpoint: Some(target.endpoint.into()), accept };
    let mut replies = state.services.calls.open(target.node, CallBody::Scrape(call)).map_err(unavailable)?;
    let first = tokio::time::timeout(TIMEOUT, replies.next()).await;
    let first = first.map_err(|_| (StatusCode::GATEWAY_TIMEOUT, format!("replica {id} does not answer\n")))?;
    let content_type =
        match first.transpose().map_err(|status| (StatusCode::BAD_GATEWAY, format!("{}\n", status.message())))? {
            Some(CallReply { body: Some(ReplyBody::ContentType(named)), .. }) if is_metrics_type(&named) => named,
            _ => PLAIN_TEXT.to_owned(),
        };
    let data = |reply: CallReply| if let Some(ReplyBody::Data(data)) = reply.body { data } else { Vec::new() };
    let headers = [
        (header::CONTENT_TYPE, content_type.as_str()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CONTENT_SECURITY_POLICY, "sandbox"),
    ];
    Ok((headers, Body::from_stream(replies.map(move |reply| reply.map(data)))).into_response())
}

/// A browser takes the last type of a list.
fn is_metrics_type(content_type: &str) -> bool {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    !content_type.contains(',') && METRICS_TYPES.iter().any(|known| media_type.eq_ignore_ascii_case(known))
}

fn unavailable(status: Status) -> RouteError {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", status.message()))
}

#[cfg(test)]
mod tests {
    use super::is_metrics_type;

    #[test]
    fn only_formats_of_metrics_keep_their_type() {
        assert!(
            ["text/plain", "application/openmetrics-text; version=1.0.0; charset=utf-8"]
                .into_iter()
                .all(is_metrics_type)
        );
        assert!(!["", "text/html", "image/svg+xml", "text/plain;a=b, text/html"].into_iter().any(is_metrics_type));
    }
}
