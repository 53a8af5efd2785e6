//! Requests that set a number of replicas or the value of a metric, and those about rebalancing.

use bellows_core::input::Request;
use bellows_core::model::command::{MetricUpdate, OverrideRequest};
use bellows_core::view::moves::MoveRow;
use bellows_proto::operator::{RebalanceRequest, RebalanceResponse, ReplicaMove, ScaleRequest, SetMetricRequest};
use bellows_types::app::MetricValue;
use bellows_types::wire::InvalidField;
use bellows_types::{Generation, Millis};
use tonic::Status;

use super::Services;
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

impl Services {
    pub(super) async fn rebalance(&self, by: &str, request: RebalanceRequest) -> Result<RebalanceResponse, Status> {
        if let Some(is_on) = request.enabled {
            self.request(by, "", Request::SetRebalancing(is_on)).await?;
        }
        let (enabled, moves) = self.driver.read(|core| (core.model().rebalances, core.view().moves())).await?;
        let convert = |MoveRow { replica, tenant, app, from, to, reason, is_started }| ReplicaMove {
            replica: Some(replica.into()),
            tenant,
            app,
            from,
            to,
            reason: Some((&reason).into()),
            started: is_started,
        };
        Ok(RebalanceResponse { enabled, moves: moves.into_iter().map(convert).collect() })
    }
}
