use bellows_proto::types as proto;
use proto::metric::Source;
use proto::source_header::Value;

use super::{
    HeaderContent, MetricPolicy, MetricSource, MetricValue, QueueLibrary, RedisQueue, RedisSource, SourceHeader,
    SourceOptions,
};
use crate::units::Millis;
use crate::wire::{InvalidField, convert_all, convert_required, required};

impl From<&MetricPolicy> for proto::Metric {
    fn from(metric: &MetricPolicy) -> Self {
        let source = match metric.source.clone() {
            MetricSource::Redis(redis, options) => Source::Redis(redis_to_wire(redis, options)),
            MetricSource::Prometheus { url, query, options } => {
                Source::Prometheus(proto::PrometheusSource { url, query, options: Some(options.into()) })
            }
            MetricSource::Http { url, field, options } => {
                Source::Http(proto::HttpSource { url, field, options: Some(options.into()) })
            }
            MetricSource::Pushed { max_age } => Source::Pushed(proto::PushedSource { max_age_ms: max_age.0 }),
        };
        Self {
            name: metric.name.clone(),
            target_milli: metric.target.0,
            fallback: metric.fallback,
            source: Some(source),
        }
    }
}

impl TryFrom<proto::Metric> for MetricPolicy {
    type Error = InvalidField;

    fn try_from(metric: proto::Metric) -> Result<Self, InvalidField> {
        let source = match required("source", metric.source)? {
            Source::Redis(redis) => redis_from_wire(redis)?,
            Source::Prometheus(proto::PrometheusSource { url, query, options }) => {
                MetricSource::Prometheus { url, query, options: convert_required("options", options)? }
            }
            Source::Http(proto::HttpSource { url, field, options }) => {
                MetricSource::Http { url, field, options: convert_required("options", options)? }
            }
            Source::Pushed(pushed) => MetricSource::Pushed { max_age: Millis(pushed.max_age_ms) },
        };
        Ok(Self { name: metric.name, target: MetricValue(metric.target_milli), fallback: metric.fallback, source })
    }
}

fn redis_to_wire(
    RedisSource { address, database, tls, queue }: RedisSource,
    options: SourceOptions,
) -> proto::RedisSource {
    let server = proto::RedisSource { address, database, tls, options: Some(options.into()), ..Default::default() };
    match queue {
        RedisQueue::List { key, in_progress } => proto::RedisSource { list: key, in_progress, ..server },
        RedisQueue::Stream { key, group } => {
            proto::RedisSource { stream: key, group: group.unwrap_or_default(), ..server }
        }
        RedisQueue::Named { library, name, prefix } => proto::RedisSource {
            library: library.name().to_owned(),
            queue: name,
            prefix: prefix.unwrap_or_default(),
            ..server
        },
    }
}

fn redis_from_wire(redis: proto::RedisSource) -> Result<MetricSource, InvalidField> {
    let proto::RedisSource {
        address,
        database,
        tls,
        list,
        stream,
        group,
        in_progress,
        options,
        library,
        queue,
        prefix,
    } = redis;
    let is_list = !list.is_empty() || !in_progress.is_empty();
    let is_stream = !stream.is_empty() || !group.is_empty();
    let is_named = !library.is_empty() || !queue.is_empty() || !prefix.is_empty();
    let queue = match (is_list, is_stream, is_named) {
        (_, false, false) => RedisQueue::List { key: list, in_progress },
        (false, true, false) => RedisQueue::Stream { key: stream, group: non_empty(group) },
        (false, false, true) => {
            let known = QueueLibrary::ALL.into_iter().find(|known| known.name() == library);
            let library =
                known.ok_or_else(|| InvalidField::new("redis.library", "is not celery, rq, bullmq or sidekiq"))?;
            RedisQueue::Named { library, name: queue, prefix: non_empty(prefix) }
        }
        _ => return Err(InvalidField::new("redis", "mixes the fields of a list, a stream and a named queue")),
    };
    Ok(MetricSource::Redis(RedisSource { address, database, tls, queue }, convert_required("options", options)?))
}

impl From<SourceOptions> for proto::SourceOptions {
    fn from(options: SourceOptions) -> Self {
        Self {
            period_ms: options.period.0,
            username: options.username.unwrap_or_default(),
            password_secret: options.password_secret.unwrap_or_default(),
            token_secret: options.token_secret.unwrap_or_default(),
            ca_secret: options.ca_secret.unwrap_or_default(),
            headers: options.headers.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<proto::SourceOptions> for SourceOptions {
    type Error = InvalidField;

    fn try_from(options: proto::SourceOptions) -> Result<Self, InvalidField> {
        Ok(Self {
            period: Millis(options.period_ms),
            username: non_empty(options.username),
            password_secret: non_empty(options.password_secret),
            token_secret: non_empty(options.token_secret),
            ca_secret: non_empty(options.ca_secret),
            headers: convert_all("headers", options.headers)?,
        })
    }
}

impl From<SourceHeader> for proto::SourceHeader {
    fn from(SourceHeader { name, value }: SourceHeader) -> Self {
        let value = match value {
            HeaderContent::Text(text) => Value::Text(text),
            HeaderContent::Secret(secret) => Value::Secret(secret),
        };
        Self { name, value: Some(value) }
    }
}

impl TryFrom<proto::SourceHeader> for SourceHeader {
    type Error = InvalidField;

    fn try_from(header: proto::SourceHeader) -> Result<Self, InvalidField> {
        let value = match required("value", header.value)? {
            Value::Text(text) => HeaderContent::Text(text),
            Value::Secret(secret) => HeaderContent::Secret(secret),
        };
        Ok(Self { name: header.name, value })
    }
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}
