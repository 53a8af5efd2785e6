//! Converts requests that set a number of replicas, or the value of a metric.

use bellows_core::input::Request;
use bellows_core::model::command::{MetricUpdate, OverrideRequest};
use bellows_proto::operator::{ScaleRequest, SetMetricRequest};
use bellows_types::app::MetricValue;
use bellows_types::wire::InvalidField;
use bellows_types::{Generation, Millis};
use tonic::Status;

use super::arguments::{check_name, tenant_or_default};

pub(super) fn scale_request(message: ScaleRequest) -> Result<Request, Status> {
    let (tenant, name) = (tenant_or_default(message.tenant), check_name("app", message.app)?);
    let expected = message.expected_generation.map(Generation);
    let replicas_for = match (message.for_ms, message.resume) {
        (0, false) => return Ok(Request::Scale { tenant, name, replicas: message.replicas, expected }),
        (0, true) => None,
        (length, false) => Some((message.replicas, Millis(length))),
        (_, true) => return Err(InvalidField::new("resume", "contradicts for_ms; set only one of them").into()),
    };
    Ok(Request::OverrideScale(OverrideRequest { tenant, name, replicas_for, expected }))
}

pub(super) fn metric_request(message: SetMetricRequest) -> Result<Request, Status> {
    Ok(Request::SetMetric(MetricUpdate {
        tenant: tenant_or_default(message.tenant),
        app: check_name("app", message.app)?,
        name: check_name("name", message.name)?,
        value: MetricValue(message.value_milli),
    }))
}
