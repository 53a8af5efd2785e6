//! A worker that is stopped may finish its job, unless the deadline of a drain still applies when it passes.

use bellows_core::Config;
use bellows_core::ids::{NodeId, ReplicaId};
use bellows_core::input::{Request, Requester};
use bellows_core::model::command::{MetricUpdate, NodeState, Outcome, OverrideRequest, Refusal};
use bellows_types::app::{DisconnectPolicy, MetricSource, MetricValue};
use bellows_types::{Activity, AppSpec, Millis};

use crate::metrics::worker;
use crate::restored::restore;
use crate::support::TestCluster;
use crate::support::app::{app, apply, remove, resources};

const DRAINED: NodeId = NodeId(1);
const TIME_FOR_JOB: Millis = Millis(600_000);

/// With metrics, with metrics and a port, and with neither.
fn kinds_of_worker() -> [AppSpec; 3] {
    let with_metrics = worker(MetricSource::Pushed { max_age: TIME_FOR_JOB }, None);
    let with_port = with_metrics.clone().with_ports(app("web", 0).template.network.ports);
    [with_metrics, with_port, AppSpec { drain_deadline: TIME_FOR_JOB, ..app("worker", 1) }.with_ports(Vec::new())]
}

/// Returns a cluster whose only worker runs on the first node, and needs five minutes for its job.
fn cluster_with(spec: AppSpec) -> (TestCluster, ReplicaId) {
    add_worker(one_node(), spec)
}

fn one_node() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(8_000, 8_192), Default::default());
    cluster.agents.entry(DRAINED).or_default().stop_takes = Millis(300_000);
    cluster
}

fn add_worker(mut cluster: TestCluster, spec: AppSpec) -> (TestCluster, ReplicaId) {
    cluster.request(apply(spec));
    let (tenant, app, name) = ("default".to_owned(), "worker".to_owned(), "backlog".to_owned());
    cluster.request(Request::SetMetric(MetricUpdate { tenant, app, name, value: MetricValue::whole(1) }));
    cluster.run(Millis(3_000));
    cluster.join("n2", resources(8_000, 8_192), Default::default());
    let replica = cluster.running(cluster.app("worker"))[0];
    (cluster, replica)
}

fn set_state(cluster: &mut TestCluster, state: NodeState) {
    cluster.request(Request::SetNodeState { node: "n1".to_owned(), state });
}

fn drain(cluster: &mut TestCluster, within: Millis) {
    set_state(cluster, NodeState::Draining { deadline: cluster.now + within });
}

fn may_finish_job(cluster: &TestCluster, replica: ReplicaId) -> bool {
    let kill_after = cluster.agents[&DRAINED].replicas[&replica].kill_after;
    kill_after.expect("its stop is ordered") > Millis(500_000)
}

type Disturbance = fn(&mut TestCluster);

#[test]
fn a_job_is_ended_at_the_deadline_of_a_drain_only_if_that_still_applies() {
    let cases: [(&str, Disturbance, bool); 7] = [
        ("nothing", |_| {}, false),
        ("a new leader", TestCluster::elect_leader, false),
        ("a new session", |cluster| cluster.disconnect(DRAINED), false),
        ("removal", |cluster| drop(cluster.request(remove("worker"))), false),
        (
            "removal and a new leader",
            |cluster| {
                cluster.request(remove("worker"));
                cluster.elect_leader();
            },
            false,
        ),
        ("cancellation", |cluster| set_state(cluster, NodeState::Active), true),
        ("extension", |cluster| drain(cluster, TIME_FOR_JOB), true),
    ];
    for (kind, spec) in kinds_of_worker().into_iter().enumerate() {
        for (what, disturb, is_kept) in cases {
            let (mut cluster, replica) = cluster_with(spec.clone());
            drain(&mut cluster, Millis(15_000));
            cluster.run(Millis(5_000));
            disturb(&mut cluster);
            cluster.run(Millis(9_000));
            assert!(may_finish_job(&cluster, replica), "worker {kind} before the deadline, after {what}");
            cluster.run(Millis(2_000));
            assert_eq!(may_finish_job(&cluster, replica), is_kept, "worker {kind} after {what}");
        }
    }
}

#[test]
fn the_deadline_applies_to_a_worker_that_was_stopping_before_the_drain() {
    for spec in kinds_of_worker() {
        let (mut cluster, replica) = cluster_with(spec.clone());
        cluster.request(apply(spec.with_image("new")));
        cluster.run(Millis(15_000));
        assert!(may_finish_job(&cluster, replica));
        drain(&mut cluster, Millis(5_000));
        cluster.run(Millis(20_000));
        assert!(!may_finish_job(&cluster, replica));
        let events = cluster.events.iter().filter(|event| event.replica == Some(replica));
        assert_eq!(events.filter(|event| event.reason.code == "drain_deadline").count(), 1);
    }
}

#[test]
fn a_restored_backup_only_cordons_a_node_that_was_being_drained() {
    for spec in kinds_of_worker() {
        let (mut cluster, replica) = cluster_with(spec);
        let mut copy = (cluster.core.applied(), cluster.core.model().clone());
        copy.1.nodes.get_mut(&DRAINED).expect("it has joined").state = NodeState::Draining { deadline: cluster.now };
        restore(&mut cluster, &copy, Config { restored: true, leadership_id: 2, ..Config::default() });
        assert_eq!(cluster.core.model().nodes[&DRAINED].state, NodeState::Cordoned);
        assert_eq!(cluster.agents[&DRAINED].replicas[&replica].kill_after, None);
    }
}

#[test]
fn a_new_leader_does_not_replace_a_stopping_worker_again_while_its_successor_is_unheard() {
    for spec in kinds_of_worker() {
        let (mut cluster, _) = cluster_with(spec);
        drain(&mut cluster, TIME_FOR_JOB);
        cluster.run(Millis(5_000));
        set_state(&mut cluster, NodeState::Active);
        cluster.agents.entry(NodeId(2)).or_default().silent = true;
        cluster.elect_leader();
        cluster.run(Millis(2_000));
        assert_eq!(cluster.agents[&DRAINED].replicas.len(), 1);
    }
}

#[test]
fn a_worker_that_was_never_ready_may_finish_its_job() {
    let stops: [Disturbance; 2] =
        [|cluster| drain(cluster, TIME_FOR_JOB), |cluster| drop(cluster.request(remove("worker")))];
    for spec in kinds_of_worker() {
        for stop in stops {
            let mut cluster = one_node();
            cluster.agents.entry(DRAINED).or_default().never_ready = true;
            let (mut cluster, replica) = add_worker(cluster, spec.clone());
            stop(&mut cluster);
            cluster.run(Millis(5_000));
            assert!(may_finish_job(&cluster, replica));
        }
    }
}

/// Returns a cluster that was restored from a backup without the worker.
fn with_orphan(spec: AppSpec) -> (TestCluster, ReplicaId) {
    let cluster = one_node();
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    let (mut cluster, replica) = add_worker(cluster, spec);
    let declared = cluster.core.model().apps[&cluster.app("worker")].current.clone();
    cluster.agents.remove(&NodeId(2));
    cluster.agents.entry(DRAINED).or_default().facts.specs = vec![(declared.digest, *declared.spec)];
    restore(&mut cluster, &copy, Config { restored: true, leadership_id: 2, ..Config::default() });
    (cluster, replica)
}

#[test]
fn an_orphan_that_is_removed_may_finish_its_job_until_a_drain_ends_it() {
    for spec in kinds_of_worker() {
        let (mut cluster, replica) = with_orphan(spec);
        cluster.request(Request::RemoveOrphan { id: "app/default/worker".to_owned() });
        cluster.run(Millis(1_000));
        cluster.elect_leader();
        cluster.run(Millis(2_000));
        assert!(may_finish_job(&cluster, replica));
        assert!(cluster.core.view().cluster().expect("it leads").orphans().is_empty());
        drain(&mut cluster, Millis(1_000));
        cluster.run(Millis(2_000));
        assert!(!may_finish_job(&cluster, replica));
    }
}

#[test]
fn an_orphan_that_is_adopted_keeps_its_replicas_while_its_metric_has_no_value() {
    for spec in kinds_of_worker() {
        let (mut cluster, replica) = with_orphan(spec);
        cluster.request(Request::AdoptOrphan { id: "app/default/worker".to_owned() });
        cluster.run(Millis(30_000));
        assert_eq!(cluster.running(cluster.app("worker")), [replica]);
    }
}

#[test]
fn a_worker_that_has_failed_to_start_gets_little_time() {
    for spec in kinds_of_worker() {
        let mut cluster = one_node();
        cluster.agents.entry(DRAINED).or_default().never_ready = true;
        let (mut cluster, replica) = add_worker(cluster, spec);
        let hanging = cluster.agents.entry(DRAINED).or_default().replicas.get_mut(&replica).expect("it runs");
        hanging.report.failing_check = "its readiness check failed".to_owned();
        cluster.run(Millis(10_000));
        cluster.request(remove("worker"));
        cluster.run(Millis(1_000));
        assert_eq!(cluster.agents[&DRAINED].replicas[&replica].kill_after, Some(Millis(45_000)));
    }
}

#[test]
fn a_lower_drain_deadline_applies_to_a_worker_that_is_stopping() {
    for spec in kinds_of_worker() {
        let (mut cluster, replica) = cluster_with(spec.clone());
        drain(&mut cluster, TIME_FOR_JOB);
        cluster.run(Millis(5_000));
        cluster.elect_leader();
        cluster.run(Millis(2_000));
        assert!(may_finish_job(&cluster, replica));
        let answers = cluster.core.view().explain_app(cluster.app("worker"));
        assert!(answers.iter().any(|one| one.answer.contains("a lower `drain_deadline`")), "{answers:?}");
        cluster.disconnect(DRAINED);
        cluster.request(apply(AppSpec { drain_deadline: Millis(5_000), ..spec }));
        cluster.run(Millis(1_000));
        assert!(!may_finish_job(&cluster, replica));
    }
}

#[test]
fn a_stopping_worker_can_be_killed() {
    let stops: [Disturbance; 2] =
        [|cluster| drain(cluster, TIME_FOR_JOB), |cluster| drop(cluster.request(remove("worker")))];
    let afterwards: [Disturbance; 2] = [|_| {}, TestCluster::elect_leader];
    for spec in kinds_of_worker() {
        for (stop, disturb) in stops.into_iter().flat_map(|stop| afterwards.map(|disturb| (stop, disturb))) {
            let (mut cluster, id) = cluster_with(spec.clone());
            stop(&mut cluster);
            cluster.run(Millis(5_000));
            disturb(&mut cluster);
            cluster.run(Millis(2_000));
            assert!(may_finish_job(&cluster, id));
            assert_eq!(cluster.request(Request::KillReplica { id }), Some(Outcome::Done));
            assert_eq!(cluster.agents[&DRAINED].replicas[&id].kill_after, Some(Millis(0)));
        }
    }
}

#[test]
fn a_replica_that_serves_or_is_unknown_is_not_killed() {
    let (mut cluster, id) = cluster_with(app("worker", 1));
    let serving = cluster.request(Request::KillReplica { id });
    assert!(matches!(serving, Some(Outcome::Refused(Refusal::Conflict(_)))), "{serving:?}");
    assert_eq!(cluster.agents[&DRAINED].replicas[&id].kill_after, None);
    let unknown = cluster.request(Request::KillReplica { id: "9-9-9".parse().expect("it is an id") });
    assert!(matches!(unknown, Some(Outcome::Refused(Refusal::NotFound(_)))), "{unknown:?}");
}

#[test]
fn an_orphan_that_is_removed_has_its_own_stop_grace() {
    let (mut cluster, replica) = with_orphan(AppSpec { stop_grace: Millis(77_000), ..app("worker", 1) });
    cluster.request(Request::RemoveOrphan { id: "app/default/worker".to_owned() });
    cluster.run(Millis(1_000));
    assert_eq!(cluster.agents[&DRAINED].replicas[&replica].kill_after, Some(Millis(77_000)));
}

fn set_mark(cluster: &mut TestCluster, is_held: bool) {
    for replica in cluster.agents.entry(DRAINED).or_default().replicas.values_mut() {
        (replica.report.activity, replica.report.busy_mark) = (Activity::Busy { requests: 0 }, is_held);
    }
}

#[test]
fn a_surplus_worker_with_the_mark_outlasts_a_restart_of_its_agent() {
    for never_ready in [false, true] {
        let mut cluster = one_node();
        cluster.agents.entry(DRAINED).or_default().never_ready = never_ready;
        let [spec, ..] = kinds_of_worker();
        let (mut cluster, replica) = add_worker(cluster, spec);
        set_mark(&mut cluster, true);
        cluster.run(Millis(2_000));
        let (tenant, name) = ("default".to_owned(), "worker".to_owned());
        cluster.request(Request::OverrideScale(OverrideRequest {
            tenant,
            name,
            replicas_for: Some((0, TIME_FOR_JOB)),
            expected: None,
        }));
        cluster.run(Millis(5_000));
        cluster.disconnect(DRAINED);
        set_mark(&mut cluster, false);
        cluster.run(Millis(1_000));
        set_mark(&mut cluster, true);
        cluster.run(Millis(10_000));
        assert_eq!(cluster.agents[&DRAINED].replicas[&replica].kill_after, None);
    }
}

#[test]
fn a_release_does_not_shorten_the_stop_grace_of_the_program_that_it_replaces() {
    // The seconds of the first revision, of one that changes nothing else, of the release, and of the stop.
    for [first, changed, released, expected] in [[60, 60, 1, 60], [1, 1, 60, 60], [60, 5, 1, 5], [5, 60, 1, 60]] {
        for requests in [0, 1] {
            let spec = |seconds: u64| AppSpec {
                stop_grace: Millis(seconds * 1_000),
                drain_deadline: Millis(2_000),
                ..app("worker", 1)
            };
            let (mut cluster, replica) = cluster_with(spec(first));
            cluster.set_in_flight(requests, |_| true);
            cluster.request(apply(spec(changed)));
            cluster.request(apply(spec(released).with_image("new")));
            cluster.run(Millis(10_000));
            assert_eq!(cluster.agents[&DRAINED].replicas[&replica].kill_after, Some(Millis(expected * 1_000)));
        }
    }
}

#[test]
fn an_old_replica_keeps_its_stop_grace_when_its_app_is_removed_in_a_release() {
    let (mut cluster, replica) = cluster_with(AppSpec { stop_grace: Millis(60_000), ..app("worker", 1) });
    cluster.request(apply(app("worker", 1).with_image("new")));
    cluster.request(remove("worker"));
    cluster.run(Millis(3_000));
    assert_eq!(cluster.agents[&DRAINED].replicas[&replica].kill_after, Some(Millis(60_000)));
}

#[test]
fn a_raised_stop_grace_names_the_stops_for_which_it_needs_a_restart() {
    for (on_disconnect, is_named) in
        [(DisconnectPolicy::KeepRunning, false), (DisconnectPolicy::StopAfter(Millis(60_000)), true)]
    {
        let spec = app("worker", 1).with_template(|template| template.on_disconnect = on_disconnect);
        let (cluster, _) = cluster_with(spec.clone());
        let request = apply(AppSpec { stop_grace: Millis(60_000), ..spec });
        let admitted =
            cluster.core.preview(&Requester::Operator("admin".to_owned()), "", request).expect("it is valid");
        assert_eq!(admitted.apps[0].notices.iter().any(|notice| notice.contains("bellows restart worker")), is_named);
    }
}

#[test]
fn a_new_leader_does_not_start_workers_again_that_the_last_record_lacks() {
    for (silence, expected) in [(2_000, 8), (5_000, 12)] {
        let [spec, ..] = kinds_of_worker();
        let value = MetricValue(spec.metrics()[0].target.0 * 8);
        let (mut cluster, _) = cluster_with(spec);
        cluster.run(Millis(1_000));
        let (tenant, app, name) = ("default".to_owned(), "worker".to_owned(), "backlog".to_owned());
        cluster.request(Request::SetMetric(MetricUpdate { tenant, app, name, value }));
        cluster.run(Millis(1_000));
        let worker = cluster.app("worker");
        assert!(cluster.core.model().apps[&worker].wanted < 8);
        cluster.agents.entry(NodeId(2)).or_default().silent = true;
        cluster.elect_leader();
        cluster.run(Millis(silence));
        assert_eq!(cluster.running(worker).len(), expected, "a node that stays silent delays starts only briefly");
    }
}
