//! How a new revision is tested with requests: `canary` and `stop_on_errors`.

use bellows_proto::types::{AppSpec, CanaryStep};
use bellows_types::app::bounds;
use bellows_types::app::canary::MAX_CANARY_STEPS;

use super::block_format::BlockFormat;
use super::collections::short_list;
use super::scalars::{boolean, duration, percent};
use super::value_format::ValueFormat;

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    let steps = short_list("a list of steps, for example [{share: 5%, for: 10m}]", step(), MAX_CANARY_STEPS);
    app.field("canary", steps, |app| &mut app.canary)
        .describe("Steps in which a new revision gets a share of the requests, before it replaces all replicas");
    let stops = |app: &AppSpec| app.ignore_errors.then_some(false);
    app.mapped_field("stop_on_errors", boolean(), stops, |app, stops| app.ignore_errors = !stops).describe(
        "Stop a rollout whose revision fails clearly more requests than the previous revision [default: true]",
    );
}

fn step() -> ValueFormat<CanaryStep> {
    let mut block = BlockFormat::<CanaryStep>::new("a step, for example {share: 5%, for: 10m}");
    block
        .field("share", percent(bounds::CANARY_PERMILLE, "5%"), |step| &mut step.share_permille)
        .required("5%")
        .describe("The new revision's share of the requests");
    block
        .field("for", duration(bounds::CANARY_STEP_MS, "10m").optional(), |step| &mut step.duration_ms)
        .describe("How long the step lasts [default: until `bellows promote`]");
    block.build().named("CanaryStep", "A step of a canary rollout")
}
