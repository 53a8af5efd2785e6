use bellows_proto::types as proto;
use proto::metric::Source;

use super::{MetricPolicy, MetricSource, MetricValue, RedisQueue, RedisSource, SourceOptions};
use crate::units::Millis;
use crate::wire::{InvalidField, required};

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
                MetricSource::Prometheus { url, query, options: required("options", options)?.into() }
            }
            Source::Http(proto::HttpSource { url, field, options }) => {
                MetricSource::Http { url, field, options: required("options", options)?.into() }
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
    }
}

fn redis_from_wire(redis: proto::RedisSource) -> Result<MetricSource, InvalidField> {
    let proto::RedisSource { address, database, tls, list, stream, group, in_progress, options } = redis;
    let queue = match stream.is_empty() {
        true if group.is_empty() => RedisQueue::List { key: list, in_progress },
        false if list.is_empty() && in_progress.is_empty() => {
            RedisQueue::Stream { key: stream, group: non_empty(group) }
        }
        _ => return Err(InvalidField::new("redis", "mixes the fields of a list with those of a stream")),
    };
    Ok(MetricSource::Redis(RedisSource { address, database, tls, queue }, required("options", options)?.into()))
}

impl From<SourceOptions> for proto::SourceOptions {
    fn from(options: SourceOptions) -> Self {
        Self {
            period_ms: options.period.0,
            username: options.username.unwrap_or_default(),
            password_secret: options.password_secret.unwrap_or_default(),
            token_secret: options.token_secret.unwrap_or_default(),
            ca_secret: options.ca_secret.unwrap_or_default(),
        }
    }
}

impl From<proto::SourceOptions> for SourceOptions {
    fn from(options: proto::SourceOptions) -> Self {
        Self {
            period: Millis(options.period_ms),
            username: non_empty(options.username),
            password_secret: non_empty(options.password_secret),
            token_secret: non_empty(options.token_secret),
            ca_secret: non_empty(options.ca_secret),
        }
    }
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}
