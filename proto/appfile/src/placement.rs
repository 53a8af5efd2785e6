//! Where replicas may run: `constraints`, `spread` and `when_cut_off`.

use bellows_proto::types::constraint::Operator;
use bellows_proto::types::spread::WhenFull;
use bellows_proto::types::{Constraint, Spread};

use super::block::{Block, Field, Problems};
use super::scalars::{boolean, duration, integer_32, keyword, label_key, list, text};
use super::yaml::YamlValue;
use super::{defaults, limits};

pub fn constraints(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Vec<Constraint>> {
    list("a list of conditions, for example `- {label: zone, in: [a, b]}`", constraint)(field, problems)
}

fn constraint(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Constraint> {
    let mut block = Block::open(field, "a condition, for example {label: zone, in: [a, b]}", problems)?;
    let label = block.required("label", "zone", problems, label_key);
    let operators = ["in", "not_in", "exists"].into_iter().filter(|operator| block.has(operator)).count();
    let within = block.optional("in", problems, values).map(|values| (Operator::In, values));
    let without = block.optional("not_in", problems, values).map(|values| (Operator::NotIn, values));
    let exists = block.optional("exists", problems, boolean).map(|exists| match exists {
        true => (Operator::Exists, Vec::new()),
        false => (Operator::NotExists, Vec::new()),
    });
    block.finish(problems);
    if operators != 1 {
        return field
            .reject(problems, "needs exactly one of in, not_in, exists; for example {label: zone, in: [a, b]}");
    }
    let (operator, values) = within.or(without).or(exists)?;
    Some(Constraint { label: label?, operator: operator.into(), values })
}

fn values(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Vec<String>> {
    let values = list("a list of values, for example [a, b]", text)(field, problems)?;
    if values.is_empty() {
        field.reject(problems, "is empty; add at least one value, for example [a, b]")
    } else {
        Some(values)
    }
}

const WHEN_FULL: &[(&str, WhenFull)] = &[("relax", WhenFull::Relax), ("refuse", WhenFull::Refuse)];

pub fn spread(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Spread> {
    let mut block = Block::open(field, "fields, for example {by: zone, max_skew: 1, when_full: relax}", problems)?;
    let by = block.required("by", "zone", problems, label_key);
    let max_skew = block.optional("max_skew", problems, integer_32(&limits::SKEW));
    let when_full = block.optional("when_full", problems, |field, problems| keyword(field, WHEN_FULL, problems));
    block.finish(problems);
    Some(Spread {
        by: by?,
        max_skew: max_skew.unwrap_or(defaults::MAX_SKEW),
        when_full: when_full.unwrap_or(defaults::WHEN_FULL).into(),
    })
}

/// Returns the milliseconds after which replicas are stopped, or `Some(None)` to keep them running.
pub fn when_cut_off(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Option<u64>> {
    const EXPECTED: &str = "keep_running or {stop_after: 5m}";
    match &field.node.value {
        YamlValue::Text(text) if text == "keep_running" => Some(None),
        YamlValue::Map(_) => {
            let mut block = Block::open(field, EXPECTED, problems)?;
            let after = block.required("stop_after", "5m", problems, duration(&limits::STOP_AFTER_MS));
            block.finish(problems);
            Some(Some(after?))
        }
        _ => field.expected(problems, EXPECTED),
    }
}

#[allow(dead_code, reason = "only the derived schema is used")]
pub mod schema {
    use schemars::JsonSchema;

    use super::super::schema::{DURATION, LABEL, Optional, ScalarSchema};

    /// A condition on a node label, with exactly one of in, not_in, exists
    #[derive(JsonSchema)]
    #[schemars(untagged)]
    #[schemars(rename = "Constraint")]
    pub enum ConstraintSchema {
        In(LabelIn),
        NotIn(LabelNotIn),
        Exists(LabelExists),
    }

    /// The label has one of the values
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    pub struct LabelIn {
        #[schemars(regex(pattern = LABEL))]
        label: String,
        #[schemars(length(min = 1))]
        r#in: Vec<ScalarSchema>,
    }

    /// The node lacks the label, or has another value
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    pub struct LabelNotIn {
        #[schemars(regex(pattern = LABEL))]
        label: String,
        #[schemars(length(min = 1))]
        not_in: Vec<ScalarSchema>,
    }

    /// The node has the label, or lacks it
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    pub struct LabelExists {
        #[schemars(regex(pattern = LABEL))]
        label: String,
        exists: bool,
    }

    /// Spreads replicas evenly over the values of a node label
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    #[schemars(rename = "Spread")]
    pub struct SpreadSchema {
        /// Key of the label, or `node` to spread over all nodes
        #[schemars(regex(pattern = LABEL))]
        by: String,
        /// Maximum difference between the numbers of replicas of two values [default: 1]
        #[schemars(range(min = 1, max = 1_000_000))]
        #[schemars(default)]
        max_skew: Optional<u32>,
        /// What to do when no suitable node has room [default: relax]
        #[schemars(default)]
        when_full: Optional<WhenFull>,
    }

    /// What to do when no suitable node has room
    #[derive(JsonSchema)]
    #[schemars(rename_all = "snake_case")]
    enum WhenFull {
        /// Exceed `max_skew` and report it
        Relax,
        /// Leave the replica unplaced and report it
        Refuse,
    }

    /// What an agent does when it loses all controllers
    #[derive(JsonSchema)]
    #[schemars(rename_all = "snake_case")]
    #[schemars(rename = "CutOff")]
    pub enum CutOffSchema {
        /// Keep the replicas running; the cluster may run more than wanted for a while
        KeepRunning,
        /// Stop the replicas after this time; they are replaced only after that
        #[schemars(untagged)]
        Stop(StopAfter),
    }

    /// Stop the replicas after this time
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    pub struct StopAfter {
        #[schemars(regex(pattern = DURATION))]
        stop_after: String,
    }
}
