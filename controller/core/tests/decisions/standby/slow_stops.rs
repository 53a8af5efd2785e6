//! A start waits for a standby replica that is slow to stop.

use super::*;

#[test]
fn no_further_standby_replica_ends_meanwhile() {
    let (mut cluster, web) = cluster_with(4, |bounds| (bounds.min, bounds.standby.replicas) = (1, 3));
    assert_eq!(counts(&cluster, web), (1, 3));
    cluster.agents.entry(NODE).or_default().stop_takes = Millis(25_000);
    let mut large = app("large", 1);
    large.template.main.resources.memory =
        cluster.core.view().cluster().expect("it leads").free_on(NODE).memory + Bytes(1 << 20);
    cluster.request(apply(large));
    cluster.run(Millis(40_000));
    assert_eq!((counts(&cluster, web), cluster.running(cluster.app("large")).len()), ((1, 2), 1));
    let ended = cluster.events.iter().filter(|event| event.reason.code == "room").filter_map(|event| event.replica);
    assert_eq!(ended.collect::<std::collections::BTreeSet<_>>().len(), 1);
}
