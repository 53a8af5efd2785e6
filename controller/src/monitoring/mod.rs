//! `/metrics`, `/targets` and `/health`. They share the dashboard's port.

mod metrics;
mod object_metrics;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use prometheus::Registry;

use crate::api::Services;
use crate::driver::Metrics;

pub(crate) struct MetricsSource {
    pub(crate) registry: Registry,
    pub(crate) metrics: Arc<Metrics>,
}

/// Shared by all handlers.
#[derive(Clone)]
struct MonitoringState {
    services: Services,
    metrics: Arc<MetricsSource>,
    /// Of the dashboard's certificate.
    certificate_ends_unix_ms: Option<u64>,
}

pub(crate) fn router(services: Services, metrics: MetricsSource, certificate_ends_unix_ms: Option<u64>) -> Router {
    Router::new()
        .route("/metrics", get(metrics::metrics))
        .route("/targets", get(object_metrics::targets))
        .route("/health", get(health))
        .with_state(MonitoringState { services, metrics: Arc::new(metrics), certificate_ends_unix_ms })
}

/// Returns 200 while this controller accepts calls.
async fn health(State(state): State<MonitoringState>) -> Response {
    match state.services.driver.leader().borrow().is_some() {
        true => (StatusCode::OK, "serving\n").into_response(),
        false => (StatusCode::SERVICE_UNAVAILABLE, "no leader\n").into_response(),
    }
}
