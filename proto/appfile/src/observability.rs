//! The blocks `logs` and `prometheus`.

use bellows_proto::types::{AppSpec, LogOptions, PrometheusEndpoint};
use bellows_types::app::bounds;

use super::block_format::BlockFormat;
use super::health::request_path;
use super::scalars::{boolean, duration, port_number, size};
use super::value_format::ValueFormat;

const LOGS: &str = "What each node keeps of the app's log, also after replicas have stopped";
const PROMETHEUS: &str = "Where each replica serves its own metrics, so that Prometheus finds and scrapes it";

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    // The controller stores no options that say nothing, and the file must compare as equal to what it has stored.
    let set_logs = |app: &mut AppSpec, logs| app.logs = Some(logs).filter(|logs| *logs != LogOptions::default());
    app.mapped_field("logs", logs(), |app| app.logs, set_logs).describe(LOGS);
    app.field("prometheus", prometheus().optional(), |app| &mut app.prometheus).describe(PROMETHEUS);
}

fn logs() -> ValueFormat<LogOptions> {
    let mut block = BlockFormat::<LogOptions>::new("fields, for example {max_age: 30d, access: true}");
    block
        .field("max_age", duration(bounds::LOG_AGE_MS, "7d").optional(), |logs| &mut logs.max_age_ms)
        .describe("Older lines are deleted [default: 7d]");
    block.field("max_size", size(bounds::APP_LOG_BYTES, "128Mi").optional(), |logs| &mut logs.max_bytes).describe(
        "The oldest lines beyond this size are deleted; the access log may take as much again [default: 128Mi]",
    );
    block
        .field("access", boolean(), |logs| &mut logs.access)
        .describe("Whether each HTTP request is logged, with the time it was queued (`held=`) [default: false]");
    block.build().named("Logs", LOGS)
}

fn prometheus() -> ValueFormat<PrometheusEndpoint> {
    let mut block = BlockFormat::<PrometheusEndpoint>::new("fields, for example {port: 9090}");
    block
        .field("port", port_number(), |endpoint| &mut endpoint.port)
        .required("9090")
        .describe("Port of the replica; it need not be in `ports`");
    block
        .field("path", request_path(), |endpoint| &mut endpoint.path)
        .default("/metrics".to_owned())
        .describe("Path and query [default: {}]");
    block.build().named("Prometheus", PROMETHEUS)
}
