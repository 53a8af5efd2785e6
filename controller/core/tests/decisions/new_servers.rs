//! The record of the last backup, and where the volumes of removed nodes are restored.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::{Input, Request};
use bellows_core::model::command::Outcome;
use bellows_core::task::TaskResult;
use bellows_types::app::{Constraint, ConstraintOperator};
use bellows_types::volume::{HeldVolume, VolumeFileState, VolumeReport};
use bellows_types::{AppSpec, Bytes, Millis};

use crate::restored_volumes::db;
use crate::support::TestCluster;
use crate::support::app::{apply, resources};

const GIB: u64 = 1 << 30;

/// Adds a node with this many GiB for volumes. Its label `name` has its name.
fn join(cluster: &mut TestCluster, name: &str, disk: u64) {
    let node = cluster.join(name, resources(4_000, 8_192), [("name".to_owned(), name.to_owned())].into());
    cluster.run(Millis(100));
    change_disk(cluster, node, |report| report.room = Bytes(disk * GIB));
}

fn change_disk(cluster: &mut TestCluster, node: NodeId, change: impl FnOnce(&mut VolumeReport)) {
    let agent = cluster.agents.get_mut(&node).expect("it joined");
    change(&mut agent.facts.volumes);
    let (session, report) = (agent.session.expect("it is connected"), agent.facts.volumes.clone());
    cluster.step(Input::Volumes { node, session, report });
    cluster.run(Millis(100));
}

/// Carries out an upload as the agent would. Returns the name of the node, or the refusal.
fn upload(cluster: &mut TestCluster, request: Request) -> Result<String, String> {
    let id = match cluster.request(request) {
        Some(Outcome::Operation { id }) => id,
        other => return Err(format!("{other:?}")),
    };
    let transfer = cluster.core.model().operations[&id].transfer().expect("it is a restore");
    let (key, record) = transfer.volumes.clone().pop_first().expect("it has a volume");
    let (label, size) = (record.label(&key), record.size);
    change_disk(cluster, record.node, |report| {
        report.room = report.room - size;
        report.files.push(HeldVolume { label, state: VolumeFileState::Staged, size, usage: None, problem: None });
    });
    end_tasks(cluster);
    change_disk(cluster, record.node, |report| {
        report.files.iter_mut().for_each(|one| one.state = VolumeFileState::Active)
    });
    end_tasks(cluster);
    assert!(cluster.core.model().operations.is_empty());
    Ok(cluster.core.model().node_name(record.node).into_owned())
}

fn end_tasks(cluster: &mut TestCluster) {
    for id in std::mem::take(&mut cluster.tasks).into_keys() {
        cluster.step(Input::TaskEnded { id, result: TaskResult::Done });
    }
    cluster.run(Millis(200));
}

/// Returns a cluster with these volumes, each as name, node and GiB.
fn cluster_with(volumes: &[(&str, &str, u64)]) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for (name, node, size) in volumes {
        if cluster.core.model().node_named(node).is_none() {
            join(&mut cluster, node, 100);
        }
        let (key, size) = (format!("default/{name}"), Bytes(size * GIB));
        upload(
            &mut cluster,
            Request::RestoreVolume { key, node: Some((*node).to_owned()), size, upload: 1, is_backup: true },
        )
        .expect("it fits");
    }
    cluster
}

fn replace_servers(cluster: &mut TestCluster, new: &[(&str, u64)]) {
    for node in cluster.core.model().node_names.keys().cloned().collect::<Vec<_>>() {
        cluster.accept(Request::RemoveNode { node });
    }
    cluster.run(Millis(100));
    cluster.agents = BTreeMap::new();
    new.iter().for_each(|(name, disk)| join(cluster, name, *disk));
}

fn restore(cluster: &mut TestCluster, name: &str) -> Result<String, String> {
    upload(cluster, Request::RestoreStrandedVolume { key: format!("default/{name}"), size: Bytes(1), upload: 1 })
}

/// The volumes fill the new disks completely, so any other distribution would fail.
#[test]
fn volumes_fit_on_servers_of_the_same_sizes() {
    let volumes = [("a", "n1", 3), ("b", "n2", 4), ("c", "n3", 2), ("d", "n1", 7), ("e", "n2", 6), ("f", "n3", 18)];
    let cases = [
        ([("n3", 20), ("n2", 10), ("n1", 10)], ["n1", "n2", "n3", "n1", "n2", "n3"]),
        ([("large", 20), ("x", 10), ("y", 10)], ["x", "y", "large", "x", "y", "large"]),
        ([("n1", 20), ("n2", 10), ("n3", 10)], ["n2", "n3", "n1", "n2", "n3", "n1"]),
        ([("n1", 20), ("n2", 10), ("x", 10)], ["x", "n2", "n1", "x", "n2", "n1"]),
    ];
    for (servers, expected) in cases {
        let mut cluster = cluster_with(&volumes);
        replace_servers(&mut cluster, &servers);
        for ((name, ..), node) in volumes.iter().zip(expected) {
            assert_eq!(restore(&mut cluster, name).as_deref(), Ok(node), "{name} on {servers:?}");
            cluster.elect_leader();
            cluster.run(Millis(3_000));
        }
    }
}

#[test]
fn volumes_that_fit_on_no_node_wait_for_a_larger_one() {
    let mut cluster = cluster_with(&[("a", "n1", 6), ("b", "n1", 6), ("c", "n2", 1)]);
    replace_servers(&mut cluster, &[("small", 10)]);
    let refusal = restore(&mut cluster, "a").expect_err("it does not fit");
    assert!(refusal.contains("the volumes of n1 need 12"), "{refusal}");
    assert_eq!(restore(&mut cluster, "c").as_deref(), Ok("small"));
    join(&mut cluster, "large", 12);
    assert_eq!(restore(&mut cluster, "a").as_deref(), Ok("large"));
}

#[test]
fn an_app_starts_only_when_its_data_is_back_and_then_keeps_it() {
    let mut cluster = cluster_with(&[("data", "n1", 1)]);
    let values = vec!["n1".to_owned(), "y".to_owned()];
    let constraints = vec![Constraint { label: "name".to_owned(), operator: ConstraintOperator::In, values }];
    let spec = AppSpec { constraints, ..db("one") };
    cluster.accept(apply(spec.clone()));
    replace_servers(&mut cluster, &[("x", 10), ("y", 10)]);
    cluster.accept(apply(spec));
    cluster.run(Millis(30_000));
    assert_eq!(cluster.running(cluster.app("db")), []);
    assert!(cluster.tasks.is_empty(), "no node creates an empty volume");

    assert_eq!(restore(&mut cluster, "data").as_deref(), Ok("y"));
    cluster.run(Millis(3_000));
    assert_eq!(cluster.running(cluster.app("db")).len(), 1);
    let refusal = restore(&mut cluster, "data").expect_err("it has data");
    assert!(refusal.contains("it is on y by now"), "{refusal}");
}

#[test]
fn a_new_volume_with_the_name_of_a_saved_one_has_no_backup() {
    let mut cluster = cluster_with(&[("a", "n1", 1), ("b", "n1", 1)]);
    let unsaved = |cluster: &TestCluster| cluster.core.model().volumes_without_backup().cloned().collect::<Vec<_>>();
    assert_eq!(unsaved(&cluster), ["default/a", "default/b"]);
    cluster.accept(Request::RecordBackup { volumes: ["default/a".to_owned(), "default/b".to_owned()].into() });
    assert!(unsaved(&cluster).is_empty());

    replace_servers(&mut cluster, &[("x", 10)]);
    let key = "default/b".to_owned();
    cluster.accept(Request::RemoveVolume { key: key.clone() });
    upload(&mut cluster, Request::RestoreVolume { key, node: None, size: Bytes(GIB), upload: 1, is_backup: true })
        .expect("it fits");
    assert_eq!(unsaved(&cluster), ["default/b"]);
}
