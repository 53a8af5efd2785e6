//! The handshake between a command and a controller. See `bellows_types::feature_level`.
//!
//! The controller that accepts the connection answers it at once, so it needs no leader and no right.

use bellows_types::feature_level;
use http::{HeaderMap, Request, Response, header};
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

pub const PATH: &str = "/bellows.Handshake/FeatureLevel";
/// In the request and in the response.
const LEVEL_HEADER: &str = "bellows-feature-level";

/// States this version's level, and returns the controller's. One before 0.5 states none.
pub async fn exchange(channel: Channel) -> Result<Option<u32>, Status> {
    let request = Request::post(PATH)
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(LEVEL_HEADER, feature_level::LATEST)
        .body(Body::empty())
        .map_err(|error| Status::internal(error.to_string()))?;
    let response = channel.oneshot(request).await.map_err(|error| Status::from_error(error.into()))?;
    let level = level_in(response.headers());
    match Status::from_header_map(response.headers()) {
        Some(refusal) if level.is_some() && refusal.code() != Code::Ok => Err(refusal),
        _ => Ok(level),
    }
}

/// Returns the controller's response to these request headers.
pub fn answer(request: &HeaderMap) -> Response<Body> {
    let status = match feature_level::check("this command", level_in(request).unwrap_or(0)) {
        Ok(()) => Status::ok(""),
        Err(error) => Status::failed_precondition(error.to_string()),
    };
    let mut response = status.into_http();
    response.headers_mut().insert(LEVEL_HEADER, feature_level::LATEST.into());
    response
}

fn level_in(headers: &HeaderMap) -> Option<u32> {
    headers.get(LEVEL_HEADER)?.to_str().ok()?.parse().ok()
}
