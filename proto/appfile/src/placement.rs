//! Where replicas may run: `constraints`, `spread`, `max_per_node` and `when_cut_off`.

use bellows_proto::types::constraint::Operator;
use bellows_proto::types::disruption_budget::Amount;
use bellows_proto::types::spread::WhenFull;
use bellows_proto::types::{AppSpec, Constraint, DisruptionBudget, Spread};
use bellows_types::app::bounds;
use serde_json::{Value, json};

use super::block_format::BlockFormat;
use super::collections::{list, long_list};
use super::scalars::{boolean, described_keyword, duration, integer, keyword_schema, label_key, percent, scalar};
use super::schema;
use super::value_format::ValueFormat;
use super::yaml::YamlValue;

const SPREAD: &str = "Spreads replicas evenly over the values of a node label";

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    let constraints = long_list("a list of conditions, for example `- {label: zone, in: [a, b]}`", constraint());
    app.field("constraints", constraints, |app| &mut app.constraints)
        .describe("Conditions on the labels of nodes; all must hold");
    app.field("spread", spread().optional(), |app| &mut app.spread).describe(SPREAD);
    app.field("max_per_node", integer(bounds::PER_NODE, "2").optional(), |app| &mut app.max_per_node)
        .describe("Maximum number of replicas on one node");
    app.field("priority", priority(), |app| &mut app.priority).describe(
        "On a full cluster, the app evicts replicas of apps with a lower priority, also busy ones [default: 0]",
    );
    app.field("disruption_budget", disruption_budget().optional(), |app| &mut app.disruption_budget).describe("How many replicas a rollout, a drain or rebalancing replaces at a time, as a number or a share [default: 25% start at a time, however many are still stopping]");
    app.field("when_cut_off", when_cut_off(), |app| &mut app.stop_after_cut_off_ms)
        .describe("What an agent does when it loses all controllers [default: keep_running]");
}

fn priority() -> ValueFormat<i32> {
    const MOST: i32 = bounds::MAX_PRIORITY;
    ValueFormat::new(
        |field, problems| {
            let number =
                if let YamlValue::Plain(text) = &field.node.value { text.replace('_', "").parse().ok() } else { None };
            number
                .filter(|number| (-MOST..=MOST).contains(number))
                .or_else(|| field.expected(problems, &format!("a whole number from -{MOST} to {MOST}, for example 10")))
        },
        i32::to_string,
        json!({ "type": "integer", "format": "int32", "minimum": -MOST, "maximum": MOST }),
    )
}

fn disruption_budget() -> ValueFormat<DisruptionBudget> {
    let (replicas, share) = (integer::<u32>(bounds::MAX_REPLICAS, "1"), percent(bounds::BUDGET_PERMILLE, "25%"));
    let schema = json!({ "anyOf": [replicas.schema(), share.schema()] });
    ValueFormat::new(
        move |field, problems| {
            let amount = match &field.node.value {
                YamlValue::Text(_) => share.read(field, problems).map(Amount::Permille),
                _ => replicas.read(field, problems).map(Amount::Replicas),
            };
            amount.map(|amount| DisruptionBudget { amount: Some(amount) })
        },
        |budget| match budget.amount {
            Some(Amount::Replicas(replicas)) => replicas.to_string(),
            Some(Amount::Permille(share)) => super::units::show_permille(share.into()),
            None => String::new(),
        },
        schema,
    )
}

/// The field of each operator, and the name and description of its schema.
const OPERATORS: [(&str, &str, &str); 3] = [
    ("in", "LabelIn", "The label has one of the values"),
    ("not_in", "LabelNotIn", "The node lacks the label, or has another value"),
    ("exists", "LabelExists", "The node has the label, or lacks it"),
];

fn constraint() -> ValueFormat<Constraint> {
    let mut block = BlockFormat::<Constraint>::new("a condition, for example {label: zone, in: [a, b]}");
    block
        .field("label", label_key(), |constraint| &mut constraint.label)
        .required("zone")
        .describe("Key of the node label");
    for (name, operator, meaning) in [
        ("in", Operator::In, "The node has the label, with one of these values"),
        ("not_in", Operator::NotIn, "The node lacks the label, or has none of these values"),
    ] {
        let get = move |constraint: &Constraint| (constraint.operator() == operator).then(|| constraint.values.clone());
        let set = move |constraint: &mut Constraint, values| {
            constraint.set_operator(operator);
            constraint.values = values;
        };
        block.mapped_field(name, values(), get, set).describe(meaning);
    }
    let get = |constraint: &Constraint| match constraint.operator() {
        Operator::In | Operator::NotIn => None,
        other => Some(other == Operator::Exists),
    };
    let set = |constraint: &mut Constraint, exists| {
        constraint.set_operator(if exists { Operator::Exists } else { Operator::NotExists });
    };
    block
        .mapped_field("exists", boolean(), get, set)
        .describe("Whether the node must have the label, with any value, or must lack it");
    block.final_rule(|_, block, problems| match block.count(&OPERATORS.map(|(field, ..)| field)) {
        1 => Some(()),
        _ => block.reject(problems, "needs exactly one of in, not_in, exists; for example {label: zone, in: [a, b]}"),
    });
    block
        .build()
        .map_schema(one_schema_for_each_operator)
        .named("Constraint", "A condition on a node label, with exactly one of in, not_in, exists")
}

fn one_schema_for_each_operator(all_fields: Value) -> Value {
    let forms = OPERATORS.map(|(operator, name, description)| {
        let mut form = schema::merge(all_fields.clone(), json!({ "required": ["label", operator] }));
        if let Some(fields) = form["properties"].as_object_mut() {
            fields.retain(|field, _| field == operator || OPERATORS.iter().all(|(other, ..)| field != other));
        }
        schema::definition(name, description, form)
    });
    json!({ "anyOf": forms })
}

fn values() -> ValueFormat<Vec<String>> {
    list("a list of values, for example [a, b]", scalar())
        .check(|values, field, problems| match values.is_empty() {
            true => field.reject(problems, "is empty; add at least one value, for example [a, b]"),
            false => Some(values),
        })
        .with_schema(json!({ "minItems": 1 }))
}

fn spread() -> ValueFormat<Spread> {
    let when_full = described_keyword(&[
        ("relax", WhenFull::Relax.into(), "Exceed `max_skew` and report it"),
        ("refuse", WhenFull::Refuse.into(), "Leave the replica unplaced and report it"),
    ])
    .named("WhenFull", "What to do when no suitable node has capacity");
    let mut block = BlockFormat::<Spread>::new("fields, for example {by: zone, max_skew: 1, when_full: relax}");
    block
        .field("by", label_key(), |spread| &mut spread.by)
        .required("zone")
        .describe("Key of the label, or `node` to spread over all nodes");
    block
        .field("max_skew", integer(bounds::SKEW, "1"), |spread| &mut spread.max_skew)
        .default(1)
        .describe("Maximum difference between the numbers of replicas of two values [default: {}]");
    block
        .field("when_full", when_full, |spread| &mut spread.when_full)
        .default(WhenFull::Relax.into())
        .describe("What to do when no suitable node has capacity [default: {}]");
    block.build().named("Spread", SPREAD)
}

/// The milliseconds after which replicas are stopped, or `None` to keep them running.
fn when_cut_off() -> ValueFormat<Option<u64>> {
    const KEEP: &str = "keep_running";
    const EXPECTED: &str = "keep_running or {stop_after: 5m}";
    let keep = ValueFormat::new(
        |field, problems| match &field.node.value {
            YamlValue::Text(text) if text == KEEP => Some(None),
            _ => field.expected(problems, EXPECTED),
        },
        |_| KEEP.to_owned(),
        keyword_schema(KEEP, "Keep the replicas running; the cluster may run more than wanted for a while"),
    );
    let mut stop = BlockFormat::<u64>::new(EXPECTED);
    stop.field("stop_after", duration(bounds::STOP_AFTER_MS, "5m"), |after| after).required("5m").describe(
        "Time without a controller after which the agent stops the replicas; they are replaced only after that",
    );
    stop.build()
        .named("StopAfter", "Stop the replicas after this time")
        .with_schema(json!({ "description": "Stop the replicas after this time; they are replaced only after that" }))
        .optional()
        .or_short(|value| !matches!(value, YamlValue::Map(_)), keep)
        .named("CutOff", "What an agent does when it loses all controllers")
}
