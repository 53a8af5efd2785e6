//! Placement prefers nodes that have the image, and apps that scale to zero keep theirs on some nodes.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::input::{ImageReport, Input, Request};
use bellows_core::model::command::NodeState;
use bellows_types::app::{Scale, ScalingPolicy};
use bellows_types::{AppSpec, Millis, NodeId};

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources, route};

const NODES: u32 = 5;

/// Returns a cluster of equal nodes, one of which has the image.
fn cluster(holder: NodeId) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for number in 1..=NODES {
        let node = cluster.join(&format!("n{number}"), resources(64_000, 64_000), BTreeMap::new());
        cluster.run(Millis(100));
        let ready = (node == holder).then(|| app("web", 1).template.main.image_digest).into_iter().collect();
        let session = cluster.agents[&node].session.expect("connected");
        cluster.step(Input::Images { node, session, report: ImageReport { ready, ..ImageReport::default() } });
    }
    cluster
}

fn request(cluster: &mut TestCluster, request: Request) {
    cluster.request(request);
    cluster.run(Millis(5_000));
}

fn cordon(cluster: &mut TestCluster, node: NodeId) {
    request(cluster, Request::SetNodeState { node: format!("n{}", node.0), state: NodeState::Cordoned });
}

#[test]
fn the_image_decides_only_between_equal_nodes() {
    for holder in (1..=NODES).map(NodeId) {
        let mut cluster = cluster(holder);
        request(&mut cluster, apply(app("web", 1)));
        assert_eq!(cluster.agents[&holder].replicas.len(), 1);
        request(&mut cluster, apply(app("web", NODES)));
        assert!(cluster.agents.values().all(|agent| agent.replicas.len() == 1));
        cordon(&mut cluster, holder);
        request(&mut cluster, apply(app("other", 1)));
        assert_eq!(cluster.agents[&holder].replicas.len(), 1);
    }
}

#[test]
fn two_nodes_in_service_keep_the_image_of_a_sleeping_app() {
    let holder = NodeId(3);
    let mut cluster = cluster(holder);
    let scale = Scale::Auto(elastic(0, 5, Millis(1_000), vec![ScalingPolicy::Concurrency { target: 1 }]));
    let mut spec = AppSpec { scale, ..app("web", 0) };
    spec.traffic.routes.push(route("web.test"));
    request(&mut cluster, apply(spec.clone()));
    let keepers = |cluster: &TestCluster| {
        let nodes: Vec<NodeId> =
            cluster.kept_images.iter().filter(|(_, images)| !images.is_empty()).map(|(node, _)| *node).collect();
        // Only these may receive the registry's password.
        assert!((1..=NODES).map(NodeId).all(|node| {
            cluster.core.view().image_users_on(node, &spec.template.main.image_digest).is_empty()
                != nodes.contains(&node)
        }));
        (nodes.len(), nodes.contains(&holder))
    };
    assert_eq!(keepers(&cluster), (2, true));
    cordon(&mut cluster, holder);
    assert_eq!(keepers(&cluster), (2, false));
}
