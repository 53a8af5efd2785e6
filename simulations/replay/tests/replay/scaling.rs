//! Decisions of the real autoscaler on given arrivals.

use bellows_replay::benchmark;
use bellows_replay::comparison::{ComparisonError, ScalerComparison};
use bellows_replay::measures::{Lateness, ReplayMeasures};
use bellows_replay::trace::{self, TraceOptions};
use bellows_sim::chaos::{self, ReplayedLoad};
use bellows_types::app::{HoldLimits, Scale, ScalingPolicy, StandbyMode, StandbyPolicy};
use bellows_types::units::Millis;

#[test]
fn spare_is_added_once_while_the_service_time_is_unknown() {
    for spare in [0, 1, 3] {
        let mut app = benchmark::app(Millis(1_000));
        app.service_time = Millis(60_000);
        app.spec.traffic.limit = None;
        let Scale::Auto(bounds) = &mut app.spec.scale else { panic!("the app has a policy") };
        bounds.spare = spare;
        let arrivals: Vec<u64> = (0..15_000).step_by(100).collect();
        let outcome = chaos::replay(&app, &ReplayedLoad::new(arrivals, 15_000)).expect("the app runs");
        let before_first_answer = outcome.replicas.iter().filter(|(at, _)| *at < 60_000);
        assert_eq!(before_first_answer.map(|(_, replicas)| *replicas).max(), Some(4 + spare), "spare: {spare}");
    }
}

/// 200 requests a second of 100 ms need seven replicas with a target of three.
#[test]
fn requests_that_queue_inside_replicas_do_not_multiply_the_replicas() {
    for start_time in [1_000, 8_000, 30_000] {
        let mut app = benchmark::app(Millis(start_time));
        (app.spec.traffic.limit, app.service_time) = (None, Millis(100));
        let arrivals: Vec<u64> = (0..20_000).step_by(200).chain((20_000..120_000).step_by(5)).collect();
        let outcome = chaos::replay(&app, &ReplayedLoad::new(arrivals, 120_000)).expect("the app runs");
        let peak = outcome.replicas.iter().map(|(_, replicas)| *replicas).max().unwrap_or(0);
        assert!((7..=14).contains(&peak), "{peak} replicas for a start of {start_time} ms");
    }
}

#[test]
fn long_requests_from_zero_wait_until_the_service_time_is_known() {
    let mut app = benchmark::app(Millis(300));
    let Scale::Auto(bounds) = &mut app.spec.scale else { panic!("the app has a policy") };
    (bounds.min, bounds.policies) = (0, vec![ScalingPolicy::Concurrency { target: 1 }]);
    (app.spec.traffic.limit, app.service_time) = (Some(1), Millis(15_000));
    app.spec.traffic.hold = HoldLimits { covers_start: true, ..HoldLimits::default() };
    let outcome = chaos::replay(&app, &ReplayedLoad::new(vec![0; 20], 1_000)).expect("the app runs");
    assert!(outcome.latencies.iter().all(Option::is_some), "{outcome:?}");
}

#[test]
fn a_service_time_above_the_request_timeout_is_refused() {
    let mut app = benchmark::app(Millis(300));
    app.spec.traffic.routes[0].timeouts.request = Some(Millis(app.service_time.0 - 1));
    let trace = trace::read("t", "1\n2\n".as_bytes(), &TraceOptions::default()).expect("it is valid");
    assert!(matches!(ScalerComparison::run(&app, &trace, Lateness::Waited), Err(ComparisonError::Timeout { .. })));
}

/// Twelve requests arrive together every two minutes, long after the app has scaled to zero.
#[test]
fn standby_replicas_answer_bursts_in_time_although_a_start_takes_five_seconds() {
    let run = |replicas, mode| {
        let mut app = benchmark::app(Millis(5_000));
        app.service_time = Millis(100);
        let Scale::Auto(bounds) = &mut app.spec.scale else { panic!("the app has a policy") };
        (bounds.min, bounds.idle_grace, bounds.auto_idle_grace) = (0, Millis(10_000), false);
        bounds.standby = StandbyPolicy { replicas, mode, warm_up_path: None };
        let arrivals: Vec<u64> = (0..10).flat_map(|burst| [burst * 120_000; 12]).collect();
        let outcome = chaos::replay(&app, &ReplayedLoad::new(arrivals, 1_200_000)).expect("the app runs");
        let fastest = outcome.latencies.iter().flatten().min().copied();
        (ReplayMeasures::of(&outcome, Lateness::After(Millis(1_000)), |_| app.service_time, Millis(1_200_000)), fastest)
    };
    let (cold, _) = run(0, StandbyMode::Running);
    assert_eq!((cold.late, cold.standby_replica_ms), (120, 0));
    for (mode, first_answer) in [(StandbyMode::Running, 110), (StandbyMode::Frozen, 150)] {
        let (measures, fastest) = run(3, mode);
        assert_eq!((measures.late, fastest), (0, Some(Millis(first_answer))), "{measures:?}");
        assert!((3_000_000..=3_700_000).contains(&measures.standby_replica_ms), "{measures:?}");
        assert!(measures.replica_ms <= 2 * cold.replica_ms, "{measures:?} beside {cold:?}");
    }
}
