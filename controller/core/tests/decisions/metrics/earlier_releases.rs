//! Sources with fields that earlier controllers and agents do not know.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_types::app::MetricSource;
use bellows_types::app::metrics::{HeaderContent, QueueLibrary, RedisQueue, RedisSource, SourceHeader, SourceOptions};
use bellows_types::capability::{METRIC_HEADERS, NAMED_QUEUES};
use bellows_types::{Millis, feature_level};

use super::{cluster_with, polled, reader, worker};
use crate::support::TestCluster;
use crate::support::app::{apply, sized};

/// Returns each source of feature level 11, with the capability that its reader needs.
fn newer_sources() -> [(MetricSource, &'static str); 2] {
    let options = SourceOptions { period: Millis(1_000), ..SourceOptions::default() };
    let queue = RedisQueue::Named { library: QueueLibrary::Rq, name: "mail".to_owned(), prefix: None };
    let redis = RedisSource { address: "queue".to_owned(), database: 0, tls: false, queue };
    let named = MetricSource::Redis(redis, options.clone());
    let headers = vec![SourceHeader { name: "X-Team".to_owned(), value: HeaderContent::Text("shop".to_owned()) }];
    let options = SourceOptions { headers, ..options };
    let http = MetricSource::Http { url: "http://queue".to_owned(), field: String::new(), options };
    [(named, NAMED_QUEUES), (http, METRIC_HEADERS)]
}

#[test]
fn named_queues_and_headers_need_their_feature_level() {
    for (source, _) in newer_sources() {
        let mut cluster = TestCluster::new(Config { feature_level: feature_level::ROLLOUTS - 1, ..Config::default() });
        let outcome = cluster.request(apply(worker(source, None)));
        assert!(format!("{outcome:?}").contains("needs feature level 11"), "{outcome:?}");
    }
}

#[test]
fn an_earlier_agent_reads_no_source_with_fields_that_it_would_drop() {
    for (source, capability) in newer_sources() {
        let (mut cluster, app) = cluster_with(worker(polled(None), None));
        let downgrade = |cluster: &mut TestCluster, node| {
            cluster.disconnect(node);
            std::sync::Arc::make_mut(&mut cluster.agents.get_mut(&node).expect("it has joined").facts.capabilities)
                .remove(capability);
            cluster.connect(node);
            cluster.run(Millis(200));
        };
        [NodeId(1), NodeId(2)].into_iter().for_each(|node| downgrade(&mut cluster, node));
        assert!(cluster.metric_readers.contains_key(&app));

        cluster.request(apply(worker(source, None)));
        cluster.run(Millis(200));
        assert!(!cluster.metric_readers.contains_key(&app), "{capability}");

        let upgraded = cluster.join("n3", sized(8_000), Default::default());
        cluster.run(Millis(200));
        assert_eq!(reader(&cluster, app), upgraded);
    }
}
