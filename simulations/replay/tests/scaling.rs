//! Decisions of the real autoscaler on given arrivals.

use bellows_replay::benchmark;
use bellows_sim::chaos;
use bellows_types::app::Scale;
use bellows_types::units::Millis;

#[test]
fn spare_is_added_once_while_the_service_time_is_unknown() {
    for spare in [0, 1, 3] {
        let mut app = benchmark::app(Millis(1_000));
        app.service_time = Millis(60_000);
        let Scale::Auto(bounds) = &mut app.spec.scale else { panic!("the app has a policy") };
        bounds.spare = spare;
        let arrivals: Vec<u64> = (0..15_000).step_by(100).collect();
        let outcome = chaos::replay(&app, &arrivals, 15_000).expect("the app runs");
        let before_first_answer = outcome.replicas.iter().filter(|(at, _)| *at < 60_000);
        assert_eq!(before_first_answer.map(|(_, replicas)| *replicas).max(), Some(4 + spare), "spare: {spare}");
    }
}
