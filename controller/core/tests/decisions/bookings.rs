//! Capacity that is being freed: how much an app books, and who gets it in the end.

use std::collections::BTreeSet;

use bellows_types::app::WhenFull;
use bellows_types::{AppSpec, Millis};

use crate::room::{NODE, cluster_with_room_for, counts, declare};
use crate::support::TestCluster;
use crate::support::app::{app, apply, sized, spread};

/// Declares an app whose replicas ignore their stop signal for a minute.
fn declare_slow(cluster: &mut TestCluster, name: &str, priority: i32, replicas: u32) {
    cluster.request(apply(AppSpec { priority, stop_grace: Millis(60_000), ..app(name, replicas) }));
    cluster.run(Millis(3_000));
}

fn stops_take(cluster: &mut TestCluster, time: Millis) {
    cluster.agents.values_mut().for_each(|agent| agent.stop_takes = time);
}

#[test]
fn a_late_booking_starts_when_its_first_source_ends_before_the_second() {
    let mut cluster = cluster_with_room_for(4);
    for (name, priority) in [("one", -4), ("two", -3), ("three", -2), ("four", -1)] {
        declare_slow(&mut cluster, name, priority, 1);
    }
    let web = declare(&mut cluster, "web", |bounds| bounds.max = 1);
    stops_take(&mut cluster, Millis(20_000));
    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(2_000));
    stops_take(&mut cluster, Millis(50_000));
    cluster.run(Millis(20_000));
    assert_eq!(counts(&cluster, [web, cluster.app("four")]), [1, 1]);
}

#[test]
fn no_replica_is_evicted_for_a_place_that_the_app_may_not_use() {
    let limited = AppSpec { max_per_node: Some(1), ..app("web", 2) };
    let even = AppSpec { spread: spread("node", 1, WhenFull::Refuse), ..app("web", 2) };
    for spec in [limited, even] {
        let mut cluster = cluster_with_room_for(3);
        declare_slow(&mut cluster, "batch", -1, 3);
        cluster.join("n2", sized(500), Default::default());
        declare_slow(&mut cluster, "other", 0, 1);
        stops_take(&mut cluster, Millis(2_000));
        cluster.request(apply(spec));
        cluster.run(Millis(20_000));
        let evictions = cluster.events.iter().filter(|event| event.reason.code == "room");
        let victims: BTreeSet<_> = evictions.filter_map(|event| event.replica).collect();
        assert_eq!((cluster.running(cluster.app("web")).len(), victims.len()), (1, 1));
    }
}

#[test]
fn a_new_leader_keeps_each_booking_of_an_app() {
    let mut cluster = cluster_with_room_for(2);
    declare_slow(&mut cluster, "batch", -1, 2);
    stops_take(&mut cluster, Millis(4_000));
    cluster.request(apply(app("early", 0)));
    cluster.request(apply(app("web", 2)));
    cluster.run(Millis(1_000));
    cluster.request(apply(app("early", 2)));
    cluster.elect_leader();
    cluster.run(Millis(20_000));
    assert_eq!(counts(&cluster, ["web", "early"].map(|name| cluster.app(name))), [2, 0]);
}
