//! Turns the counts of an app's requests into its demand: `concurrency` estimates it, and `growth` limits it.

use bellows_types::app::Autoscaling;
use bellows_types::app::traffic::TARGETS_AT_ONCE;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

use super::concurrency::{ConcurrencyInput, concurrent_requests};
use super::evaluate::time_to_first_answer;
use super::growth::{self, GrowthInput};
use super::policy::replicas_for;
use crate::limits::Limits;
use crate::model::App;
use crate::state::app::AppStatus;
use crate::state::growth::{GrowthCheck, GrowthPhase};
use crate::state::requests::{LASTING, OpenRequests};
use crate::state::scaling::ScalingDemand;

#[derive(Default)]
pub(super) struct RequestDemand {
    pub(super) demand: ScalingDemand,
    /// How `demand.concurrent` came about, unless it is the open requests.
    pub(super) calculation: Option<String>,
    /// See `DemandReading::filled`.
    pub(super) filled: u32,
    pub(super) oldest_held: Millis,
}

/// Adds the present counts to the app's history, and advances its growth check.
pub(super) fn read(
    now: Timestamp,
    status: &mut AppStatus,
    (declared, bounds): (&App, &Autoscaling),
    limits: &Limits,
) -> RequestDemand {
    let target = bounds.concurrency_target().map(|target| target.max(1));
    let has_limit = declared.current.spec.traffic.limit.is_some();
    let at_once = match target {
        Some(target) if !has_limit => status.requests_up_to(TARGETS_AT_ONCE * u64::from(target)),
        _ => u64::MAX,
    };
    let requests = &mut status.requests;
    let in_flight = requests.in_flight(now, status.counts.in_flight);
    let open = requests.sample(now, at_once, status.counts.measured > 0 && status.counts.just_started == 0);
    let demand = ScalingDemand {
        in_flight,
        held: requests.held,
        per_second: requests.arrivals.per_second(now, limits.request_rate_window),
        concurrent: in_flight + requests.held,
        replicas_for_backlog: 0,
        duration: Millis(requests.duration_us(has_limit).unwrap_or(0) / 1_000),
        is_sudden: false,
        was_used: std::mem::take(&mut requests.was_used),
    };
    let lasting = requests.history.least(LASTING, |sample| sample.open);
    let mut reading = RequestDemand {
        demand,
        calculation: None,
        filled: target.map_or(0, |target| replicas_for(lasting, target)),
        oldest_held: open.map_or(Millis(0), |open| open.oldest_held),
    };

    let is_quiet = demand.in_flight + demand.held == 0 && !demand.was_used;
    if is_quiet {
        status.scaling.iter_mut().for_each(|scaling| scaling.growth.phase = GrowthPhase::Explained);
        return reading;
    }

    // `open` is absent while an ingress of an early release reports, which does not measure times.
    if let Some((open, target)) = open.zip(target) {
        let longest = limits.max_averaging;
        let period = if bounds.auto_idle_grace { longest } else { Millis(bounds.idle_grace.0 / 3).min(longest) };
        let input = concurrency_input(status, open, (target, has_limit), period);
        let check = estimate(now, status, bounds, &input, &mut reading);
        status.scaling.iter_mut().for_each(|scaling| scaling.growth = check);
    }
    reading
}

fn concurrency_input(
    status: &AppStatus,
    open: OpenRequests,
    (target, has_limit): (u32, bool),
    period: Millis,
) -> ConcurrencyInput<'_> {
    let requests = &status.requests;
    // No start is measured yet, but it takes at least as long as requests have waited for it.
    let waited = if status.start_time.is_none() { open.oldest_held } else { Millis(0) };
    ConcurrencyInput {
        history: &requests.history,
        target,
        period,
        // In doubt, requests that queue at a limit are served.
        usual_us: requests.duration_us(has_limit),
        start_time: time_to_first_answer(status).max(waited),
        in_flight: open.forwarded,
        streaming: open.streaming,
        in_new_replicas: open.in_new_replicas,
        held: requests.held,
        oldest_held: open.oldest_held,
        has_limit,
        is_answering: status.scaling.as_ref().is_some_and(|scaling| requests.last_answer > scaling.decided_at),
    }
}

fn estimate(
    now: Timestamp,
    status: &AppStatus,
    bounds: &Autoscaling,
    input: &ConcurrencyInput<'_>,
    reading: &mut RequestDemand,
) -> GrowthCheck {
    let Some(scaling) = &status.scaling else { return GrowthCheck::default() };
    let demand = &mut reading.demand;
    let estimate = concurrent_requests(input);
    // These come through an ingress that this leader does not hear.
    let unheard = demand.in_flight.saturating_sub(input.in_flight);
    let count = estimate.count + unheard;

    let growth_input = GrowthInput {
        now,
        load: input,
        demand: &estimate,
        required: replicas_for(count, input.target).min(bounds.max),
        wanted: scaling.wanted.saturating_sub(bounds.spare),
        ready: status.counts.ready().saturating_sub(bounds.spare),
        silence: status.requests.silence(now),
    };
    let check = growth::next(scaling.growth, &growth_input);

    demand.concurrent = check.most().map_or(count, |most| count.min(u64::from(most) * u64::from(input.target)));
    let for_backlog = estimate.for_backlog.saturating_sub(count - demand.concurrent);
    demand.replicas_for_backlog = replicas_for(demand.concurrent, input.target)
        - replicas_for(demand.concurrent.saturating_sub(for_backlog), input.target);
    demand.is_sudden = estimate.is_sudden;
    let limited =
        if demand.concurrent < count { format!(" = {count}, limited by the throughput") } else { String::new() };
    reading.calculation = Some(estimate.text + &limited);
    check
}
