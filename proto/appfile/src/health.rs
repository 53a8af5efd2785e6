//! The block `health`. Its defaults are those of Kubernetes.

use bellows_proto::types::check::How;
use bellows_proto::types::{AppSpec, Check, ExecCheck, Header, Health, HttpCheck, TcpCheck};
use bellows_types::app::bounds::{self, Bounds};
use bellows_types::app::health::{is_header, is_request_path};
use serde_json::json;

use super::block_format::BlockFormat;
use super::collections::{TextMap, VARIABLES, words};
use super::scalars::{boolean, duration, integer, port_number, text};
use super::value_format::ValueFormat;
use super::yaml::shorten;
use super::{print, schema};

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    app.field("health", health().optional(), |app| &mut app.health).describe("Health checks of each replica");
    app.rule(|app, _, _| app.health = app.health.take().filter(|health| *health != Health::default()));
}

fn health() -> ValueFormat<Health> {
    // All three checks have the same schema, so only the parser limits two of them to one success.
    let one_success = || integer(Bounds { min: 1, max: 1 }, "1").with_schema(threshold().schema());
    let mut block = BlockFormat::<Health>::new("fields, for example `readiness: {http: {port: 8080, path: /healthz}}`");
    block.field("startup", check(one_success()).optional(), |health| &mut health.startup).describe(
        "Has the app started? The other checks start when this one has passed. If it fails, the app is restarted in place",
    );
    block
        .field("liveness", check(one_success()).optional(), |health| &mut health.liveness)
        .describe("Is the app working? If this check fails, the app is restarted in place");
    block.field("readiness", check(threshold()).optional(), |health| &mut health.readiness).describe(
        "Can the app take requests? If this check fails, the replica gets none [default: the first port accepts connections]",
    );
    block.print_style(print::LINES);
    block.build().named("HealthChecks", "Health checks of each replica")
}

fn threshold() -> ValueFormat<u32> {
    integer(bounds::CHECK_THRESHOLD, "3")
}

fn check(successes: ValueFormat<u32>) -> ValueFormat<Check> {
    const METHODS: [&str; 3] = ["exec", "http", "tcp"];
    let mut block = BlockFormat::new("a check, for example {tcp: 8080, period: 5s}");
    add_methods(&mut block);
    block
        .field("initial_delay", duration(bounds::CHECK_DELAY_MS, "5s"), |check| &mut check.initial_delay_ms)
        .describe("Time from the start of the app to the first check [default: 0s]");
    block
        .field("period", duration(bounds::CHECK_PERIOD_MS, "10s"), |check| &mut check.period_ms)
        .default(10_000)
        .describe("Time between checks [default: {}]");
    block
        .field("timeout", duration(bounds::CHECK_TIMEOUT_MS, "1s"), |check| &mut check.timeout_ms)
        .default(1_000)
        .describe("A check that takes longer has failed [default: {}]");
    block
        .field("success_threshold", successes, |check| &mut check.success_threshold)
        .default(1)
        .describe("Successes in a row that count as passed [default: {}]; more than 1 only for readiness");
    block
        .field("failure_threshold", threshold(), |check| &mut check.failure_threshold)
        .default(3)
        .describe("Failures in a row that count as failed [default: {}]");
    block.final_rule(|_, block, problems| match block.count(&METHODS) {
        1 => Some(()),
        _ => block.reject(problems, "needs exactly one of exec, http, tcp; for example {tcp: 8080}"),
    });
    block
        .build()
        .with_schema(json!({ "oneOf": schema::each_required(&METHODS) }))
        .named("HealthCheck", "A health check with exactly one of exec, http, tcp")
}

fn add_methods(block: &mut BlockFormat<Check>) {
    block
        .mapped_field(
            "exec",
            command(),
            |check| if let Some(How::Exec(exec)) = &check.how { Some(exec.command.clone()) } else { None },
            |check, command| check.how = Some(How::Exec(ExecCheck { command })),
        )
        .describe("Program that runs in the replica; passes with exit code 0");
    block
        .mapped_field(
            "http",
            http(),
            |check| if let Some(How::Http(http)) = &check.how { Some(http.clone()) } else { None },
            |check, http| check.how = Some(How::Http(http)),
        )
        .describe("HTTP request; passes with status 200 to 399");
    block
        .mapped_field(
            "tcp",
            port_number(),
            |check| if let Some(How::Tcp(tcp)) = &check.how { Some(tcp.port) } else { None },
            |check, port| check.how = Some(How::Tcp(TcpCheck { port })),
        )
        .describe("Port; passes when it accepts a connection");
}

fn command() -> ValueFormat<Vec<String>> {
    words("a program and its arguments, for example [test, -f, /ready]")
        .check(|words, field, problems| match words.first().is_some_and(|program| !program.is_empty()) {
            true => Some(words),
            false => field.reject(problems, "has no program; write for example [test, -f, /ready]"),
        })
        .with_schema(json!({ "minItems": 1 }))
}

pub fn request_path() -> ValueFormat<String> {
    text(r"^/[A-Za-z0-9._~:/?\[\]@!$&'()*+,;=%-]{0,2047}$")
        .only(is_request_path, "is not a valid path; start it with \"/\", for example /healthz")
}

fn http() -> ValueFormat<HttpCheck> {
    let mut block = BlockFormat::<HttpCheck>::new("fields, for example {port: 8080, path: /healthz}");
    block.field("port", port_number(), |http| &mut http.port).required("8080").describe("Port of the replica");
    block
        .field("path", request_path(), |http| &mut http.path)
        .default("/".to_owned())
        .describe("Path and query [default: {}]");
    block.field("headers", headers(), |http| &mut http.headers).describe("Additional headers");
    block
        .field("follow_redirects", boolean(), |http| &mut http.follow_redirects)
        .describe("Follows redirects to the same host; the status of the last page then decides [default: false]");
    block.build().named("HttpRequest", "An HTTP request to the replica")
}

fn headers() -> ValueFormat<Vec<Header>> {
    const RULE: &str = "a name has letters, digits and dashes, a value has visible ASCII characters";
    TextMap { expected: "names and values, for example {X-Probe: bellows}", ..VARIABLES }
        .pairs()
        .check(|pairs, field, problems| match pairs.iter().find(|(name, value)| !is_header(name, value)) {
            Some((name, _)) => field.reject(problems, format!("\"{}\" is not a valid header; {RULE}", shorten(name))),
            None => Some(pairs),
        })
        .convert(
            |pairs| pairs.into_iter().map(|(name, value)| Header { name, value }).collect(),
            |headers: &Vec<Header>| headers.iter().map(|header| (header.name.clone(), header.value.clone())).collect(),
        )
}
