//! `like_docker`, `image_volumes` and `assumed_shared`. The translation of a Compose file sets them.

use std::collections::BTreeMap;

use bellows_proto::types::{AppSpec, DockerRules, ImageVolumes};
use bellows_types::app::bounds;
use bellows_types::app::jobs::MAX_DEPENDENCIES;
use serde_json::json;

use super::block_format::BlockFormat;
use super::collections::{long_list, mapping, short_list};
use super::scalars::{boolean, duration, integer, keyword, name, size, text};
use super::value_format::ValueFormat;

const MAX_PREFIX_BYTES: usize = 255;

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    app.field("like_docker", rules().optional(), |app| &mut app.like_docker).describe(
        "The service follows Docker in health checks, ports and restarts, and uses the image's `HEALTHCHECK`. Not with a `policy`",
    );
    app.field("image_volumes", image_volumes().optional(), |app| &mut app.image_volumes)
        .describe("Names and sizes of the volumes for the image's `VOLUME`s. With it, they have `on_new_image: keep`, as under Docker");
    let paths = long_list("a list of folders, for example [/media]", super::files::path());
    app.field("assumed_shared", paths, |app| &mut app.assumed_shared).describe(
"Paths of volumes that are shared only because a Compose service has several replicas. `apply` refuses that at a `VOLUME` of the image");
}

fn rules() -> ValueFormat<DockerRules> {
    let period = || duration(bounds::CHECK_PERIOD_MS, "5s").optional();
    let mut block = BlockFormat::<DockerRules>::new("fields, for example {restart: always}");
    block
        .field("restart", keyword(&[("on_failure", false), ("always", true)]), |rules| &mut rules.restart_always)
        .default(false)
        .describe("With `on_failure`, it stays stopped after exit code 0 [default: {}]");
    block
        .field("max_restarts", integer(bounds::RETRIES, "3").optional(), |rules| &mut rules.max_restarts)
        .describe("With `on_failure`, it stays stopped after this many restarts [default: no limit]");
    block
        .field("ignore_image_check", boolean(), |rules| &mut rules.ignore_image_check)
        .describe("Without a readiness check, the image's `HEALTHCHECK` is not used either [default: false]");
    block
        .field("interval", period(), |rules| &mut rules.check_interval_ms)
        .describe("Replaces the interval of the image's check");
    block
        .field("timeout", duration(bounds::CHECK_TIMEOUT_MS, "5s").optional(), |rules| &mut rules.check_timeout_ms)
        .describe("Replaces the timeout of the image's check");
    block
        .field("retries", integer(bounds::CHECK_THRESHOLD, "3").optional(), |rules| &mut rules.check_retries)
        .describe("Replaces the retries of the image's check");
    block
        .field("start_period", duration(bounds::CHECK_DELAY_MS, "1m").optional(), |rules| &mut rules.start_period_ms)
        .describe("Failed checks do not count for this long after a start");
    block
        .field("start_interval", period(), |rules| &mut rules.start_interval_ms)
        .describe("Time between checks in the start period [default: 5s, or the check's period if that is shorter]");
    let apps = short_list("a list of apps, for example [db]", name(), MAX_DEPENDENCIES);
    block
        .field("only_started", apps, |rules| &mut rules.only_started)
        .describe("Those of `depends_on` that only have to run, whatever their health");
    block.rule(|rules, block, problems| {
        if rules.restart_always && block.has("max_restarts") {
            block.reject::<()>(problems, "has `max_restarts` with `restart: always`; remove one of them");
        }
    });
    let with_limit = json!({ "max_restarts": { "properties": { "restart": { "const": "on_failure" } } } });
    block
        .build()
        .with_schema(json!({ "dependentSchemas": with_limit }))
        .named("DockerRules", "How a service follows Docker")
}

fn image_volumes() -> ValueFormat<ImageVolumes> {
    let is_prefix = |text: &str| {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        (1..=MAX_PREFIX_BYTES).contains(&text.len()) && !text.starts_with('-') && text.chars().all(is_allowed)
    };
    let prefix =
        text("^[a-z0-9][a-z0-9-]{0,254}$").only(is_prefix, "is not the start of a name; use a-z, 0-9 and dashes");
    let sizes = mapping("names and sizes, for example {db--data: 20Gi}", size(bounds::VOLUME_BYTES, "20Gi"));
    let mut block = BlockFormat::<ImageVolumes>::new("fields, for example {prefix: db}");
    block
        .field("prefix", prefix, |volumes| &mut volumes.prefix)
        .required("db")
        .describe("With `db`, the volume for /var/lib/data is called `db--var-lib-data`");
    block
        .field("sizes", sizes.convert(BTreeMap::from_iter, |map| map.clone().into_iter().collect()), |volumes| {
            &mut volumes.sizes
        })
        .describe("Sizes by the volume's name [default: 4Gi each]");
    block.build().named("ImageVolumes", "Volumes for the data folders of the image")
}
