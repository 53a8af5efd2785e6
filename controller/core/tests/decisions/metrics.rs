//! Apps scale on metrics that agents read, or that clients push.

use bellows_core::Config;
use bellows_core::ids::{AppId, NodeId};
use bellows_core::input::{Input, Request};
use bellows_core::model::SealedSecret;
use bellows_core::model::command::{MetricUpdate, NodeState, Outcome};
use bellows_core::view::trouble::TroubleKind;
use bellows_types::app::metrics::{RedisQueue, RedisSource, SourceOptions};
use bellows_types::app::{
    AppSpec, Autoscaling, MetricPolicy, MetricSource, MetricValue, Scale, ScalingPolicy, StandbyMode, StandbyPolicy,
};
use bellows_types::metric_reading::{MetricReading, MissingValue};
use bellows_types::{Activity, Millis};

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, remove, route, sized};

const GRACE: Millis = Millis(5_000);

fn polled(password_secret: Option<&str>) -> MetricSource {
    let options = SourceOptions {
        period: Millis(1_000),
        password_secret: password_secret.map(str::to_owned),
        ..SourceOptions::default()
    };
    MetricSource::Http { url: "http://queue".to_owned(), field: String::new(), options }
}

pub fn worker(source: MetricSource, fallback: Option<u32>) -> AppSpec {
    let metric = MetricPolicy { name: "backlog".to_owned(), target: MetricValue::whole(10), fallback, source };
    let policy = Autoscaling { metrics: vec![metric], ..elastic(0, 20, GRACE, Vec::new()) };
    AppSpec { scale: Scale::Auto(policy), drain_deadline: Millis(600_000), ..app("worker", 0) }.with_ports(Vec::new())
}

pub fn with_long_grace(mut spec: AppSpec) -> AppSpec {
    if let Scale::Auto(policy) = &mut spec.scale {
        policy.idle_grace = Millis(600_000);
    }
    spec
}

fn two_nodes() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for name in ["n1", "n2"] {
        cluster.join(name, sized(8_000), Default::default());
    }
    cluster
}

fn cluster_with(spec: AppSpec) -> (TestCluster, AppId) {
    let mut cluster = two_nodes();
    cluster.request(apply(spec));
    cluster.run(Millis(200));
    let app = cluster.app("worker");
    (cluster, app)
}

/// The assigned agent reports this once a second.
fn read(cluster: &mut TestCluster, app: AppId, result: Result<u64, &str>, seconds: u64) {
    report(cluster, app, &result.map(MetricValue::whole).map_err(MissingValue::from), seconds);
}

fn report(cluster: &mut TestCluster, app: AppId, result: &Result<MetricValue, MissingValue>, seconds: u64) {
    for _ in 0..seconds {
        let (node, session, assignment) = cluster.metric_readers[&app].clone();
        let result = result.clone();
        let readings = vec![MetricReading { app, version: assignment.version, name: "backlog".to_owned(), result }];
        cluster.step(Input::Metrics { node, session, readings });
        cluster.run(Millis(1_000));
    }
}

fn trouble(cluster: &TestCluster, app: AppId) -> Option<String> {
    cluster.core.view().troubles(app).into_iter().find(|(kind, _)| *kind == TroubleKind::Metric).map(|(_, cause)| cause)
}

fn reader(cluster: &TestCluster, app: AppId) -> NodeId {
    cluster.metric_readers[&app].0
}

#[test]
fn a_backlog_scales_from_zero_and_back() {
    let (mut cluster, app) = cluster_with(worker(polled(None), None));
    for (backlog, seconds, replicas) in
        [(0, 3, 0), (1, 1, 1), (200, 1, 20), (900, 1, 20), (31, 3, 20), (31, 5, 4), (0, 8, 0)]
    {
        read(&mut cluster, app, Ok(backlog), seconds);
        assert_eq!(cluster.running(app).len(), replicas, "with {backlog} jobs");
    }
    cluster.request(remove("worker"));
    cluster.run(Millis(200));
    assert!(cluster.metric_readers.is_empty());
    cluster.assert_replay();
}

#[test]
fn a_failed_or_stale_reading_never_scales_down() {
    let (mut cluster, app) = cluster_with(worker(polled(None), Some(2)));
    read(&mut cluster, app, Ok(50), 2);
    read(&mut cluster, app, Err("the value is NaN"), 30);
    assert_eq!(cluster.running(app).len(), 5);
    assert!(trouble(&cluster, app).is_some_and(|cause| cause.contains("the value is NaN")));
    read(&mut cluster, app, Ok(50), 1);
    assert_eq!(trouble(&cluster, app), None);
    cluster.run(Millis(60_000));
    assert_eq!(cluster.running(app).len(), 5);
    assert!(trouble(&cluster, app).is_some_and(|cause| cause.contains("has sent no reading")));
    let codes =
        cluster.events.iter().map(|event| event.reason.code.to_string()).filter(|code| code.starts_with("metric_"));
    assert_eq!(codes.collect::<Vec<_>>(), ["metric_missing", "metric_read", "metric_missing"]);
}

#[test]
fn a_partial_reading_scales_up_but_never_down() {
    let (mut cluster, app) = cluster_with(worker(polled(None), Some(2)));
    for (at_least, seconds, replicas) in [(10, 2, 1), (10, 12, 2), (50, 2, 5), (10, 30, 5), (0, 30, 5)] {
        let partial = MissingValue { cause: "it is partial".to_owned(), at_least: MetricValue::whole(at_least) };
        report(&mut cluster, app, &Err(partial), seconds);
        assert_eq!(cluster.running(app).len(), replicas, "with at least {at_least} jobs");
    }
    read(&mut cluster, app, Ok(10), 8);
    assert_eq!(cluster.running(app).len(), 1);
}

#[test]
fn the_fallback_applies_only_to_a_failure_that_lasts() {
    let (mut cluster, app) = cluster_with(worker(polled(None), Some(3)));
    read(&mut cluster, app, Ok(0), 1);
    read(&mut cluster, app, Err("refused"), 5);
    assert_eq!(cluster.running(app).len(), 0);
    read(&mut cluster, app, Err("refused"), 7);
    assert_eq!(cluster.running(app).len(), 3);
    read(&mut cluster, app, Ok(0), 8);
    assert_eq!(cluster.running(app).len(), 0);
}

#[test]
fn another_agent_takes_over_from_one_that_is_gone_or_fails() {
    let (mut cluster, app) = cluster_with(worker(polled(None), None));
    let first = reader(&cluster, app);
    read(&mut cluster, app, Err("no route to host"), 17);
    let second = reader(&cluster, app);
    assert_ne!(first, second);
    read(&mut cluster, app, Ok(20), 20);
    assert_eq!(reader(&cluster, app), second);
    cluster.disconnect(second);
    cluster.run(Millis(100));
    assert_eq!(reader(&cluster, app), first);
}

#[test]
fn a_new_leader_keeps_the_count_until_it_has_a_reading() {
    let (mut cluster, app) = cluster_with(worker(polled(None), None));
    read(&mut cluster, app, Ok(70), 1);
    cluster.elect_leader();
    cluster.run(Millis(30_000));
    assert_eq!(cluster.running(app).len(), 7);
    read(&mut cluster, app, Ok(0), 8);
    assert_eq!(cluster.running(app).len(), 0);
}

#[test]
fn a_secret_must_exist_and_its_new_version_reaches_the_reader() {
    let mut cluster = two_nodes();
    let spec = worker(polled(Some("password")), None);
    assert!(matches!(cluster.request(apply(spec.clone())), Some(Outcome::Refused(_))));
    let key = || "default/password".to_owned();
    for value in [b"old", b"new"] {
        let sealed = SealedSecret(value.to_vec());
        cluster.request(Request::SetSecret {
            key: key(),
            value: Some(sealed.clone()),
            fits_variable: true,
            certificate: Err(String::new()),
        });
        cluster.request(apply(spec.clone()));
        cluster.run(Millis(200));
        assert_eq!(cluster.metric_readers[&cluster.app("worker")].2.secrets["password"].value, sealed);
    }
    assert!(matches!(cluster.request(Request::RemoveSecret { key: key() }), Some(Outcome::Refused(_))));
}

#[test]
fn a_pushed_value_outlives_the_leader_and_counts_until_its_max_age() {
    let (mut cluster, app) = cluster_with(worker(MetricSource::Pushed { max_age: Millis(60_000) }, None));
    let push = |cluster: &mut TestCluster, name: &str, value| {
        let (tenant, app, name) = ("default".to_owned(), "worker".to_owned(), name.to_owned());
        cluster.request(Request::SetMetric(MetricUpdate { tenant, app, name, value: MetricValue::whole(value) }))
    };
    assert!(matches!(push(&mut cluster, "other", 1), Some(Outcome::Refused(_))));
    push(&mut cluster, "backlog", 80);
    cluster.run(Millis(500));
    assert_eq!(cluster.running(app).len(), 8);
    push(&mut cluster, "backlog", 30);
    cluster.elect_leader();
    cluster.run(Millis(20_000));
    assert_eq!((cluster.running(app).len(), trouble(&cluster, app)), (3, None));
    cluster.run(Millis(60_000));
    assert_eq!(cluster.running(app).len(), 3);
    assert!(trouble(&cluster, app).is_some_and(|cause| cause.contains("`max_age`")));
    assert!(cluster.metric_readers.is_empty());
}

#[test]
fn replicas_with_the_busy_mark_count_and_workers_that_only_poll_are_stopped() {
    let (mut cluster, app) = cluster_with(worker(polled(None), None));
    read(&mut cluster, app, Ok(60), 2);
    let marked = cluster.running(app)[..2].to_vec();
    for (id, replica) in cluster.agents.values_mut().flat_map(|agent| &mut agent.replicas) {
        replica.report.activity = Activity::Busy { requests: 0 };
        replica.report.busy_mark = marked.contains(id);
    }
    read(&mut cluster, app, Ok(0), 20);
    assert_eq!(cluster.running(app), marked);
    assert_eq!(cluster.core.view().app(app).map(|row| row.wanted), Some(2));
}

#[test]
fn a_worker_with_a_port_is_stopped_like_one_without_once_its_requests_have_ended() {
    let (mut cluster, app) = cluster_with(worker(polled(None), None).with_ports(app("web", 0).template.network.ports));
    read(&mut cluster, app, Ok(10), 2);
    cluster.set_in_flight(1, |_| true);
    cluster.request(apply(cluster.core.model().apps[&app].current.spec.as_ref().clone().with_image("new")));
    let old = cluster.running(app)[0];
    read(&mut cluster, app, Ok(10), 12);
    assert!(cluster.running(app).contains(&old));
    cluster
        .agents
        .values_mut()
        .filter_map(|agent| agent.replicas.get_mut(&old))
        .for_each(|replica| replica.report.activity = Activity::Busy { requests: 0 });
    read(&mut cluster, app, Ok(10), 3);
    assert!(!cluster.running(app).contains(&old), "it would take jobs until its deadline");
}

#[test]
fn workers_are_not_moved_while_their_metric_shows_jobs() {
    let (mut cluster, app) = cluster_with(worker(polled(None), None));
    read(&mut cluster, app, Ok(60), 3);
    let before = cluster.running(app);
    cluster.join("n3", sized(8_000), Default::default());
    read(&mut cluster, app, Ok(60), 30);
    assert_eq!(cluster.running(app), before);
}

#[test]
fn a_worker_that_yields_its_room_may_finish_its_job_while_others_make_room() {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", sized(1_500), Default::default());
    cluster.request(apply(with_long_grace(worker(polled(None), None))));
    cluster.request(apply(AppSpec { priority: -9, ..app("low", 1) }));
    cluster.run(Millis(200));
    let (worker, low) = (cluster.app("worker"), cluster.app("low"));
    read(&mut cluster, worker, Ok(20), 2);
    read(&mut cluster, worker, Ok(10), 35);
    cluster.agents.entry(node).or_default().stop_takes = Millis(300_000);
    cluster.request(apply(AppSpec { priority: -5, ..app("web", 1) }));
    read(&mut cluster, worker, Ok(10), 3);
    let kills: Vec<Millis> = cluster.agents[&node].replicas.values().filter_map(|one| one.kill_after).collect();
    assert!(kills.len() == 1 && kills[0] > Millis(600_000), "{kills:?}");
    cluster.agents.entry(node).or_default().stop_takes = Millis(0);
    read(&mut cluster, worker, Ok(10), 8);
    assert_eq!([low, cluster.app("web")].map(|app| cluster.running(app).len()), [0, 1]);
}

#[test]
fn a_worker_of_a_redis_queue_cannot_be_frozen() {
    let queue = RedisQueue::List { key: "jobs".to_owned(), in_progress: Vec::new() };
    let redis = RedisSource { address: "queue".to_owned(), database: 0, tls: false, queue };
    let source = MetricSource::Redis(redis, SourceOptions { period: Millis(250), ..SourceOptions::default() });
    for mode in [StandbyMode::Running, StandbyMode::Frozen] {
        let mut spec = worker(source.clone(), None).with_ports(app("web", 0).template.network.ports);
        if let Scale::Auto(policy) = &mut spec.scale {
            policy.standby = StandbyPolicy { replicas: 1, mode, warm_up_path: None };
        }
        let outcome = two_nodes().request(apply(spec));
        assert_eq!(matches!(outcome, Some(Outcome::Refused(_))), mode == StandbyMode::Frozen, "{outcome:?}");
    }
}

/// Returns a node that three workers fill. Each takes one job, and `jobs` are left.
fn full_of_workers(jobs: u64) -> (TestCluster, AppId) {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", sized(1_500), Default::default());
    let mut spec = with_long_grace(worker(polled(None), None));
    if let Scale::Auto(policy) = &mut spec.scale {
        policy.metrics[0].target = MetricValue::whole(1);
    }
    cluster.request(apply(spec));
    cluster.run(Millis(200));
    let worker = cluster.app("worker");
    read(&mut cluster, worker, Ok(3), 2);
    read(&mut cluster, worker, Ok(jobs), 10);
    (cluster, worker)
}

/// Declares an app at zero, and holds a request for it.
fn request_web_app(cluster: &mut TestCluster) -> AppId {
    let policy = elastic(0, 1, GRACE, vec![ScalingPolicy::Concurrency { target: 1 }]);
    let mut web = AppSpec { scale: Scale::Auto(policy), ..app("web", 0) };
    web.traffic.routes.push(route("web.example"));
    cluster.request(apply(web));
    let web = cluster.app("web");
    cluster.hold(NodeId(1), web, 1, 1);
    web
}

#[test]
fn a_first_replica_tries_another_worker_when_the_first_one_is_in_a_job_but_not_the_last_one() {
    let (mut cluster, worker) = full_of_workers(2);
    cluster.agents.entry(NodeId(1)).or_default().stop_takes = Millis(60_000);
    let web = request_web_app(&mut cluster);
    let ready = |cluster: &TestCluster| cluster.core.view().app(worker).map(|row| row.ready);
    read(&mut cluster, worker, Ok(2), 4);
    assert_eq!(ready(&cluster), Some(2));
    read(&mut cluster, worker, Ok(2), 30);
    assert_eq!(ready(&cluster), Some(1));
    read(&mut cluster, worker, Ok(2), 40);
    assert_eq!([worker, web].map(|app| cluster.running(app).len()), [2, 1]);
}

#[test]
fn workers_that_poll_yield_to_a_first_replica_and_are_not_killed_in_a_job() {
    for needed in [0, 3] {
        let (mut cluster, worker) = full_of_workers(needed);
        cluster.agents.entry(NodeId(1)).or_default().stop_takes = Millis(2_000);
        for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
            replica.report.activity = Activity::Busy { requests: 0 };
        }
        read(&mut cluster, worker, Ok(needed), 2);
        let web = request_web_app(&mut cluster);
        read(&mut cluster, worker, Ok(needed), 1);
        let kills: Vec<_> = cluster.agents[&NodeId(1)].replicas.values().filter_map(|one| one.kill_after).collect();
        assert!(matches!(kills[..], [after] if after >= Millis(3_500_000)), "{kills:?}");
        read(&mut cluster, worker, Ok(needed), 3);
        assert_eq!([worker, web].map(|app| cluster.running(app).len()), [2, 1]);
    }
}

#[test]
fn a_drain_stops_workers_in_time_for_their_job_although_they_have_no_replacement() {
    for (deadline, stopped_after) in [(Millis(300_000), 0), (Millis(620_000), 20)] {
        let (mut cluster, worker) = full_of_workers(3);
        let state = NodeState::Draining { deadline: cluster.now + deadline };
        cluster.agents.entry(NodeId(1)).or_default().stop_takes = Millis(60_000);
        cluster.request(Request::SetNodeState { node: "n1".to_owned(), state });
        let kills = |cluster: &TestCluster| -> Vec<Millis> {
            cluster.agents[&NodeId(1)].replicas.values().filter_map(|one| one.kill_after).collect()
        };
        read(&mut cluster, worker, Ok(3), stopped_after / 2 + 1);
        assert_eq!(kills(&cluster).is_empty(), stopped_after > 0);
        read(&mut cluster, worker, Ok(3), stopped_after / 2 + 1);
        assert_eq!(kills(&cluster).iter().filter(|after| **after >= Millis(600_000)).count(), 3);
    }
}

#[test]
fn a_new_leader_takes_no_room_from_workers_before_it_has_read_their_metric() {
    let (mut cluster, worker) = full_of_workers(9);
    cluster.request(apply(AppSpec { priority: -5, ..app("web", 2) }));
    let before = cluster.running(worker);
    // The agent connects before the leader's first tick.
    cluster.run(Millis(100 - cluster.now.0 % 100));
    cluster.elect_leader();
    cluster.connect(NodeId(1));
    cluster.run(Millis(8_000));
    assert_eq!(cluster.running(worker), before);
}

#[test]
fn a_new_leader_gives_free_room_to_the_higher_priority() {
    let fixed = app("worker", 1).with_ports(Vec::new());
    for (spec, is_read, expected) in [
        (fixed, false, [0, 1]),
        (worker(polled(None), None), true, [0, 1]),
        (worker(polled(None), None), false, [1, 0]),
    ] {
        let mut cluster = TestCluster::new(Config::default());
        let node = cluster.join("n1", sized(100), Default::default());
        cluster.request(apply(app("low", 1)));
        cluster.request(apply(AppSpec { priority: 5, ..spec }));
        cluster.run(Millis(3_000));
        cluster.agents.entry(node).or_default().facts.capacity = sized(500);
        cluster.elect_leader();
        cluster.run(Millis(1_500));
        let apps = ["low", "worker"].map(|name| cluster.app(name));
        read(&mut cluster, apps[1], Ok(1), is_read.into());
        cluster.run(Millis(3_000));
        assert_eq!(apps.map(|app| cluster.running(app).len()), expected);
    }
}

#[test]
fn idle_servers_that_a_metric_requires_yield_after_lower_priorities() {
    let ports = app("web", 0).template.network.ports;
    let mut spec = AppSpec { priority: 5, ..with_long_grace(worker(polled(None), None)) }.with_ports(ports);
    spec.traffic.routes.push(route("web.example"));
    let (mut cluster, middle) = cluster_with(spec);
    cluster.request(apply(app("low", 29)));
    read(&mut cluster, middle, Ok(30), 2);
    read(&mut cluster, middle, Ok(20), 8);
    let before = cluster.running(middle);
    cluster.request(apply(AppSpec { priority: 10, ..app("high", 3) }));
    read(&mut cluster, middle, Ok(20), 8);
    assert_eq!(["low", "worker", "high"].map(|name| cluster.running(cluster.app(name)).len()), [27, 2, 3]);
    assert!(cluster.running(middle).iter().all(|id| before.contains(id)));
}

#[test]
fn without_a_value_an_app_yields_after_lower_priorities_and_gets_its_room_back() {
    for (is_server, fallback) in [(true, None), (true, Some(2)), (false, None)] {
        let mut spec = AppSpec { priority: 5, ..worker(polled(None), fallback) };
        if is_server {
            spec.template.network.ports = app("web", 0).template.network.ports;
            spec.traffic.routes.push(route("web.example"));
        }
        let (mut cluster, middle) = cluster_with(spec);
        read(&mut cluster, middle, Ok(20), 2);
        let before = cluster.running(middle);
        cluster.request(apply(app("low", 40)));
        read(&mut cluster, middle, Err("refused"), 15);
        let mut beside_high = |replicas| {
            cluster.request(apply(AppSpec { priority: 10, ..app("high", replicas) }));
            read(&mut cluster, middle, Err("refused"), 10);
            assert_eq!(cluster.running(cluster.app("high")).len(), replicas as usize);
            cluster.running(middle)
        };
        assert_eq!(beside_high(3), before);
        assert_eq!(beside_high(32), []);
        assert_eq!(beside_high(3).len(), 2);
    }
}

#[test]
fn idle_servers_yield_once_to_a_higher_priority_and_return_after_it() {
    for (servers, has_value) in [(4, true), (3, true), (4, false)] {
        let mut cluster = TestCluster::new(Config::default());
        let node = cluster.join("n1", sized(2_000), Default::default());
        let policy = elastic(0, 1, GRACE, vec![bellows_types::app::ScalingPolicy::Concurrency { target: 1 }]);
        let large = AppSpec { scale: Scale::Auto(policy), priority: 1, ..app("large", 0) }.with_resources(sized(2_000));
        for mut spec in [worker(polled(None), None).with_ports(large.template.network.ports.clone()), large] {
            spec.traffic.routes.push(route(&format!("{}.example", spec.name)));
            cluster.request(apply(spec));
        }
        cluster.run(Millis(10_000));
        let [small, large] = ["worker", "large"].map(|name| cluster.app(name));
        let reading = if has_value { Ok(10 * servers) } else { Err("refused") };
        read(&mut cluster, small, Ok(10 * servers), 2);
        read(&mut cluster, small, reading, 12);
        cluster.agents.entry(node).or_default().stop_takes = Millis(1_000);
        cluster.hold(node, large, 1, 1);
        read(&mut cluster, small, reading, 3);
        assert_eq!(cluster.running(large).len(), 1, "beside {servers}");
        cluster.request(remove("large"));
        read(&mut cluster, small, reading, 5);
        assert_eq!(cluster.running(small).len() as u64, servers);
    }
}
