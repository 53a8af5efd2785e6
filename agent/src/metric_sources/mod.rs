//! Reads the metrics that the leader has assigned to this agent. Each has its own task, so a source that hangs delays no other.
//!
//! `dial` connects with the network rights of the app. Each other file reads one kind of source.

mod dial;
mod http_get;
mod json;
mod prometheus;
mod redis;
mod tls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellows_client::retry_after_slow_lookup;
use bellows_proto::node::{self as wire, FromAgent, from_agent};
use bellows_types::app::metrics::{READ_TIMEOUT, REPEAT_READING_AFTER, SourceOptions};
use bellows_types::app::{MetricPolicy, MetricSource, MetricValue};
use bellows_types::metric_reading::{MetricReading, MissingValue};
use bellows_types::wire::{InvalidField, convert_all};
use bellows_types::{AppId, Millis, error_chain};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

pub(crate) use self::dial::SourceDialer;
use self::dial::SourceNetwork;
use self::redis::RedisReader;

/// Shortest time between two attempts after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_READINGS_PER_MESSAGE: usize = 1_024;

/// The value, or why there is none.
type SourceResult<T = MetricValue> = Result<T, String>;
/// As [`SourceResult`], for a source whose answer may be partial.
type ReadingResult = Result<MetricValue, MissingValue>;

/// The readers of one session. Dropping it stops them.
pub(crate) struct MetricSources {
    dialer: Arc<SourceDialer>,
    apps: BTreeMap<u32, JoinSet<()>>,
    readings: mpsc::Sender<MetricReading>,
}

impl MetricSources {
    /// The future sends the readings, and ends after this value was dropped.
    pub(crate) fn new(
        dialer: Arc<SourceDialer>,
        messages: mpsc::Sender<FromAgent>,
    ) -> (Self, impl Future<Output = ()> + use<>) {
        let (readings, receiver) = mpsc::channel(MAX_READINGS_PER_MESSAGE);
        (Self { dialer, apps: BTreeMap::new(), readings }, send_readings(receiver, messages))
    }

    pub(crate) fn update(&mut self, change: wire::ReadMetrics) -> Result<(), InvalidField> {
        change.stopped.iter().for_each(|app| drop(self.apps.remove(app)));
        for mut assignment in change.apps {
            let metrics: Vec<MetricPolicy> = convert_all("metrics", std::mem::take(&mut assignment.metrics))?;
            let (app, mut tasks) = (assignment.app, JoinSet::new());
            let network = SourceNetwork { dialer: self.dialer.clone(), app: Arc::new(assignment) };
            for metric in metrics {
                tasks.spawn(read_regularly(network.clone(), metric, self.readings.clone()));
            }
            self.apps.insert(app, tasks);
        }
        Ok(())
    }
}

async fn send_readings(mut receiver: mpsc::Receiver<MetricReading>, messages: mpsc::Sender<FromAgent>) {
    let mut batch = Vec::new();
    while receiver.recv_many(&mut batch, MAX_READINGS_PER_MESSAGE).await > 0 {
        let readings = wire::MetricReadings { readings: batch.drain(..).map(Into::into).collect() };
        if messages.send(FromAgent { body: Some(from_agent::Body::MetricReadings(readings)) }).await.is_err() {
            return;
        }
    }
}

async fn read_regularly(network: SourceNetwork, metric: MetricPolicy, readings: mpsc::Sender<MetricReading>) {
    let Some(period) = metric.source.options().map(|options| duration(options.period.max(Millis(1)))) else { return };
    // Sources that were assigned together are not read at the same moments.
    let mut ticks = tokio::time::interval_at(Instant::now() + period.mul_f64(rand::random()), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let redis = Mutex::new(None);
    let mut reported = None;
    loop {
        let result = retry_after_slow_lookup(|| read_in_time(&network, &metric.source, &redis)).await;
        let result = result.unwrap_or_else(|error| Err(error_chain(&error).into()));
        let has_failed = result.is_err();
        let is_known = |(at, earlier): &(Instant, ReadingResult)| {
            *earlier == result && at.elapsed() < duration(REPEAT_READING_AFTER)
        };
        if !reported.as_ref().is_some_and(is_known) {
            reported = Some((Instant::now(), result.clone()));
            let reading = MetricReading {
                app: AppId(network.app.app),
                version: network.app.version,
                name: metric.name.clone(),
                result,
            };
            if readings.send(reading).await.is_err() {
                return;
            }
        }
        if has_failed {
            // A long period must not prolong a short failure.
            tokio::time::sleep(RETRY_DELAY.max(period.min(duration(READ_TIMEOUT)))).await;
        } else {
            ticks.tick().await;
        }
    }
}

/// The lock is never contended. It only lets a closure lend the reader to one attempt after the other.
async fn read_in_time(
    network: &SourceNetwork,
    source: &MetricSource,
    redis: &Mutex<Option<RedisReader>>,
) -> ReadingResult {
    let mut redis = redis.lock().await;
    let result = tokio::time::timeout(duration(READ_TIMEOUT), read(network, source, &mut redis)).await;
    let result = result.unwrap_or_else(|_| Err(format!("the source has not answered within {READ_TIMEOUT}").into()));
    if result.is_err() {
        redis.iter_mut().for_each(RedisReader::disconnect);
    }
    result
}

async fn read(network: &SourceNetwork, source: &MetricSource, redis: &mut Option<RedisReader>) -> ReadingResult {
    match source {
        MetricSource::Redis(source, options) => {
            let reader = match redis {
                Some(reader) => reader,
                None => redis.insert(RedisReader::for_app(network, source, options)?),
            };
            reader.read(&source.queue).await
        }
        MetricSource::Prometheus { url, query, options } => prometheus::read(network, url, query, options).await,
        MetricSource::Http { url, field, options } => Ok(json::read(network, url, field, options).await?),
        MetricSource::Pushed { .. } => Err("a pushed metric is not read".into()),
    }
}

fn duration(length: Millis) -> Duration {
    Duration::from_millis(length.0)
}

/// Rounds up, so that a small value still starts a replica.
fn metric_value(number: f64) -> SourceResult {
    match number {
        _ if !number.is_finite() => Err(format!("the value is {number}")),
        // Some exporters use -1 for a value that they do not know.
        _ if number < 0.0 => Err(format!("the value is negative: {number}")),
        // Without the margin, 1.1 would become 1.101.
        _ => Ok(MetricValue(((number * 1_000.0 - 1e-6).ceil() as u64).max(u64::from(number > 0.0)))),
    }
}

impl SourceNetwork {
    /// Removes the line end that `echo` and editors add.
    fn secret(&self, name: Option<&String>) -> SourceResult<Option<&str>> {
        let text = |name: &String| {
            let value =
                self.app.secrets.get(name).ok_or_else(|| format!("the cluster lacks secret {name}; set it again"))?;
            let text = str::from_utf8(value).map_err(|_| format!("secret {name} is not text"))?;
            Ok(text.trim_end_matches(['\r', '\n']))
        };
        name.map(text).transpose()
    }

    fn password(&self, options: &SourceOptions) -> SourceResult<Option<&str>> {
        self.secret(options.password_secret.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_from_zero_are_values() {
        for (number, milli) in [(0.0, 0), (1e-12, 1), (1.1, 1_100), (200.0, 200_000), (1e300, u64::MAX)] {
            assert_eq!(metric_value(number), Ok(MetricValue(milli)), "{number}");
        }
        for number in [f64::NAN, f64::INFINITY, -1.0] {
            assert!(metric_value(number).is_err(), "{number}");
        }
    }
}
