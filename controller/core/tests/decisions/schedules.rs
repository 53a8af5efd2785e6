//! Schedules and overrides change an app's bounds for a time.

use bellows_core::Config;
use bellows_core::ids::{AppId, NodeId};
use bellows_core::input::Request;
use bellows_core::model::command::{Outcome, OverrideRequest};
use bellows_types::app::{
    AppSpec, Autoscaling, JobSchedule, JobSpec, Overlap, RequestMatch, Scale, ScalingPolicy, ScheduleWindow,
};
use bellows_types::report::ExitStatus;
use bellows_types::{Millis, Permille, Timestamp};

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources, route};

const NODE: NodeId = NodeId(1);

/// The test cluster begins on 1 January 1970 at 00:16:40 UTC. The window is open in these minutes of each hour.
fn window(start: u32, end: u32, min: Option<u32>, max: Option<u32>) -> ScheduleWindow {
    ScheduleWindow {
        start: format!("{start} * * * *"),
        end: format!("{end} * * * *"),
        time_zone: "UTC".to_owned(),
        min,
        max,
    }
}

fn web(min: u32, schedule: Vec<ScheduleWindow>) -> AppSpec {
    let policy =
        Autoscaling { schedule, ..elastic(min, 4, Millis(10_000), vec![ScalingPolicy::Concurrency { target: 1 }]) };
    let mut spec = AppSpec { scale: Scale::Auto(policy), ..app("web", 0) };
    spec.traffic.routes.push(route("web.example"));
    spec
}

fn cluster_with(spec: AppSpec, start_takes: Millis) -> (TestCluster, AppId) {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(16_000, 8_192), Default::default());
    cluster.agents.values_mut().for_each(|agent| agent.start_takes = start_takes);
    cluster.request(apply(spec));
    let app = cluster.app("web");
    (cluster, app)
}

fn ready_at(cluster: &mut TestCluster, app: AppId, minute: u64, second: u64) -> u32 {
    cluster.run(Timestamp((minute * 60 + second) * 1_000) - cluster.now);
    cluster.core.view().app(app).map_or(0, |row| row.ready)
}

fn set_override(cluster: &mut TestCluster, name: &str, replicas_for: Option<(u32, Millis)>) -> Option<Outcome> {
    let request = OverrideRequest { tenant: "default".to_owned(), name: name.to_owned(), replicas_for, expected: None };
    cluster.request(Request::OverrideScale(request))
}

#[test]
fn replicas_are_ready_at_the_start_of_a_window_whichever_leader_has_it() {
    let (mut cluster, app) = cluster_with(web(0, vec![window(20, 22, Some(6), Some(8))]), Millis(20_000));
    assert_eq!(ready_at(&mut cluster, app, 17, 50), 0);
    // The measured start would allow a later beginning, but the replicas stay.
    for second in [0, 20, 40] {
        assert_eq!(ready_at(&mut cluster, app, 18, 30 + second), 6);
    }
    assert_eq!(ready_at(&mut cluster, app, 20, 0), 6);
    let replicas = cluster.running(app);
    cluster.elect_leader();
    assert_eq!(ready_at(&mut cluster, app, 21, 59), 6);
    assert_eq!(cluster.running(app), replicas);
    assert_eq!(ready_at(&mut cluster, app, 22, 1), 4, "policy.max applies again");
    assert_eq!(ready_at(&mut cluster, app, 22, 15), 0);
    cluster.assert_replay();
}

#[test]
fn a_window_that_lowers_the_bounds_applies_only_from_its_start() {
    let (mut cluster, app) = cluster_with(web(3, vec![window(18, 19, None, Some(0))]), Millis(200));
    assert_eq!(ready_at(&mut cluster, app, 17, 59), 3);
    assert_eq!(ready_at(&mut cluster, app, 18, 1), 0);
    cluster.hold(NODE, app, 5, 5);
    assert_eq!(ready_at(&mut cluster, app, 18, 20), 0);
    cluster.hold(NODE, app, 0, 0);
    assert_eq!(ready_at(&mut cluster, app, 18, 59), 0, "its max holds until its end");
    assert_eq!(ready_at(&mut cluster, app, 19, 1), 3);
    cluster.request(apply(web(3, vec![window(20, 22, Some(0), None)])));
    assert_eq!(ready_at(&mut cluster, app, 20, 30), 0);
    assert_eq!(ready_at(&mut cluster, app, 21, 59), 3, "without a max, they are ready at its end");
}

#[test]
fn the_highest_bounds_of_open_windows_apply() {
    let schedule = vec![window(10, 20, Some(2), None), window(15, 18, Some(5), Some(5))];
    let (mut cluster, app) = cluster_with(web(0, schedule), Millis(200));
    assert_eq!(ready_at(&mut cluster, app, 17, 0), 5);
    assert_eq!(ready_at(&mut cluster, app, 18, 30), 2);
}

#[test]
fn an_override_survives_a_release_and_a_leader_and_ends_by_itself() {
    let (mut cluster, app) = cluster_with(web(1, Vec::new()), Millis(200));
    set_override(&mut cluster, "web", Some((9, Millis(80_000))));
    assert_eq!(ready_at(&mut cluster, app, 16, 45), 9);
    assert!(matches!(cluster.request(apply(web(1, Vec::new()))), Some(Outcome::App { changed: false, .. })));
    cluster.request(apply(web(1, Vec::new()).with_image("new")));
    assert_eq!(ready_at(&mut cluster, app, 17, 10), 9);
    cluster.elect_leader();
    assert_eq!(ready_at(&mut cluster, app, 17, 55), 9);
    assert_eq!(ready_at(&mut cluster, app, 18, 20), 1);
}

#[test]
fn an_override_with_zero_ignores_requests_until_it_is_ended() {
    let (mut cluster, app) = cluster_with(web(2, Vec::new()), Millis(200));
    set_override(&mut cluster, "web", Some((0, Millis(3_600_000))));
    cluster.hold(NODE, app, 1, 1);
    assert_eq!(ready_at(&mut cluster, app, 17, 0), 0);
    assert!(matches!(set_override(&mut cluster, "web", None), Some(Outcome::App { changed: true, .. })));
    assert_eq!(ready_at(&mut cluster, app, 17, 1), 2);
    assert!(matches!(set_override(&mut cluster, "web", None), Some(Outcome::App { changed: false, .. })));
    cluster.request(apply(crate::support::app::app("fixed", 1)));
    assert!(matches!(set_override(&mut cluster, "fixed", Some((2, Millis(60_000)))), Some(Outcome::Refused(_))));
}

#[test]
fn ingresses_know_when_an_app_with_no_wake_is_at_zero() {
    let mut spec = web(0, Vec::new());
    spec.traffic.routes[0].no_wake.push(RequestMatch { path: "/healthz".to_owned(), ..RequestMatch::default() });
    let (mut cluster, app) = cluster_with(spec, Millis(200));
    for (held, seconds, is_asleep) in [(0, 1, true), (1, 1, false), (0, 20, true)] {
        cluster.hold(NODE, app, held, held.into());
        cluster.run(Millis(seconds * 1_000));
        assert_eq!(cluster.agents[&NODE].published[&app].asleep, is_asleep, "{held} held");
    }
}

#[test]
fn no_trial_starts_while_an_override_allows_no_replica() {
    let (mut cluster, app) = cluster_with(web(1, Vec::new()), Millis(200));
    cluster.run(Millis(7_000));
    set_override(&mut cluster, "web", Some((0, Millis(20_000))));
    cluster.request(apply(web(1, Vec::new()).with_image("new")));
    for _ in 0..15 {
        cluster.run(Millis(1_000));
        assert_eq!(cluster.running(app), []);
    }
    cluster.run(Millis(15_000));
    assert!(!cluster.core.model().apps[&app].is_on_trial() && cluster.running(app).len() == 1);
}

#[test]
fn workers_that_were_stopped_for_a_release_start_with_the_new_revision() {
    let worker = |image: &str| {
        let scale = Scale::Auto(elastic(3, 4, Millis(10_000), vec![ScalingPolicy::Cpu { target: Permille(700) }]));
        AppSpec { scale, ..app("web", 0) }.with_image(image).with_ports(Vec::new())
    };
    for does_trial_crash in [false, true] {
        let (mut cluster, app) = cluster_with(worker("old"), Millis(200));
        cluster.run(Millis(7_000));
        set_override(&mut cluster, "web", Some((0, Millis(3_600_000))));
        cluster.run(Millis(5_000));
        cluster.request(apply(worker("new")));
        set_override(&mut cluster, "web", None);
        cluster.run(Millis(3_000));
        let [trial] = cluster.running(app)[..] else { panic!("{:?}", cluster.running(app)) };
        if does_trial_crash {
            let (now, agent) = (cluster.now, cluster.agents.get_mut(&NODE).expect("it joined"));
            agent.end(now, trial, ExitStatus::Code(1), "crashed", "exit code 1");
        }
        cluster.run(Millis(4_000));
        let ready = cluster.core.view().app(app).map(|row| row.ready);
        assert_eq!((ready, cluster.core.model().apps[&app].is_on_trial()), (Some(3), does_trial_crash));
    }
}

#[test]
fn a_window_that_ends_whenever_it_starts_is_refused() {
    let (mut cluster, _) = cluster_with(web(0, Vec::new()), Millis(200));
    let never = ScheduleWindow { end: "31 */1 * * *".to_owned(), ..window(31, 0, Some(1), None) };
    assert!(matches!(cluster.request(apply(web(0, vec![never]))), Some(Outcome::Refused(_))));
}

#[test]
fn times_that_never_come_are_refused_and_rare_ones_accepted() {
    let (mut cluster, _) = cluster_with(web(0, Vec::new()), Millis(200));
    // From 1996 on, Berlin's clocks skip an hour on the last Sunday of March.
    cluster.step(bellows_core::input::Input::SteppedDown);
    cluster.now = Timestamp(1_767_225_600_000);
    cluster.elect_leader();
    for (cron, expected) in [
        ("0 0 30 2 *", "no time that exists"),
        ("* 2 * 3 0L", "daylight saving skips"),
        ("0 0 29 2 +1", "changed: true"),
    ] {
        let time_zone = "Europe/Berlin".to_owned();
        let schedule = JobSchedule {
            cron: cron.to_owned(),
            time_zone: time_zone.clone(),
            overlap: Overlap::Skip,
            skips_missed: true,
        };
        let rules = JobSpec { schedule: Some(schedule), ..JobSpec::default() };
        let plain = ScheduleWindow { time_zone, ..window(10, 20, Some(1), None) };
        for spec in [
            crate::jobs::job(0, None).with_job(rules),
            web(0, vec![ScheduleWindow { start: cron.to_owned(), ..plain.clone() }]),
            web(0, vec![ScheduleWindow { end: cron.to_owned(), ..plain }]),
        ] {
            let outcome = cluster.request(apply(spec));
            let text = format!("{outcome:?}");
            assert!(text.contains(expected), "{cron}: {text}");
        }
    }
}

#[test]
fn a_new_leader_does_not_show_an_expired_override() {
    let (mut cluster, app) = cluster_with(web(1, Vec::new()), Millis(200));
    set_override(&mut cluster, "web", Some((1, Millis(1_000))));
    cluster.step(bellows_core::input::Input::SteppedDown);
    cluster.now = cluster.now + Millis(2_000);
    cluster.elect_leader();
    let answer = cluster.core.view().explain_app(app).remove(0).answer;
    assert!(answer.contains("the override has expired"), "{answer}");
}

#[test]
fn the_override_stays_the_reason_when_the_policy_changes() {
    let (mut cluster, app) = cluster_with(web(1, Vec::new()), Millis(200));
    set_override(&mut cluster, "web", Some((9, Millis(80_000))));
    cluster.request(apply(web(2, Vec::new())));
    let answer = cluster.core.view().explain_app(app).remove(0).answer;
    assert!(answer.contains("overridden with 9"), "{answer}");
}

#[test]
fn clients_and_operators_learn_what_has_switched_an_app_off() {
    let (mut cluster, app) = cluster_with(web(0, vec![window(10, 20, None, Some(0))]), Millis(200));
    let answer = cluster.core.view().explain_app(app).remove(0).answer;
    assert!(answer.contains("a window of the schedule applies; between 0 and 0"), "{answer}");
    let told = |cluster: &mut TestCluster| {
        cluster.hold(NODE, app, 1, 1);
        cluster.run(Millis(1_000));
        cluster.agents[&NODE].routes[&app].0.waiting.clone()
    };
    assert_eq!(told(&mut cluster), "it is scaled to 0 replicas by its schedule");
    set_override(&mut cluster, "web", Some((0, Millis(60_000))));
    assert!(told(&mut cluster).starts_with("it is scaled to 0 replicas until 1970"));
}
