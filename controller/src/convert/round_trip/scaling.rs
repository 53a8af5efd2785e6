//! Metrics, schedules, overrides and node pools.

use bellows_core::model::command::{Change, MetricUpdate, OverrideRequest};
use bellows_core::model::pools::{PoolChange, PoolRecords, PoolServer, PoolStep, ServerPhase};
use bellows_types::Timestamp;
use bellows_types::app::metrics::{HeaderContent, QueueLibrary, RedisQueue, RedisSource, SourceHeader, SourceOptions};
use bellows_types::app::{MetricPolicy, MetricSource, MetricValue, ScheduleWindow};
use bellows_types::{Generation, Millis};
use proptest::collection::btree_map;
use proptest::collection::vec;
use proptest::option::of;
use proptest::prelude::*;

const NAME: &str = "[a-z]{1,6}";

fn options() -> impl Strategy<Value = SourceOptions> {
    let value = prop_oneof![NAME.prop_map(HeaderContent::Text), NAME.prop_map(HeaderContent::Secret)];
    let headers = vec((NAME, value).prop_map(|(name, value)| SourceHeader { name, value }), 0..3);
    (any::<u64>(), of(NAME), of(NAME), of(NAME), of(NAME), headers).prop_map(
        |(period, username, password_secret, token_secret, ca_secret, headers)| SourceOptions {
            period: Millis(period),
            username,
            password_secret,
            token_secret,
            ca_secret,
            headers,
        },
    )
}

pub(super) fn metric() -> impl Strategy<Value = MetricPolicy> {
    let queue = prop_oneof![
        (NAME, vec(NAME, 0..3)).prop_map(|(key, in_progress)| RedisQueue::List { key, in_progress }),
        (NAME, of(NAME)).prop_map(|(key, group)| RedisQueue::Stream { key, group }),
        (proptest::sample::select(QueueLibrary::ALL.to_vec()), NAME, of(NAME))
            .prop_map(|(library, name, prefix)| RedisQueue::Named { library, name, prefix }),
    ];
    let redis = (NAME, any::<(u32, bool)>(), queue).prop_map(|(address, (database, tls), queue)| RedisSource {
        address,
        database,
        tls,
        queue,
    });
    let source = prop_oneof![
        (redis, options()).prop_map(|(redis, options)| MetricSource::Redis(redis, options)),
        (NAME, NAME, options()).prop_map(|(url, query, options)| MetricSource::Prometheus { url, query, options }),
        (NAME, NAME, options()).prop_map(|(url, field, options)| MetricSource::Http { url, field, options }),
        any::<u64>().prop_map(|age| MetricSource::Pushed { max_age: Millis(age) }),
    ];
    (NAME, any::<(u64, Option<u32>)>(), source)
        .prop_map(|(name, (target, fallback), source)| MetricPolicy {
            name,
            target: MetricValue(target),
            fallback,
            source,
        })
        .boxed()
}

pub(super) fn window() -> impl Strategy<Value = ScheduleWindow> {
    (NAME, NAME, NAME, any::<(Option<u32>, Option<u32>)>())
        .prop_map(|(start, end, time_zone, (min, max))| ScheduleWindow { start, end, time_zone, min, max })
}

pub(super) fn change() -> impl Strategy<Value = Change> {
    let replicas_for = of((any::<u32>(), (1..u64::MAX).prop_map(Millis)));
    prop_oneof![
        any::<bool>().prop_map(Change::SetRebalancing),
        (NAME, pool_step(), NAME).prop_map(|(key, step, why)| Change::Pool(PoolChange { key, step, why })),
        (NAME, NAME, replicas_for, of(any::<u64>().prop_map(Generation))).prop_map(
            |(tenant, name, replicas_for, expected)| Change::OverrideScale(OverrideRequest {
                tenant,
                name,
                replicas_for,
                expected
            })
        ),
        (NAME, NAME, NAME, any::<u64>()).prop_map(|(tenant, app, name, value)| Change::SetMetric(MetricUpdate {
            tenant,
            app,
            name,
            value: MetricValue(value)
        })),
    ]
}

fn phase() -> impl Strategy<Value = ServerPhase> {
    proptest::sample::select(vec![
        ServerPhase::Creating,
        ServerPhase::Active,
        ServerPhase::Draining,
        ServerPhase::Deleting,
    ])
}

fn pool_step() -> impl Strategy<Value = PoolStep> {
    prop_oneof![
        NAME.prop_map(|pool| PoolStep::Order { pool }),
        any::<u64>().prop_map(|at| PoolStep::Drain { deadline: Timestamp(at) }),
        Just(PoolStep::Keep),
        phase().prop_map(|from| PoolStep::Delete { from }),
        Just(PoolStep::Forget),
        btree_map(NAME, NAME, 0..3).prop_map(|adopted| PoolStep::Resume { adopted }),
    ]
}

pub(super) fn pool_records() -> impl Strategy<Value = PoolRecords> {
    let server = (NAME, phase(), any::<(u64, u64)>()).prop_map(|(pool, phase, (ordered, since))| PoolServer {
        pool,
        phase,
        ordered: Timestamp(ordered),
        since: Timestamp(since),
    });
    (btree_map(NAME, server, 1..3), any::<u64>())
        .prop_map(|(servers, resumed_for)| PoolRecords { servers, resumed_for })
}
