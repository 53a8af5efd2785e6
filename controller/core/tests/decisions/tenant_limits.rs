//! What agents learn of the quotas, and what users learn of a kill that a quota explains.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::model::access::AccessChange;
use bellows_core::model::quota::QuotaLimits;
use bellows_types::{Bytes, ExitStatus, Millis};

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, scale};

fn running(replicas: u32) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(4_000, 4_096), Default::default());
    cluster.accept(apply(app("web", replicas)));
    cluster.run(Millis(10_000));
    cluster
}

fn set_quota(cluster: &mut TestCluster, mib: u64) {
    let set = QuotaLimits { memory: Some(Bytes(mib << 20)), ..QuotaLimits::default() };
    cluster.accept(AccessChange::SetQuota { tenant: "default".to_owned(), set, remove: QuotaLimits::default() }.into());
}

/// Returns the quota in MiB and whether the tenant is above it, for each table since the last call.
fn received(cluster: &mut TestCluster) -> Vec<(Option<u64>, bool)> {
    cluster.run(Millis(5_000));
    let tables = cluster.tenant_limits.remove(&NodeId(1)).unwrap_or_default();
    let limits = tables.iter().map(|table| table.of("default"));
    limits.map(|limits| (limits.memory.map(|memory| memory.0 >> 20), limits.is_above_memory)).collect()
}

#[test]
fn each_session_gets_the_table_and_each_change_of_it() {
    let mut cluster = running(2);
    assert_eq!(received(&mut cluster), [(None, false)], "the agent may have stored an earlier table");
    set_quota(&mut cluster, 256);
    assert_eq!(received(&mut cluster), [(Some(256), false)]);
    set_quota(&mut cluster, 200);
    assert_eq!(received(&mut cluster), [(Some(200), true)]);
    cluster.accept(scale("web", 1));
    assert_eq!(received(&mut cluster), [(Some(200), false)]);
    cluster.elect_leader();
    assert_eq!(received(&mut cluster), [(Some(200), false)]);
}

#[test]
fn a_kill_names_the_quota_and_does_not_advise_a_higher_limit() {
    const CAUSE: &str = "the quota is the cause; ask an admin";
    let restarts = [(2, Some(ExitStatus::OutOfMemory), 0), (4, Some(ExitStatus::Signal(9)), 0)];
    for (attempt, last_exit, oom_kills) in restarts.into_iter().chain([(1, None, 1)]) {
        let mut cluster = running(1);
        for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
            let report = &mut replica.report;
            (report.attempt, report.last_exit, report.oom_kills) = (attempt, last_exit, oom_kills);
            report.quota_kill = CAUSE.to_owned();
        }
        cluster.run(Millis(3_000));
        let (view, web) = (cluster.core.view(), cluster.app("web"));
        let texts = [
            format!("{:?}", view.app(web).expect("it is declared").release),
            format!("{:?}", view.explain_app(web)),
            format!("{:?}", view.troubles(web)),
            format!("{:?}", cluster.events),
        ];
        for text in texts {
            assert!(text.contains(CAUSE) && !text.contains("memory_limit"), "{text}");
        }
    }
}
