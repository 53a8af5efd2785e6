//! `/metrics`, `/targets`, `/health` and the replicas' own metrics. They share the dashboard's port.

mod app_metrics;
mod families;
mod metrics;
mod object_metrics;
mod replica_metrics;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use prometheus::Registry;

use crate::api::REPLICA_METRICS_PATH;
use crate::driver::Metrics;
use crate::services::Services;

pub const MONITORING_PATHS: [&str; 5] = ["/metrics", "/targets", "/health", "/replica-targets", REPLICA_METRICS_PATH];

/// Returns the end of a certificate, as Unix time in milliseconds.
pub(crate) type CertificateEnd = Arc<dyn Fn() -> Option<u64> + Send + Sync>;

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
    certificate_end: CertificateEnd,
    /// When the invariants were last checked.
    checked_at: Arc<tokio::sync::Mutex<Option<std::time::Instant>>>,
}

pub(crate) fn router(services: Services, metrics: MetricsSource, certificate_end: CertificateEnd) -> Router {
    let [metrics_path, targets_path, health_path, replica_targets_path, replica_metrics_path] = MONITORING_PATHS;
    Router::new()
        .route(metrics_path, get(metrics::metrics))
        .route(targets_path, get(object_metrics::targets))
        .route(replica_targets_path, get(replica_metrics::targets))
        .route(replica_metrics_path, get(replica_metrics::metrics))
        .route_layer(middleware::from_fn_with_state(services.clone(), require_token))
        .route(health_path, get(health))
        .with_state(MonitoringState {
            services,
            metrics: Arc::new(metrics),
            certificate_end,
            checked_at: Arc::default(),
        })
}

async fn require_token(State(services): State<Services>, request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    match services.authorize_monitoring(&head).await {
        Ok(()) => next.run(Request::from_parts(head, body)).await,
        Err(status) => bellows_http::ApiError::from(status).into_response(),
    }
}

/// Returns 200 while this controller accepts calls.
async fn health(State(state): State<MonitoringState>) -> Response {
    match state.services.driver.leader().borrow().is_some() {
        true => (StatusCode::OK, "serving\n").into_response(),
        false => (StatusCode::SERVICE_UNAVAILABLE, "no leader\n").into_response(),
    }
}
