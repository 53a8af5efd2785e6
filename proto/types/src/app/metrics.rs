//! Numbers from outside the replicas on which an app scales, such as the length of a queue.

use std::fmt;

use serde::{Deserialize, Serialize};
use url::Url;

use super::bounds::{self, is_host, is_name};
use super::validate::{NAME_RULE, Validator, number};
use super::{AppSpec, Scale};
use crate::units::Millis;

mod headers;
#[cfg(feature = "wire")]
mod wire;

pub use headers::{HeaderContent, SourceHeader, header_problem};

pub const MAX_METRICS: usize = 16;
/// Limit of a key, a URL, a query and a user name.
pub const MAX_SOURCE_TEXT_BYTES: usize = 4_096;
pub const MAX_IN_PROGRESS_KEYS: usize = 16;
/// An agent gives up a reading after this time.
pub const READ_TIMEOUT: Millis = Millis(5_000);
/// An agent reports a value that has not changed after this time, at its next reading.
pub const REPEAT_READING_AFTER: Millis = Millis(2_000);

/// A metric's value in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MetricValue(pub u64);

impl MetricValue {
    pub fn whole(count: u64) -> Self {
        Self(count.saturating_mul(1_000))
    }
}

impl fmt::Display for MetricValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0 / 1_000, self.0 % 1_000) {
            (whole, 0) => write!(f, "{whole}"),
            (whole, rest) => write!(f, "{whole}.{}", format!("{rest:03}").trim_end_matches('0')),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricPolicy {
    pub name: String,
    /// For each replica.
    pub target: MetricValue,
    /// The least number of replicas while there is no value.
    pub fallback: Option<u32>,
    pub source: MetricSource,
}

/// See the messages of the same names in `types.proto`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetricSource {
    Redis(RedisSource, SourceOptions),
    Prometheus { url: String, query: String, options: SourceOptions },
    Http { url: String, field: String, options: SourceOptions },
    Pushed { max_age: Millis },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedisSource {
    /// See [`split_address`].
    pub address: String,
    pub database: u32,
    pub tls: bool,
    pub queue: RedisQueue,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RedisQueue {
    List { key: String, in_progress: Vec<String> },
    Stream { key: String, group: Option<String> },
    Named { library: QueueLibrary, name: String, prefix: Option<String> },
}

/// A library that keeps queues of jobs in Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueLibrary {
    Celery,
    Rq,
    BullMq,
    Sidekiq,
}

impl QueueLibrary {
    pub const ALL: [Self; 4] = [Self::Celery, Self::Rq, Self::BullMq, Self::Sidekiq];

    /// Returns its name in app files and on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::Celery => "celery",
            Self::Rq => "rq",
            Self::BullMq => "bullmq",
            Self::Sidekiq => "sidekiq",
        }
    }

    /// Returns what is wrong with the name of a queue, and what to do. A key in its place would read as an empty queue.
    pub fn queue_problem(self, queue: &str) -> Option<(&'static str, &'static str)> {
        let is_key = match self {
            Self::BullMq => queue.contains(':'),
            Self::Rq => queue.starts_with("rq:queue:"),
            Self::Celery | Self::Sidekiq => false,
        };
        is_key
            .then_some(("has a Redis key as `queue`", "use the name that your code gives the queue, for example mail"))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceOptions {
    pub period: Millis,
    pub username: Option<String>,
    pub password_secret: Option<String>,
    pub token_secret: Option<String>,
    pub ca_secret: Option<String>,
    /// Only for sources over HTTP.
    #[serde(default)]
    pub headers: Vec<SourceHeader>,
}

impl MetricSource {
    /// Returns `None` for a source that no agent reads.
    pub fn options(&self) -> Option<&SourceOptions> {
        match self {
            Self::Redis(_, options) | Self::Prometheus { options, .. } | Self::Http { options, .. } => Some(options),
            Self::Pushed { .. } => None,
        }
    }
}

impl MetricPolicy {
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let options = self.source.options().into_iter();
        let named = options.flat_map(|one| [&one.password_secret, &one.token_secret, &one.ca_secret]);
        named.filter_map(Option::as_deref).chain(self.headers().iter().filter_map(SourceHeader::secret))
    }

    fn headers(&self) -> &[SourceHeader] {
        self.source.options().map_or(&[], |options| &options.headers)
    }

    pub fn has_headers(&self) -> bool {
        !self.headers().is_empty()
    }

    pub fn is_pushed(&self) -> bool {
        matches!(self.source, MetricSource::Pushed { .. })
    }

    pub(super) fn validate(&self, validator: &mut Validator, field: &str) {
        for name in self.secrets().chain([self.name.as_str()]) {
            validator.require(is_name(name), field, format!("\"{name}\" is not a valid name"), NAME_RULE);
        }
        validator.require_range(bounds::METRIC_TARGET_MILLI, &format!("{field}.target"), self.target.0, MetricValue);
        if let Some(fallback) = self.fallback {
            validator.require_range(bounds::REPLICAS, &format!("{field}.fallback"), fallback.into(), number);
        }
        if let Some(options) = self.source.options() {
            validator.require_range(bounds::METRIC_PERIOD_MS, &format!("{field}.period"), options.period.0, Millis);
            let has_both = options.password_secret.is_some() && options.token_secret.is_some();
            validator.require(!has_both, field, "has a password and a token", "remove one");
            if let Some((problem, advice)) = header_problem(options) {
                validator.reject(field, problem, advice);
            }
        }
        let texts = match &self.source {
            MetricSource::Pushed { max_age } => {
                return validator.require_range(bounds::MAX_AGE_MS, &format!("{field}.max_age"), max_age.0, Millis);
            }
            MetricSource::Redis(redis, _) => {
                validator.require(!self.has_headers(), field, "has headers, which Redis does not take", "remove them");
                return redis.validate(validator, field);
            }
            MetricSource::Prometheus { url, query, .. } => {
                validator.require(!query.is_empty(), field, "has no query", "add one, for example sum(consumer_lag)");
                [url, query]
            }
            MetricSource::Http { url, field: path, .. } => [url, path],
        };
        validate_lengths(validator, field, texts);
    }
}

impl RedisSource {
    fn validate(&self, validator: &mut Validator, field: &str) {
        let is_valid = split_address(&self.address).is_some();
        validator.require(is_valid, field, "has an invalid address", "use HOST:PORT, for example queue:6379");
        let (key, others) = match &self.queue {
            RedisQueue::List { key, in_progress } => (key, in_progress.as_slice()),
            RedisQueue::Stream { key, group } => (key, group.as_slice()),
            RedisQueue::Named { library, name, prefix } => {
                if let Some((problem, advice)) = library.queue_problem(name) {
                    validator.reject(field, problem, advice);
                }
                (name, prefix.as_slice())
            }
        };
        validator.require(!key.is_empty(), field, "names no queue", "set `queue`, `list` or `stream`");
        let advice = format!("use at most {MAX_IN_PROGRESS_KEYS}");
        validator.require(others.len() <= MAX_IN_PROGRESS_KEYS, field, "has too many keys in `in_progress`", advice);
        validate_lengths(validator, field, others.iter().chain([key]));
    }
}

fn validate_lengths<'t>(validator: &mut Validator, field: &str, texts: impl IntoIterator<Item = &'t String>) {
    let are_short = texts.into_iter().all(|text| text.len() <= MAX_SOURCE_TEXT_BYTES);
    validator.require(are_short, field, "has a text of more than 4 KiB", "shorten it");
}

/// Splits the address of a Redis server. The port may be left out.
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.split_once(':').unwrap_or((address, "6379"));
    port.parse().ok().filter(|port| *port > 0 && is_host(host)).map(|port| (host, port))
}

/// Parses the URL of a source. It is checked at admission, because another version may accept other ones.
///
/// # Errors
/// What is wrong, and what to do. The text does not repeat the URL, which may hold a password.
pub fn parse_url(text: &str) -> Result<Url, &'static str> {
    const INVALID: &str = "is not a valid URL; expected for example http://prometheus:9090";
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https")).ok_or(INVALID)?;
    match url.host() {
        _ if !url.username().is_empty() || url.password().is_some() => {
            Err("has credentials; use `username` and `password: {secret: NAME}` instead")
        }
        Some(url::Host::Ipv6(_)) => Err("has an IPv6 address, which replicas cannot reach; use a name or IPv4"),
        _ => Ok(url),
    }
}

impl AppSpec {
    pub fn metrics(&self) -> &[MetricPolicy] {
        match &self.scale {
            Scale::Auto(bounds) => &bounds.metrics,
            Scale::Fixed { .. } => &[],
        }
    }
}
