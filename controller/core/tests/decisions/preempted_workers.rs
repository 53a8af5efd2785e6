//! Room that workers free after their jobs stays with the replica that it is freed for.

use bellows_core::Config;
use bellows_core::effect::EventKind;
use bellows_core::ids::NodeId;
use bellows_core::view::settled::Settled;
use bellows_types::app::{Constraint, ConstraintOperator, MetricSource};
use bellows_types::{AppSpec, Millis};

use crate::large_claims::set_backlog;
use crate::metrics::worker;
use crate::support::TestCluster;
use crate::support::app::{app, apply, remove, resources};

fn run_busy_workers(cluster: &mut TestCluster) {
    cluster.request(apply(worker(MetricSource::Pushed { max_age: Millis(600_000) }, None)));
    set_backlog(cluster, "worker", 90);
}

/// Returns two nodes that four busy workers fill. As many as `web` needs are finishing their jobs, on the returned node.
fn preempt_for_web(cpu: u64) -> (TestCluster, NodeId) {
    let mut cluster = TestCluster::new(Config::default());
    for name in ["n1", "n2"] {
        let node = cluster.join(name, resources(1_000, 8_192), Default::default());
        cluster.agents.entry(node).or_default().stop_takes = Millis(30_000);
    }
    run_busy_workers(&mut cluster);
    cluster.request(apply(AppSpec { priority: 5, ..app("web", 1) }.with_resources(resources(cpu, 64))));
    cluster.run(Millis(500));
    let stopping = cluster.agents.iter().find(|(_, agent)| agent.replicas.values().any(|one| one.kill_after.is_some()));
    let node = *stopping.expect("a worker is preempted").0;
    (cluster, node)
}

#[test]
fn a_new_leader_or_session_preempts_no_further_workers() {
    // A first replica would try further workers after 5 s.
    let disturbances: [fn(&mut TestCluster, NodeId); 2] =
        [|cluster, _| cluster.elect_leader(), TestCluster::disconnect];
    for (victims, cpu) in [(1, 500), (2, 1_000)] {
        for (disturb, earlier) in disturbances.into_iter().flat_map(|one| [(one, 27_000), (one, 30_000)]) {
            let (mut cluster, node) = preempt_for_web(cpu);
            // Their jobs end one after the other.
            let mut ends =
                cluster.agents.entry(node).or_default().replicas.values_mut().filter_map(|one| one.ends_at.as_mut());
            ends.next().expect("one is stopping").0.0 -= earlier;
            ends.for_each(|end| end.0.0 -= 26_000);
            cluster.run(Millis(500));
            disturb(&mut cluster, node);
            cluster.run(Millis(32_000));
            assert_eq!(cluster.running(cluster.app("web")).len(), 1);
            let preempted = cluster.events.iter().filter(|event| event.kind == EventKind::Stopping);
            assert_eq!(preempted.count(), victims);
        }
    }
}

#[test]
fn another_app_does_not_wait_for_a_job_whose_room_is_no_longer_claimed() {
    let (mut cluster, _) = preempt_for_web(500);
    cluster.request(remove("web"));
    cluster.run(Millis(6_000));
    cluster.agents.values_mut().for_each(|agent| agent.stop_takes = Millis(0));
    cluster.request(apply(AppSpec { priority: 5, ..app("other", 1) }));
    cluster.run(Millis(6_000));
    assert_eq!(cluster.running(cluster.app("other")).len(), 1);
}

#[test]
fn other_apps_get_the_room_that_a_waiting_replica_does_not_need() {
    for (cpu, running) in [(200, 1), (300, 0)] {
        let mut cluster = TestCluster::new(Config::default());
        let node = cluster.join("n1", resources(1_000, 8_192), Default::default());
        cluster.agents.entry(node).or_default().stop_takes = Millis(30_000);
        cluster.request(apply(app("worker", 1).with_ports(Vec::new())));
        cluster.run(Millis(3_000));
        for (name, priority, cpu) in [("web", 5, 800), ("other", 0, cpu)] {
            cluster.request(apply(AppSpec { priority, ..app(name, 1) }.with_resources(resources(cpu, 64))));
            cluster.run(Millis(3_000));
        }
        assert_eq!(cluster.running(cluster.app("other")).len(), running);
        cluster.run(Millis(30_000));
        assert_eq!(cluster.running(cluster.app("web")).len(), 1);
    }
}

#[test]
fn growth_is_preempted_before_an_idle_base_replica_of_the_same_priority() {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(2_000, 8_192), Default::default());
    cluster.request(apply(app("idle", 2)));
    run_busy_workers(&mut cluster);
    cluster.request(apply(AppSpec { priority: 5, ..app("web", 1) }));
    cluster.run(Millis(3_000));
    assert_eq!(["web", "idle", "worker"].map(|name| cluster.running(cluster.app(name)).len()), [1, 2, 1]);
}

#[test]
fn explain_names_a_removed_worker_that_keeps_its_room() {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", resources(500, 8_192), Default::default());
    cluster.agents.entry(node).or_default().stop_takes = Millis(300_000);
    run_busy_workers(&mut cluster);
    let advice = format!("bellows kill {}", cluster.running(cluster.app("worker"))[0]);
    cluster.request(remove("worker"));
    cluster.request(apply(app("web", 1)));
    cluster.run(Millis(10_000));
    let answers = cluster.core.view().explain_app(cluster.app("web"));
    assert!(answers.iter().flat_map(|one| &one.facts).any(|fact| fact.contains(&advice)), "{answers:?}");
}

#[test]
fn explain_names_no_replica_of_another_tenant_or_on_an_unsuitable_node() {
    let gpu = Constraint { label: "gpu".to_owned(), operator: ConstraintOperator::Exists, values: Vec::new() };
    let elsewhere = AppSpec { constraints: vec![gpu], ..app("web", 1) };
    let too_large = app("web", 1).with_resources(resources(1_000, 128));
    for (tenant, web, is_named) in [
        ("default", app("web", 1), true),
        ("other", app("web", 1), false),
        ("default", elsewhere, false),
        ("default", too_large, false),
    ] {
        let mut cluster = TestCluster::new(Config::default());
        let node = cluster.join("n1", resources(500, 8_192), Default::default());
        cluster.agents.entry(node).or_default().stop_takes = Millis(300_000);
        for replicas in [1, 0] {
            cluster.request(apply(AppSpec { tenant: tenant.to_owned(), ..app("slow", replicas) }));
            cluster.run(Millis(3_000));
        }
        cluster.request(apply(web));
        cluster.run(Millis(1_000));
        let answers = cluster.core.view().explain_app(cluster.app("web"));
        let mut facts = answers.iter().flat_map(|one| &one.facts);
        assert_eq!(facts.any(|fact| fact.contains("bellows kill")), is_named, "{answers:?}");
    }
}

#[test]
fn the_release_of_a_single_replica_preempts_a_worker_above_its_minimum() {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(2_000, 8_192), Default::default());
    cluster.request(apply(app("web", 1)));
    run_busy_workers(&mut cluster);
    cluster.request(apply(app("web", 1).with_image("new")));
    cluster.run(Millis(30_000));
    assert_eq!(cluster.core.view().settled(cluster.app("web"), cluster.generation("web")), Settled::Yes);
    assert_eq!(cluster.running(cluster.app("worker")).len(), 3);
}

#[test]
fn an_only_replica_is_preempted_after_the_last_of_a_larger_app() {
    let mut cluster = TestCluster::new(Config::default());
    let first = cluster.join("n1", resources(1_000, 8_192), Default::default());
    cluster.request(apply(app("many", 1)));
    cluster.request(apply(app("only", 1)));
    cluster.run(Millis(3_000));
    cluster.join("n2", resources(1_000, 128 * 2), Default::default());
    cluster.request(apply(app("many", 3)));
    cluster.run(Millis(3_000));
    // Only the first node has this much memory.
    cluster.request(apply(AppSpec { priority: 5, ..app("web", 1) }.with_resources(resources(500, 1_024))));
    cluster.run(Millis(5_000));
    assert!(cluster.agents[&first].replicas.contains_key(&cluster.running(cluster.app("web"))[0]));
    assert_eq!((cluster.running(cluster.app("only")).len(), cluster.running(cluster.app("many")).len()), (1, 2));
}

#[test]
fn a_later_claim_takes_the_cheapest_worker_beside_a_preemption() {
    for second_priority in [4, 5, 6] {
        let mut cluster = TestCluster::new(Config::default());
        for (name, priority) in [("low", 0), ("middle", 1)] {
            let node = cluster.join(name, resources(1_500, 8_192), Default::default());
            cluster.agents.entry(node).or_default().stop_takes = Millis(4_000);
            cluster.request(apply(AppSpec { priority, ..app(name, 3) }.with_ports(Vec::new())));
            cluster.run(Millis(3_000));
        }
        let middle = cluster.running(cluster.app("middle"));
        for (name, priority) in [("first", 5), ("second", second_priority)] {
            cluster.request(apply(AppSpec { priority, ..app(name, 1) }));
            cluster.run(Millis(2_000));
        }
        cluster.run(Millis(30_000));
        assert_eq!(["low", "first", "second"].map(|name| cluster.running(cluster.app(name)).len()), [1, 1, 1]);
        assert_eq!(cluster.running(cluster.app("middle")), middle, "with priority {second_priority}");
    }
}

#[test]
fn a_preempted_app_preempts_a_lower_one_while_its_own_worker_is_stopping() {
    let mut cluster = TestCluster::new(Config::default());
    for (name, priority, replicas) in [("low", 0, 2), ("middle", 5, 1)] {
        let node = cluster.join(name, resources(500 * u64::from(replicas), 8_192), Default::default());
        cluster.agents.entry(node).or_default().stop_takes = Millis(15_000);
        cluster.request(apply(AppSpec { priority, ..app(name, replicas) }.with_ports(Vec::new())));
        cluster.run(Millis(3_000));
    }
    cluster.set_disk_full(NodeId(1), true);
    cluster.request(apply(AppSpec { priority: 10, ..app("high", 1) }));
    cluster.run(Millis(8_000));
    let advice = |name| format!("{:?}", cluster.core.view().troubles(cluster.app(name)));
    assert!(advice("high").contains("are finishing their work"), "{}", advice("high"));
    assert!(advice("middle").contains("Free disk space"), "{}", advice("middle"));
    cluster.set_disk_full(NodeId(1), false);
    cluster.run(Millis(40_000));
    assert_eq!(["low", "middle", "high"].map(|name| cluster.running(cluster.app(name)).len()), [1, 1, 1]);
}
