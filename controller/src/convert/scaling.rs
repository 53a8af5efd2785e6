//! Overrides and metrics: in the Raft log, and in messages to agents.

use std::collections::BTreeMap;

use bellows_core::model::command::{MetricUpdate, OverrideRequest};
use bellows_core::model::secrets::secret_purpose;
use bellows_core::model::{PushedValue, ScaleOverride, object_key};
use bellows_core::state::metrics::MetricAssignment;
use bellows_proto::{log as wire, node, types};
use bellows_types::app::{EgressRule, MetricValue};
use bellows_types::wire::required;
use bellows_types::{Generation, Millis, Timestamp};

use super::Result;
use crate::cluster_key::ClusterKey;

pub(super) fn override_request_to_log(request: &OverrideRequest) -> wire::OverrideScale {
    let (replicas, length) = request.replicas_for.unwrap_or_default();
    let app = wire::ScaleApp {
        tenant: request.tenant.clone(),
        name: request.name.clone(),
        replicas,
        expected_generation: request.expected.map(|generation| generation.0),
    };
    wire::OverrideScale { app: Some(app), for_ms: length.0 }
}

pub(super) fn override_request_from_log(request: wire::OverrideScale) -> Result<OverrideRequest> {
    let wire::ScaleApp { tenant, name, replicas, expected_generation } = required("app", request.app)?;
    let replicas_for = (request.for_ms > 0).then_some((replicas, Millis(request.for_ms)));
    Ok(OverrideRequest { tenant, name, replicas_for, expected: expected_generation.map(Generation) })
}

pub(super) fn metric_update_to_log(update: &MetricUpdate) -> wire::SetMetric {
    let MetricUpdate { tenant, app, name, value } = update.clone();
    wire::SetMetric { tenant, app, name, value_milli: value.0 }
}

pub(super) fn metric_update_from_log(
    wire::SetMetric { tenant, app, name, value_milli }: wire::SetMetric,
) -> MetricUpdate {
    MetricUpdate { tenant, app, name, value: MetricValue(value_milli) }
}

pub(super) fn override_to_log(stored: ScaleOverride) -> wire::ScaleOverride {
    wire::ScaleOverride { replicas: stored.replicas, until_unix_ms: stored.until.0 }
}

pub(super) fn override_from_log(stored: wire::ScaleOverride) -> ScaleOverride {
    ScaleOverride { replicas: stored.replicas, until: Timestamp(stored.until_unix_ms) }
}

pub(super) fn pushed_to_log(pushed: &BTreeMap<String, PushedValue>) -> BTreeMap<String, wire::PushedValue> {
    let convert = |one: &PushedValue| wire::PushedValue { value_milli: one.value.0, at_unix_ms: one.at.0 };
    pushed.iter().map(|(name, one)| (name.clone(), convert(one))).collect()
}

pub(super) fn pushed_from_log(pushed: BTreeMap<String, wire::PushedValue>) -> BTreeMap<String, PushedValue> {
    let convert =
        |one: wire::PushedValue| PushedValue { value: MetricValue(one.value_milli), at: Timestamp(one.at_unix_ms) };
    pushed.into_iter().map(|(name, one)| (name, convert(one))).collect()
}

/// Leaves out a secret that was sealed with an unknown key. The agent then reports that it lacks it.
pub(crate) fn assignment_to_wire(assignment: MetricAssignment, key: &ClusterKey) -> node::MetricAssignment {
    let MetricAssignment { app, version, tenant, name, project, egress, egress_to, metrics, secrets } = assignment;
    let secrets = secrets.into_iter().filter_map(|(name, secret)| {
        let value = key.unseal(&secret_purpose(&object_key(&tenant, &name)), &secret.value)?;
        Some((name, value))
    });
    node::MetricAssignment {
        app: app.0,
        version,
        secrets: secrets.collect(),
        tenant,
        name,
        project: project.unwrap_or_default(),
        egress,
        egress_to: egress_to.into_iter().map(|EgressRule { to, ports }| types::EgressRule { to, ports }).collect(),
        metrics: metrics.iter().map(Into::into).collect(),
    }
}
