//! The model of demand on long requests, mixed durations and a saturated database.

use std::ops::Range;

use bellows_replay::benchmark;
use bellows_sim::chaos::{self, ReplayOutcome, ReplayedApp, ReplayedLoad};
use bellows_types::app::{HoldLimits, Scale, ScalingPolicy};
use bellows_types::units::Millis;

/// Returns an app whose replicas work on one request at a time, with the default hold time.
fn one_at_a_time(start_ms: u64, min: u32, limit: Option<u32>) -> ReplayedApp {
    let mut app = benchmark::app(Millis(start_ms));
    let Scale::Auto(bounds) = &mut app.spec.scale else { panic!("the app has a policy") };
    bounds.min = min;
    bounds.max = 60;
    bounds.policies = vec![ScalingPolicy::Concurrency { target: 1 }];
    app.threads = 1;
    app.spec.traffic.limit = limit;
    app.spec.traffic.hold = HoldLimits { covers_start: true, ..HoldLimits::default() };
    app
}

/// Returns the arrival and duration of requests that come at equal distances.
fn every(gap_ms: usize, times: Range<u64>, duration_ms: u64) -> Vec<(u64, u64)> {
    times.step_by(gap_ms).map(|at| (at, duration_ms)).collect()
}

fn burst(at: u64, requests: usize, duration_ms: u64) -> Vec<(u64, u64)> {
    vec![(at, duration_ms); requests]
}

fn load(parts: &[Vec<(u64, u64)>]) -> ReplayedLoad {
    let mut requests = parts.concat();
    requests.sort_unstable();
    let (arrivals, durations): (Vec<u64>, _) = requests.into_iter().map(|(at, ms)| (at, Millis(ms))).unzip();
    let until = arrivals.last().copied().unwrap_or(0);
    ReplayedLoad { durations: Some(durations), ..ReplayedLoad::new(arrivals, until) }
}

struct Replayed {
    load: ReplayedLoad,
    outcome: ReplayOutcome,
}

impl Replayed {
    fn run(app: &ReplayedApp, load: ReplayedLoad) -> Self {
        Self { outcome: chaos::replay(app, &load).expect("the app runs"), load }
    }

    /// Returns how long the requests waited that arrived in this time. A refused one has waited for ever.
    fn waits_ms(&self, times: Range<u64>) -> Vec<u64> {
        let wait = |index: usize| {
            let duration = self.load.duration(index).expect("the load has durations");
            self.outcome.latencies[index].map_or(u64::MAX, |latency| (latency - duration).0)
        };
        (0..self.load.arrivals.len()).filter(|index| times.contains(&self.load.arrivals[*index])).map(wait).collect()
    }

    fn longest_wait_ms(&self, times: Range<u64>) -> u64 {
        self.waits_ms(times).into_iter().max().expect("requests have arrived")
    }

    fn most_replicas(&self, times: Range<u64>) -> u32 {
        let changes = &self.outcome.replicas;
        let first = changes.partition_point(|(at, _)| *at <= times.start) - 1;
        changes[first..].iter().take_while(|(at, _)| *at < times.end).map(|(_, count)| *count).max().unwrap_or(0)
    }

    #[track_caller]
    fn check(&self, what: &str, value: u64, expected: std::ops::RangeInclusive<u64>) {
        assert!(
            expected.contains(&value),
            "{what}: {value}, expected {expected:?}; replicas: {:?}",
            self.outcome.replicas
        );
    }
}

const ALWAYS: Range<u64> = 0..u64::MAX;

#[test]
fn twelve_requests_of_a_minute_from_zero_end_within_110_seconds() {
    for is_streamed in [false, true] {
        let load = ReplayedLoad { is_streamed, ..load(&[burst(0, 12, 60_000)]) };
        let run = Replayed::run(&one_at_a_time(20_000, 0, Some(1)), load);
        run.check("longest wait", run.longest_wait_ms(ALWAYS), 0..=50_000);
        run.check("replicas", run.most_replicas(ALWAYS).into(), 12..=12);
    }
}

#[test]
fn requests_of_ten_minutes_are_served_whatever_a_start_takes() {
    for start_ms in [50, 3_000, 50_000] {
        let run = Replayed::run(&one_at_a_time(start_ms, 0, Some(1)), load(&[burst(0, 12, 600_000)]));
        run.check("longest wait", run.longest_wait_ms(ALWAYS), 0..=3 * start_ms + 1_000);
    }
}

#[test]
fn the_duration_is_remembered_at_zero_replicas() {
    for is_streamed in [false, true] {
        let load = ReplayedLoad { is_streamed, ..load(&[burst(0, 12, 60_000), burst(3_000_000, 12, 60_000)]) };
        let run = Replayed::run(&one_at_a_time(20_000, 0, Some(1)), load);
        run.check("replicas in between", run.most_replicas(2_900_000..3_000_000).into(), 0..=0);
        run.check("longest wait", run.longest_wait_ms(3_000_000..u64::MAX), 0..=21_000);
    }
}

#[test]
fn quick_requests_that_wait_for_a_start_get_a_few_replicas() {
    for limit in [None, Some(1)] {
        let run = Replayed::run(&one_at_a_time(8_000, 0, limit), load(&[every(100, 0..30_000, 5)]));
        run.check("replicas", run.most_replicas(ALWAYS).into(), 1..=4);
        run.check("longest wait", run.longest_wait_ms(ALWAYS), 0..=9_000);
    }
}

#[test]
fn quick_requests_do_not_hide_a_burst_of_long_ones() {
    for (start_ms, gap_ms) in [(50, 10), (2_000, 250), (2_000, 10), (20_000, 100)] {
        for quick_until in [20_000, 80_000] {
            let load = load(&[every(gap_ms, 0..quick_until, 2), burst(20_001, 12, 60_000)]);
            let run = Replayed::run(&one_at_a_time(start_ms, 1, Some(1)), load);
            run.check("longest wait", run.longest_wait_ms(20_001..20_002), 0..=2 * start_ms + 1_000);
        }
    }
}

#[test]
fn a_steady_rate_of_long_requests_is_served_before_the_first_one_ends() {
    for quick_until in [0, 180_000] {
        let load = load(&[every(1_000, 0..quick_until, 2), every(2_000, 20_000..180_000, 90_000)]);
        let run = Replayed::run(&one_at_a_time(2_000, 1, Some(1)), load);
        run.check("longest wait", run.longest_wait_ms(ALWAYS), 0..=15_000);
        run.check("replicas", run.most_replicas(ALWAYS).into(), 45..=56);
    }
}

#[test]
fn quick_requests_do_not_wait_behind_long_ones_without_a_limit() {
    let load = load(&[every(100, 0..35_000, 20), every(4_000, 3_050..35_000, 8_000)]);
    let run = Replayed::run(&one_at_a_time(100, 1, None), load);
    run.check("late requests", run.waits_ms(ALWAYS).iter().filter(|wait| **wait > 3_000).count() as u64, 0..=10);
    run.check("replicas", run.most_replicas(ALWAYS).into(), 3..=10);
}

/// The database answers eight queries a second from the fifth second on.
#[test]
fn growth_that_does_not_raise_the_throughput_is_taken_back() {
    for (start_ms, limit, gap_ms) in [(100, None, 100), (100, Some(1), 100), (5_000, None, 20), (5_000, Some(1), 20)] {
        let mut app = one_at_a_time(start_ms, 1, limit);
        app.threads = 1_000;
        let load = load(&[every(gap_ms, 0..5_000, 10), every(gap_ms, 5_000..200_000, 125)]);
        let run = Replayed::run(&app, ReplayedLoad { is_serial: true, ..load });
        run.check("replicas", run.most_replicas(0..200_000).into(), 2..=10);
        if limit.is_some() {
            run.check("replicas at last", run.most_replicas(55_000..60_000).into(), 1..=4);
        }
    }
}

#[test]
fn requests_that_become_longer_at_the_same_rate_get_their_replicas() {
    for (start_ms, limit) in [(100, Some(1)), (5_000, Some(1)), (100, None), (5_000, None)] {
        let load = load(&[every(100, 0..20_000, 100), every(100, 20_000..120_000, 3_000)]);
        let run = Replayed::run(&one_at_a_time(start_ms, 1, limit), load);
        run.check("longest wait at last", run.longest_wait_ms(70_000..u64::MAX), 0..=3_000);
    }
}

/// One query blocks the database for half a minute, while ten requests a second keep arriving.
#[test]
fn a_stall_at_an_unchanged_rate_adds_only_a_few_replicas() {
    for (start_ms, limit) in [(50, None), (50, Some(1)), (5_000, None), (5_000, Some(1))] {
        let load = load(&[every(100, 0..120_000, 5), burst(20_001, 1, 30_000)]);
        let run = Replayed::run(&one_at_a_time(start_ms, 1, limit), ReplayedLoad { is_serial: true, ..load });
        run.check("replicas in the stall", run.most_replicas(0..50_000).into(), 2..=12);
        run.check("replicas for its backlog", run.most_replicas(ALWAYS).into(), 2..=30);
        run.check("longest wait at last", run.longest_wait_ms(60_000..u64::MAX), 0..=100);
    }
}

#[test]
fn quick_requests_keep_a_replica_beside_long_ones() {
    for start_ms in [100, 5_000] {
        let load = load(&[every(330, 0..200_000, 20), burst(20_001, 5, 170_000)]);
        let run = Replayed::run(&one_at_a_time(start_ms, 1, Some(1)), load);
        run.check("longest wait", run.longest_wait_ms(45_000..u64::MAX), 0..=100);
        run.check("replicas", run.most_replicas(100_000..190_000).into(), 6..=9);
    }
}

#[test]
fn long_requests_among_quick_ones_are_not_taken_for_a_slow_database() {
    for (start_ms, limit) in [(100, None), (5_000, None), (5_000, Some(1))] {
        let load = load(&[every(250, 0..300_000, 20), every(2_000, 20_100..300_000, 30_000)]);
        let run = Replayed::run(&one_at_a_time(start_ms, 1, limit), load);
        let late = run.waits_ms(150_000..u64::MAX).iter().filter(|wait| **wait > 1_000).count();
        run.check("late requests at last", late as u64, 0..=20);
    }
}

/// Forty clients send their next request when the previous one is answered, and no request waits inside a replica.
#[test]
fn concurrent_requests_without_a_limit_get_replicas_for_their_target() {
    let mut app = one_at_a_time(50, 1, None);
    app.threads = 1_000;
    let rounds: Vec<_> = (0..6).map(|round| burst(round * 501, 40, 500)).collect();
    let run = Replayed::run(&app, load(&rounds));
    run.check("replicas", run.most_replicas(ALWAYS).into(), 36..=44);
}

#[test]
fn the_first_answers_of_a_warm_replica_give_the_duration() {
    let mut app = one_at_a_time(100, 1, None);
    app.threads = 1_000;
    let run = Replayed::run(&app, load(&[burst(0, 2, 1_000), burst(1_200, 6, 1_000)]));
    run.check("replicas", run.most_replicas(ALWAYS).into(), 6..=7);
}

#[test]
fn at_max_long_requests_are_queued_until_their_turn() {
    let mut app = one_at_a_time(2_000, 0, Some(1));
    let Scale::Auto(bounds) = &mut app.spec.scale else { panic!("the app has a policy") };
    bounds.max = 3;
    let run = Replayed::run(&app, load(&[burst(0, 1, 15_000), burst(100_000, 9, 15_000)]));
    run.check("longest wait", run.longest_wait_ms(ALWAYS), 30_000..=33_000);
}

#[test]
fn without_a_limit_longer_requests_do_not_wait_for_the_test_of_growth() {
    let load = load(&[every(1_333, 0..40_000, 1_000), every(1_333, 40_000..200_000, 15_000)]);
    let run = Replayed::run(&one_at_a_time(10_000, 1, None), load);
    run.check("replicas after two durations", run.most_replicas(0..75_000).into(), 8..=12);
    run.check("longest wait at last", run.longest_wait_ms(140_000..u64::MAX), 0..=1_000);
}
