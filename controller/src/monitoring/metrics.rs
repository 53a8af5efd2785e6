//! `/metrics`. Gauges are set from the driver's state at each scrape.

use std::time::{Duration, Instant};

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bellows_core::{Core, invariants};
use bellows_dashboard::read_rows;
use tonic::Status;

use super::MonitoringState;
use super::families::Families;
use crate::driver::{Gauges, Metrics, Query};

/// The invariants are checked at most this often. With 100,000 replicas, a check takes about 0.1 s in all.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn metrics(State(state): State<MonitoringState>) -> Response {
    let families = match gather(&state).await {
        Ok(families) => families,
        Err(status) => return (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", status.message())).into_response(),
    };
    match families.into_text(state.metrics.registry.gather()) {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

async fn gather(state: &MonitoringState) -> Result<Families, Status> {
    check_invariants(state).await?;
    let gauges = state.services.driver.query(Query::Gauges).await?;
    set(&state.metrics.metrics, &gauges);
    super::object_metrics::gather(state, &gauges).await
}

/// Updates the number of violations, unless that was done a moment ago.
async fn check_invariants(state: &MonitoringState) -> Result<(), Status> {
    // Another scrape is checking them.
    let Ok(mut checked_at) = state.checked_at.try_lock() else { return Ok(()) };
    if checked_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) {
        return Ok(());
    }
    let check = |core: &Core, part| Some(invariants::check_part(core, part)).filter(|found| !found.is_empty());
    let violations = read_rows(&state.services.driver, |core| Ok(invariants::parts(core)), check).await?.concat();
    for violation in &violations {
        tracing::error!(%violation, "an invariant is violated; please report this defect");
    }
    state.metrics.metrics.violations.set(count(violations.len()));
    *checked_at = Some(Instant::now());
    Ok(())
}

fn set(metrics: &Metrics, gauges: &Gauges) {
    metrics.apps.set(count(gauges.apps));
    metrics.sessions.set(count(gauges.sessions));
    metrics.leading.set(i64::from(gauges.leading));
    metrics.term.set(signed(gauges.term));
    metrics.applied.set(signed(gauges.applied));
    metrics.proposals_waiting.set(count(gauges.proposals));
}

fn count(value: usize) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
