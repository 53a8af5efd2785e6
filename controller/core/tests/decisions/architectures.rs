//! A cluster with amd64 and arm64 nodes runs each app where its image has a manifest.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::NodeFacts;
use bellows_core::model::command::Outcome;
use bellows_types::Architecture::{self, Amd64, Arm64};
use bellows_types::pool::{HourlyPrice, PoolHeadroom, PoolSpec};
use bellows_types::{AppSpec, ImageManifests, Millis};

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources};
use crate::support::pools::{PoolCluster, pool};

fn web(replicas: u32, architectures: &[Architecture]) -> AppSpec {
    let manifests = architectures.iter().map(|one| (*one, format!("sha256:{one}"))).collect();
    let (image_digest, image_manifests) = ImageManifests::split(manifests);
    app("web", replicas).with_image("web:1").with_template(|template| {
        template.main.image_digest = image_digest;
        template.main.image_manifests = image_manifests;
    })
}

/// The node has room for four replicas.
fn join(cluster: &mut TestCluster, architecture: Architecture) -> NodeId {
    let facts = NodeFacts { capacity: resources(2_000, 2_048), architecture, ..NodeFacts::default() };
    cluster.join_as(architecture.name(), facts)
}

fn explained(cluster: &TestCluster) -> String {
    format!("{:?}", cluster.core.view().explain_app(cluster.app("web")))
}

/// The Arm servers cost less.
fn two_pools(headroom: PoolHeadroom) -> Vec<PoolSpec> {
    let priced = |name: &str, price| PoolSpec { name: name.to_owned(), price: Some(HourlyPrice(price)), ..pool() };
    vec![PoolSpec { headroom, ..priced("intel", 30) }, PoolSpec { architecture: Arm64, ..priced("arm", 20) }]
}

#[test]
fn replicas_run_only_on_nodes_for_which_the_image_has_a_manifest() {
    let cases: [(&[Architecture], [usize; 2]); 3] = [(&[Amd64, Arm64], [4, 4]), (&[Amd64], [4, 0]), (&[Arm64], [0, 4])];
    for (architectures, expected) in cases {
        let mut cluster = TestCluster::new(Config::default());
        let nodes = Architecture::ALL.map(|architecture| join(&mut cluster, architecture));
        cluster.accept(apply(web(8, architectures)));
        cluster.run(Millis(10_000));
        assert_eq!(nodes.map(|node| cluster.agents[&node].replicas.len()), expected, "{architectures:?}");

        for architecture in Architecture::ALL {
            let is_named = explained(&cluster).contains(&format!("{architecture}, which image web:1 lacks"));
            assert_eq!(is_named, !architectures.contains(&architecture), "{}", explained(&cluster));
        }
    }
}

#[test]
fn a_new_app_waits_for_a_node_of_its_architecture() {
    let mut cluster = TestCluster::new(Config::default());
    join(&mut cluster, Amd64);
    cluster.accept(apply(web(2, &[Arm64])));
    cluster.run(Millis(10_000));
    assert!(explained(&cluster).contains("image web:1 lacks amd64"), "{}", explained(&cluster));

    join(&mut cluster, Arm64);
    cluster.run(Millis(10_000));
    assert_eq!(cluster.running(cluster.app("web")).len(), 2);
}

#[test]
fn a_running_app_refuses_an_image_that_no_node_can_run() {
    let mut cluster = TestCluster::new(Config::default());
    join(&mut cluster, Amd64);
    cluster.accept(apply(web(2, &[Amd64])));
    cluster.run(Millis(10_000));
    let outcome = cluster.request(apply(web(2, &[Arm64])));
    let text = format!("{outcome:?}");
    assert!(!matches!(outcome, Some(Outcome::Apps { .. })) && text.contains("build it for linux/amd64"), "{text}");
}

#[test]
fn growth_takes_the_cheapest_pool_that_can_run_the_image() {
    for (architectures, expected) in [(&[Amd64, Arm64][..], "arm"), (&[Amd64], "intel")] {
        let mut own = PoolCluster::with_pools(two_pools(PoolHeadroom::None), web(4, architectures));
        own.run_with_boots(120);
        assert_eq!((own.fleet(), own.created.len(), own.running()), (vec![expected], 1, 4));
    }
}

#[test]
fn a_cheaper_server_of_another_architecture_is_no_headroom() {
    let mut own = PoolCluster::with_pools(two_pools(PoolHeadroom::Servers(1)), web(2, &[Amd64]));
    own.run_with_boots(120);
    assert_eq!((own.fleet(), own.created.len()), (vec!["intel"], 1));
}

#[test]
fn a_pool_that_delivers_another_architecture_orders_no_further_server() {
    let mut own = PoolCluster::new(pool(), web(4, &[Amd64]));
    own.run(5);
    let facts = NodeFacts { capacity: pool().size, labels: pool().labels, architecture: Arm64, ..NodeFacts::default() };
    own.cluster.join_as(&own.created[0], facts);
    own.run(120);
    assert_eq!(own.created.len(), 1);
    assert!(own.explained().contains("is arm64, but the pool's `architecture` is amd64"), "{}", own.explained());
}
