//! `/metrics`. Gauges are set from the driver's state at each scrape.

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use prometheus::TextEncoder;

use super::MonitoringState;
use crate::driver::{Gauges, Metrics, Query};

pub(super) async fn metrics(State(state): State<MonitoringState>) -> Response {
    let gauges = match state.services.driver.query(Query::Gauges).await {
        Ok(gauges) => gauges,
        Err(status) => return (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", status.message())).into_response(),
    };
    set(&state.metrics.metrics, &gauges);
    let mut families = state.metrics.registry.gather();
    match super::object_metrics::gather(&state, &gauges).await {
        Ok(more) => families.extend(more),
        Err(status) => return (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", status.message())).into_response(),
    }
    // 10,000 nodes have 100,000 series.
    match bellows_registry::blocking(move || TextEncoder::new().encode_to_string(&families)).await {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

fn set(metrics: &Metrics, gauges: &Gauges) {
    metrics.apps.set(count(gauges.apps));
    metrics.sessions.set(count(gauges.sessions));
    metrics.leading.set(i64::from(gauges.leading));
    metrics.term.set(signed(gauges.term));
    metrics.applied.set(signed(gauges.applied));
    metrics.proposals_waiting.set(count(gauges.proposals));
    metrics.violations.set(count(gauges.violations));
}

fn count(value: usize) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
