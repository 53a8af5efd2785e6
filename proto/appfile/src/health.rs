//! The block `health`.

use bellows_proto::types::check::How;
use bellows_proto::types::{Check, ExecCheck, Header, Health, HttpCheck, TcpCheck};
use bellows_types::app::health::{is_header, is_request_path};

use super::block::{Block, Field, Problems};
use super::defaults;
use super::limits::{self, ValueRange};
use super::scalars::{duration, integer_32, list, text, text_map, word};
use super::yaml::{YamlValue, shorten};

pub fn health(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Health> {
    let mut block =
        Block::open(field, "fields, for example `readiness: {http: {port: 8080, path: /healthz}}`", problems)?;
    let single_success =
        |field: &Field<'_>, problems: &mut Problems<'_>| check(field, &limits::SINGLE_SUCCESS, problems);
    let startup = block.optional("startup", problems, single_success);
    let liveness = block.optional("liveness", problems, single_success);
    let readiness =
        block.optional("readiness", problems, |field, problems| check(field, &limits::CHECK_THRESHOLD, problems));
    block.finish(problems);
    if startup.is_none() && liveness.is_none() && readiness.is_none() {
        return None;
    }
    Some(Health { startup, liveness, readiness })
}

fn check(field: &Field<'_>, successes: &'static ValueRange, problems: &mut Problems<'_>) -> Option<Check> {
    let mut block = Block::open(field, "a check, for example {tcp: 8080, period: 5s}", problems)?;
    let methods = ["exec", "http", "tcp"].into_iter().filter(|method| block.has(method)).count();
    let exec = block.optional("exec", problems, command).map(|command| How::Exec(ExecCheck { command }));
    let http = block.optional("http", problems, http).map(How::Http);
    let tcp = block.optional("tcp", problems, integer_32(&limits::PORT)).map(|port| How::Tcp(TcpCheck { port }));
    let mut time = |name, range, default| block.optional(name, problems, duration(range)).unwrap_or(default);
    let initial_delay_ms = time("initial_delay", &limits::CHECK_DELAY_MS, defaults::CHECK_DELAY_MS);
    let period_ms = time("period", &limits::CHECK_PERIOD_MS, defaults::CHECK_PERIOD_MS);
    let timeout_ms = time("timeout", &limits::CHECK_TIMEOUT_MS, defaults::CHECK_TIMEOUT_MS);
    let success_threshold = block.optional("success_threshold", problems, integer_32(successes));
    let failure_threshold = block.optional("failure_threshold", problems, integer_32(&limits::CHECK_THRESHOLD));
    block.finish(problems);
    if methods != 1 {
        return field.reject(problems, "needs exactly one of exec, http, tcp; for example {tcp: 8080}");
    }
    Some(Check {
        how: Some(exec.or(http).or(tcp)?),
        initial_delay_ms,
        period_ms,
        timeout_ms,
        success_threshold: success_threshold.unwrap_or(defaults::CHECK_SUCCESSES),
        failure_threshold: failure_threshold.unwrap_or(defaults::CHECK_FAILURES),
    })
}

fn command(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Vec<String>> {
    let words = list("a program and its arguments, for example [test, -f, /ready]", word)(field, problems)?;
    match words.first().is_some_and(|program| !program.is_empty()) {
        true => Some(words),
        false => field.reject(problems, "has no program; write for example [test, -f, /ready]"),
    }
}

fn http(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<HttpCheck> {
    let mut block = Block::open(field, "fields, for example {port: 8080, path: /healthz}", problems)?;
    let port = block.required("port", "8080", problems, integer_32(&limits::PORT));
    let path = block.optional("path", problems, path);
    let headers = block.optional("headers", problems, headers);
    block.finish(problems);
    Some(HttpCheck { port: port?, path: path.unwrap_or_else(|| "/".to_owned()), headers: headers.unwrap_or_default() })
}

fn path(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let path = text(field, problems)?;
    if is_request_path(&path) {
        return Some(path);
    }
    let path = shorten(&path);
    field.reject(problems, format!("\"{path}\" is not a valid path; start it with \"/\", for example /healthz"))
}

fn headers(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Vec<Header>> {
    if !matches!(field.node.value, YamlValue::Map(_)) {
        return field.expected(problems, "names and values, for example {X-Probe: bellows}");
    }
    let pairs = text_map(field, problems)?;
    match pairs.iter().find(|(name, value)| !is_header(name, value)) {
        Some((name, _)) => {
            let name = shorten(name);
            let message = format!(
                "\"{name}\" is not a valid header; a name has letters, digits and dashes, a value has visible ASCII characters"
            );
            field.reject(problems, message)
        }
        None => Some(pairs.into_iter().map(|(name, value)| Header { name, value }).collect()),
    }
}

#[allow(dead_code, reason = "only the derived schema is used")]
pub mod schema {
    use std::collections::BTreeMap;

    use schemars::JsonSchema;

    use super::super::schema::{DURATION, Optional, ScalarSchema};

    const REQUEST_PATH: &str = r"^/[A-Za-z0-9._~:/?\[\]@!$&'()*+,;=%-]{0,2047}$";

    /// Health checks of each replica
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    #[schemars(rename = "HealthChecks")]
    pub struct HealthChecksSchema {
        /// Has the app started? The other checks start when this one has passed. If it fails, the app is restarted in place
        #[schemars(default)]
        startup: Optional<HealthCheck>,
        /// Is the app working? If this check fails, the app is restarted in place
        #[schemars(default)]
        liveness: Optional<HealthCheck>,
        /// Can the app take requests? If this check fails, the replica gets none [default: the first port accepts connections]
        #[schemars(default)]
        readiness: Optional<HealthCheck>,
    }

    /// A health check with exactly one of exec, http, tcp
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields, extend("oneOf" = [{"required": ["exec"]}, {"required": ["http"]}, {"required": ["tcp"]}]))]
    struct HealthCheck {
        /// Program that runs in the replica; passes with exit code 0
        #[schemars(length(min = 1))]
        #[schemars(default)]
        exec: Optional<Vec<ScalarSchema>>,
        /// HTTP request; passes with status 200 to 399
        #[schemars(default)]
        http: Optional<HttpRequest>,
        /// Port; passes when it accepts a connection
        #[schemars(range(min = 1, max = 65_535))]
        #[schemars(default)]
        tcp: Optional<u16>,
        /// Time from the start of the app to the first check [default: 0s]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        initial_delay: Optional<String>,
        /// Time between checks [default: 10s]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        period: Optional<String>,
        /// A check that takes longer has failed [default: 1s]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        timeout: Optional<String>,
        /// Successes in a row that count as passed [default: 1]; more than 1 only for readiness
        #[schemars(range(min = 1, max = 1_000))]
        #[schemars(default)]
        success_threshold: Optional<u32>,
        /// Failures in a row that count as failed [default: 3]
        #[schemars(range(min = 1, max = 1_000))]
        #[schemars(default)]
        failure_threshold: Optional<u32>,
    }

    /// An HTTP request to the replica
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    struct HttpRequest {
        /// Port of the replica
        #[schemars(range(min = 1, max = 65_535))]
        port: u16,
        /// Path and query [default: /]
        #[schemars(regex(pattern = REQUEST_PATH))]
        #[schemars(default)]
        path: Optional<String>,
        /// Additional headers
        #[schemars(default)]
        headers: Optional<BTreeMap<String, ScalarSchema>>,
    }
}
