//! The list `policy.metrics`.

use std::collections::BTreeMap;

use bellows_proto::types::metric::Source;
use bellows_proto::types::source_header::Value;
use bellows_proto::types::{
    HttpSource, Metric, PrometheusSource, PushedSource, RedisSource, SourceHeader, SourceOptions,
};
use bellows_types::app::metrics::{
    MAX_IN_PROGRESS_KEYS, MAX_METRICS, MAX_SOURCE_TEXT_BYTES, QueueLibrary, header_problem, parse_url, split_address,
};
use bellows_types::app::{MetricValue, bounds};
use serde_json::json;

use super::block::Block;
use super::block_format::BlockFormat;
use super::collections::{mapping, short_list};
use super::scalars::{NOT_BLANK, boolean, duration, integer, keyword, name, non_empty_text, scalar};
use super::schema::each_required;
use super::units::metric_milli;
use super::value_format::ValueFormat;
use super::yaml::YamlValue;

const QUEUES: [&str; 3] = ["queue", "list", "stream"];
/// Each field of a Redis source that needs another one.
const NEEDED_FIELDS: [(&str, &str); 5] =
    [("queue", "library"), ("library", "queue"), ("prefix", "queue"), ("group", "stream"), ("in_progress", "list")];
const SOURCES: [&str; 4] = ["redis", "prometheus", "http", "pushed"];

pub fn metrics() -> ValueFormat<Vec<Metric>> {
    let expected = "a list, for example `- {name: backlog, target: 10, redis: {address: \"queue:6379\", list: jobs}}`";
    short_list(expected, metric(), MAX_METRICS).check(|metrics, field, problems| {
        let is_repeated = |index: &usize| metrics[..*index].iter().any(|earlier| earlier.name == metrics[*index].name);
        match (0..metrics.len()).find(is_repeated) {
            Some(index) => {
                field.reject(problems, format!("the name \"{}\" is used twice; rename one", metrics[index].name))
            }
            None => Some(metrics),
        }
    })
}

fn metric() -> ValueFormat<Metric> {
    let mut block = BlockFormat::<Metric>::new("fields, for example {name: orders, target: 20, pushed: {max_age: 1m}}");
    block
        .field("name", name(), |metric| &mut metric.name)
        .required("backlog")
        .describe("Name of the metric, unique within the app");
    block
        .field("target", target(), |metric| &mut metric.target_milli)
        .required("10")
        .describe("How much of the value one replica handles");
    block
        .field("fallback", integer(bounds::REPLICAS, "3").optional(), |metric| &mut metric.fallback)
        .describe("Minimum number of replicas while the value cannot be read [default: the number stays as it is]");
    macro_rules! source {
        ($name:literal, $format:expr, $variant:path, $description:literal) => {
            let get =
                |metric: &Metric| if let Some($variant(source)) = metric.source.clone() { Some(source) } else { None };
            block
                .mapped_field($name, $format, get, |metric, source| metric.source = Some($variant(source)))
                .describe($description);
        };
    }
    source!("redis", redis(), Source::Redis, "Waiting, due and running jobs in Redis");
    source!("prometheus", prometheus(), Source::Prometheus, "The result of a query");
    source!("http", http(), Source::Http, "A number in a JSON document");
    source!("pushed", pushed(), Source::Pushed, "The latest value from `bellows metric set`");
    block.final_rule(|_, block, problems| match block.count(&SOURCES) {
        1 => Some(()),
        _ => block.reject(problems, "needs exactly one of redis, prometheus, http, pushed"),
    });
    block
        .build()
        .with_schema(json!({ "oneOf": each_required(&SOURCES) }))
        .named("Metric", "A number from outside the replicas, with exactly one source")
}

fn target() -> ValueFormat<u64> {
    ValueFormat::new(
        |field, problems| {
            let milli = if let YamlValue::Plain(text) = &field.node.value {
                let text = text.replace('_', "");
                // Rounding a small target would change the number of replicas severalfold.
                let is_exact = |milli: &u64| MetricValue(*milli).to_string().parse::<f64>() == text.parse();
                metric_milli(&text).ok().filter(is_exact)
            } else {
                None
            };
            let valid = milli.filter(|milli| bounds::METRIC_TARGET_MILLI.contains(*milli));
            valid.or_else(|| {
                field.expected(problems, "a number above 0 with at most three decimals, for example 10 or 0.5")
            })
        },
        |milli| MetricValue(*milli).to_string(),
        json!({ "type": "number", "exclusiveMinimum": 0, "maximum": bounds::METRIC_TARGET_MILLI.max / 1_000 }),
    )
}

fn short_text() -> ValueFormat<String> {
    non_empty_text(NOT_BLANK)
        .only(|text| text.len() <= MAX_SOURCE_TEXT_BYTES, "is longer than 4 KiB; shorten it")
        .with_schema(json!({ "maxLength": MAX_SOURCE_TEXT_BYTES }))
}

fn url() -> ValueFormat<String> {
    short_text().parsed_by(|text| parse_url(text).map_err(str::to_owned))
}

fn secret() -> ValueFormat<String> {
    let mut block = BlockFormat::<String>::new("the name of a secret, for example {secret: queue-password}");
    block
        .field("secret", name(), |secret| secret)
        .required("queue-password")
        .describe("Name from `bellows secret set`");
    block.build().named("SecretReference", "A secret of the app's tenant")
}

fn headers() -> ValueFormat<Vec<SourceHeader>> {
    let of_secret = secret().optional().convert(
        |name| name.map(Value::Secret),
        |value| if let Some(Value::Secret(name)) = value { Some(name.clone()) } else { None },
    );
    let of_text = scalar().optional().convert(
        |text| text.map(Value::Text),
        |value| if let Some(Value::Text(text)) = value { Some(text.clone()) } else { None },
    );
    let value = of_secret.or_short(|value| !matches!(value, YamlValue::Map(_)), of_text);
    mapping("names and values, for example {X-Api-Key: {secret: api-key}}", value).convert(
        |pairs| pairs.into_iter().map(|(name, value)| SourceHeader { name, value }).collect(),
        |headers: &Vec<SourceHeader>| {
            headers.iter().map(|header| (header.name.clone(), header.value.clone())).collect()
        },
    )
}

/// A source that an agent reads.
trait PolledSource: Default + Clone + PartialEq + 'static {
    fn options(&mut self) -> &mut SourceOptions;
}

macro_rules! polled_sources {
    ($($source:ty),*) => {$(
        impl PolledSource for $source {
            fn options(&mut self) -> &mut SourceOptions {
                self.options.get_or_insert_default()
            }
        }
    )*};
}
polled_sources!(RedisSource, PrometheusSource, HttpSource);

fn add_options<S: PolledSource>(block: &mut BlockFormat<S>, period_ms: u64) {
    block
        .field("period", duration(bounds::METRIC_PERIOD_MS, "5s"), |source| &mut source.options().period_ms)
        .default(period_ms)
        .describe("Time between two readings [default: {}]");
    block
        .field("username", short_text(), |source| &mut source.options().username)
        .describe("User name for the password");
    block
        .field("password", secret(), |source| &mut source.options().password_secret)
        .describe("Secret with the password");
    block
        .field("ca", secret(), |source| &mut source.options().ca_secret)
        .describe("Secret with root certificates in PEM, for TLS [default: those of the node]");
}

fn add_http_options<S: PolledSource>(block: &mut BlockFormat<S>, period_ms: u64, url: fn(&S) -> &str) {
    add_options(block, period_ms);
    block.final_rule(move |source, block, problems| match url(source).get(..5) {
        Some(scheme) if block.has("ca") && scheme.eq_ignore_ascii_case("http:") => {
            block.reject(problems, "has `ca`, and would connect without TLS; begin `url` with https://")
        }
        _ => Some(()),
    });
    block.field("token", secret(), |source| &mut source.options().token_secret).describe("Secret with a bearer token");
    block.final_rule(|_, block, problems| match block.count(&["password", "token"]) {
        2 => block.reject(problems, "has a password and a token; remove one"),
        _ => Some(()),
    });
    block
        .field("headers", headers(), |source| &mut source.options().headers)
        .describe("Additional headers. A value is text, or `{secret: NAME}` for a credential");
    block.final_rule(|source, block, problems| match header_problem(&source.options().clone().try_into().ok()?) {
        Some((problem, advice)) => block.reject(problems, format!("{problem}; {advice}")),
        None => Some(()),
    });
}

fn redis() -> ValueFormat<RedisSource> {
    const ADDRESS: &str = "is not a valid address; expected HOST:PORT, for example queue:6379. Set `database`, `tls` and `password` separately";
    let address = short_text().parsed_by(|text| split_address(text).map(drop).ok_or_else(|| ADDRESS.to_owned()));
    let keys = short_list("a list of keys, for example [unacked]", short_text(), MAX_IN_PROGRESS_KEYS);
    let mut block =
        BlockFormat::<RedisSource>::new("fields, for example {address: queue, library: rq, queue: default}");
    block
        .field("address", address, |redis| &mut redis.address)
        .required("\"queue:6379\"")
        .describe("Host and port of the server, or of any node of a Redis Cluster");
    block
        .field("database", integer(bounds::REPLICAS, "1"), |redis| &mut redis.database)
        .describe("Number of the database [default: 0]");
    let libraries = QueueLibrary::ALL.map(|library| (library.name(), library.name().to_owned()));
    block.field("library", keyword(&libraries), |redis| &mut redis.library).describe("Library that keeps the queue");
    block.field("queue", short_text(), |redis| &mut redis.queue).describe("Name of the queue in that library");
    block
        .field("prefix", short_text(), |redis| &mut redis.prefix)
        .describe("Prefix of the keys, as set in the library [default: that of the library]");
    block
        .field("list", short_text(), |redis| &mut redis.list)
        .describe("Key with waiting jobs: a list, set, sorted set, hash, stream or counter");
    block
        .field("in_progress", keys, |redis| &mut redis.in_progress)
        .describe("Keys with the jobs that workers have taken [default: those of the library that `list` belongs to]");
    block.field("stream", short_text(), |redis| &mut redis.stream).describe("Key of a stream");
    block
        .field("group", short_text(), |redis| &mut redis.group)
        .describe("Consumer group whose unread and pending entries count [default: all entries of the stream count]");
    block.field("tls", boolean(), |redis| &mut redis.tls).describe("Connects with TLS [default: false]");
    add_options(&mut block, 250);
    block.final_rule(|redis, block, problems| match redis_problem(redis, block) {
        Some(problem) => block.reject(problems, problem),
        None => Some(()),
    });
    let needed = NEEDED_FIELDS.into_iter().chain([("ca", "tls")]).map(|(field, needed)| (field, [needed]));
    let rules = json!({ "oneOf": each_required(&QUEUES), "dependentRequired": BTreeMap::from_iter(needed) });
    block.build().with_schema(rules).named("RedisSource", "A queue of a library, a key or a stream in Redis")
}

fn redis_problem(redis: &RedisSource, block: &Block<'_>) -> Option<String> {
    if block.has("ca") && !block.has("tls") {
        return Some("has `ca`, and would connect without TLS; add `tls: true`".to_owned());
    }
    if block.has("library") && block.count(&QUEUES) == 0 {
        let usual = if redis.library == QueueLibrary::Celery.name() { "celery" } else { "default" };
        return Some(format!("has `library`, which needs `queue`; add its name, for example `queue: {usual}`"));
    }
    if block.count(&QUEUES) != 1 {
        return Some("needs exactly one of queue, list, stream".to_owned());
    }
    if let Some((field, needed)) = NEEDED_FIELDS.iter().find(|(field, needed)| block.has(field) && !block.has(needed)) {
        let advice = match *field {
            "queue" => "add `library: celery`, `rq`, `bullmq` or `sidekiq`",
            "in_progress" if block.has("stream") => "use `group`",
            _ => "remove it",
        };
        return Some(format!("has `{field}`, which needs `{needed}`; {advice}"));
    }
    let library = QueueLibrary::ALL.into_iter().find(|library| library.name() == redis.library)?;
    if redis.queue.contains(',') {
        return Some("names several queues; add one metric for each".to_owned());
    }
    library.queue_problem(&redis.queue).map(|(problem, advice)| format!("{problem}; {advice}"))
}

fn prometheus() -> ValueFormat<PrometheusSource> {
    let mut block = BlockFormat::<PrometheusSource>::new(
        "fields, for example {url: \"http://prometheus:9090\", query: \"sum(lag)\"}",
    );
    block
        .field("url", url(), |source| &mut source.url)
        .required("\"http://prometheus:9090\"")
        .describe("URL of the server, without /api/v1/query");
    block
        .field("query", short_text(), |source| &mut source.query)
        .required("\"sum(lag)\"")
        .describe("PromQL whose result is one number");
    add_http_options(&mut block, 5_000, |source| &source.url);
    block
        .build()
        .with_schema(json!({ "not": { "required": ["password", "token"] } }))
        .named("PrometheusSource", "A Prometheus query")
}

fn http() -> ValueFormat<HttpSource> {
    let mut block =
        BlockFormat::<HttpSource>::new("fields, for example {url: \"http://api:8080/stats\", field: waiting}");
    block
        .field("url", url(), |source| &mut source.url)
        .required("\"http://api:8080/stats\"")
        .describe("URL for a GET request");
    block
        .field("field", short_text(), |source| &mut source.field)
        .describe("Place of the number, for example queues.0.messages, or a JSON pointer [default: the whole answer]");
    add_http_options(&mut block, 2_000, |source| &source.url);
    block
        .build()
        .with_schema(json!({ "not": { "required": ["password", "token"] } }))
        .named("HttpSource", "A number in JSON over HTTP")
}

fn pushed() -> ValueFormat<PushedSource> {
    let mut block = BlockFormat::<PushedSource>::new("fields, for example {max_age: 1m}");
    block
        .field("max_age", duration(bounds::MAX_AGE_MS, "1m"), |source| &mut source.max_age_ms)
        .default(60_000)
        .describe("An older value counts as missing [default: {}]");
    block.build().named("PushedSource", "A value that clients set")
}
