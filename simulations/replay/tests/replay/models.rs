//! The models of HPA and Knative on loads whose results can be computed by hand.

use bellows_replay::models::{self, ModelledApp};
use bellows_sim::chaos::ReplayedLoad;
use bellows_types::Millis;

/// One replica is at its target with 7 requests.
const APP: ModelledApp = ModelledApp {
    min: 1,
    max: 100,
    capacity: 10,
    start_time: Millis(5_000),
    service_time: Millis(1_000),
    timeout: Millis(300_000),
};

/// Returns arrivals that keep `requests` in progress during these seconds, if the replicas have room.
fn steady(requests: usize, seconds: std::ops::Range<u64>) -> Vec<u64> {
    seconds.flat_map(|second| vec![second * 1_000; requests]).collect()
}

#[test]
fn hpa_ignores_a_tenth_above_its_target() {
    let app = ModelledApp { min: 10, ..APP };
    assert_eq!(models::hpa(&app, &ReplayedLoad::new(steady(77, 0..60), 60_000)).replicas, [(0, 10)]);
    assert_eq!(models::hpa(&app, &ReplayedLoad::new(steady(78, 0..60), 60_000)).replicas, [(0, 10), (15_000, 12)]);
}

#[test]
fn hpa_adds_four_replicas_or_doubles_them_up_to_max() {
    let outcome = models::hpa(&ModelledApp { max: 30, ..APP }, &ReplayedLoad::new(steady(300, 0..70), 70_000));
    assert_eq!(outcome.replicas[..5], [(0, 1), (15_000, 5), (30_000, 10), (45_000, 20), (60_000, 30)]);
}

#[test]
fn hpa_scales_down_after_five_minutes_and_keeps_one_replica() {
    // 60 s is the last decision with a mean of 9 requests. It leaves the window after 360 s.
    let outcome = models::hpa(&ModelledApp { min: 0, ..APP }, &ReplayedLoad::new(steady(9, 0..60), 900_000));
    assert_eq!(outcome.replicas, [(0, 1), (15_000, 2), (375_000, 1)]);
    assert_eq!(outcome.latencies, vec![Some(Millis(1_000)); 540]);
}

#[test]
fn knative_follows_the_mean_of_a_minute_without_panic() {
    // The mean is 14 + 6 * (t - 60) / 60 after the step, so the first decision after it sees more than 2 * 7.
    // From 180 s on, it falls from 20 by a third per second: to 14 at 198 s.
    let arrivals = [steady(14, 0..60), steady(20, 60..180)].concat();
    let outcome = models::knative(&ModelledApp { min: 2, ..APP }, &ReplayedLoad::new(arrivals, 400_000));
    assert_eq!(outcome.replicas, [(0, 2), (62_000, 3), (198_000, 2)]);
}

#[test]
fn knative_panics_at_twice_the_ready_replicas_and_halves_at_most() {
    // 100 requests wait or run at first, 10 fewer each second. The first two seconds have a mean of 95, which needs 14 replicas.
    // They are ready at 7 s, so 6 s is the last decision above the threshold, and the panic ends after 66 s.
    let outcome = models::knative(&APP, &ReplayedLoad::new(steady(100, 0..1), 100_000));
    assert_eq!(outcome.replicas, [(0, 1), (2_000, 14), (68_000, 7), (70_000, 3), (72_000, 1)]);
    let expected = (0..100).map(|request| Some(Millis(1_000 * (request / 10 + 1).min(8))));
    assert_eq!(outcome.latencies, expected.collect::<Vec<_>>());
}

#[test]
fn knative_starts_from_zero_at_once_and_returns_after_a_minute_without_requests() {
    let outcome = models::knative(&ModelledApp { min: 0, ..APP }, &ReplayedLoad::new(vec![10_500], 200_000));
    assert_eq!(outcome.latencies, [Some(Millis(6_000))]);
    assert_eq!(outcome.replicas, [(0, 0), (10_500, 1), (78_000, 0)]);
}

#[test]
fn requests_fail_when_they_wait_too_long() {
    let app = ModelledApp { max: 1, capacity: 1, timeout: Millis(1_500), ..APP };
    for model in [models::hpa, models::knative] {
        let latencies = model(&app, &ReplayedLoad::new(vec![0, 0, 0, 1_000], 0)).latencies;
        assert_eq!(latencies, [Some(Millis(1_000)), Some(Millis(2_000)), None, Some(Millis(2_000))]);
    }
}

#[test]
fn a_quick_request_frees_its_place_before_an_earlier_long_one() {
    let app = ModelledApp { max: 1, capacity: 2, ..APP };
    let durations = Some([9_000, 100, 30].map(Millis).to_vec());
    let load = ReplayedLoad { durations, ..ReplayedLoad::new(vec![0, 0, 0], 0) };
    assert_eq!(models::knative(&app, &load).latencies, [9_000, 100, 130].map(|ms| Some(Millis(ms))));
}
