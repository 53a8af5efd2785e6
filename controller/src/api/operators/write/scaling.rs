//! Requests that set a number of replicas or the value of a metric, and those about rebalancing.

use bellows_core::Core;
use bellows_core::input::Request;
use bellows_core::model::command::{MetricUpdate, OverrideRequest};
use bellows_core::view::moves::MoveRow;
use bellows_proto::operator::{
    AppChanged, RebalanceRequest, RebalanceResponse, ReplicaMove, ScaleRequest, SetMetricRequest,
};
use bellows_types::app::{MetricValue, Scale};
use bellows_types::wire::InvalidField;
use bellows_types::{AppId, Generation, Millis};
use tonic::Status;

use super::releases::app_changed;
use crate::api::operators::arguments::check_name;
use crate::auth::ApiCall;
use crate::services::Services;

fn scale_request(by: &ApiCall, message: ScaleRequest) -> Result<Request, Status> {
    by.notes.detail(match message.for_ms {
        _ if message.stopped == Some(true) => "stop".to_owned(),
        _ if message.stopped == Some(false) => "start".to_owned(),
        _ if message.resume => "resume".to_owned(),
        0 => format!("to {}", message.replicas),
        length => format!("to {} for {}", message.replicas, Millis(length)),
    });
    let (tenant, name) = by.app(message.tenant, message.app)?;
    if let Some(is_stopped) = message.stopped {
        return Ok(Request::SetStopped { tenant, name, is_stopped });
    }
    let expected = message.expected_generation.map(Generation);
    let replicas_for = match (message.for_ms, message.resume) {
        (0, false) => return Ok(Request::Scale { tenant, name, replicas: message.replicas, expected }),
        (0, true) => None,
        (length, false) => Some((message.replicas, Millis(length))),
        (_, true) => return Err(InvalidField::new("resume", "contradicts for_ms; set only one of them").into()),
    };
    Ok(Request::OverrideScale(OverrideRequest { tenant, name, replicas_for, expected }))
}

pub(crate) fn metric_request(by: &ApiCall, message: SetMetricRequest) -> Result<Request, Status> {
    let (tenant, app) = by.app(message.tenant, message.app)?;
    Ok(Request::SetMetric(MetricUpdate {
        tenant,
        app,
        name: check_name("name", message.name)?,
        value: MetricValue(message.value_milli),
    }))
}

impl Services {
    pub(crate) async fn scale(&self, by: &ApiCall, message: ScaleRequest) -> Result<AppChanged, Status> {
        let key = message.idempotency_key.clone();
        let starts = message.stopped == Some(false);
        let request = scale_request(by, message)?;
        let changed = app_changed(self.request(by, &key, request).await?)?;
        if !starts {
            return Ok(changed);
        }
        let replicas = move |core: &Core| {
            let service = core.model().apps.get(&AppId(changed.id)).filter(|app| app.current.spec.job().is_none())?;
            matches!(service.current.spec.scale, Scale::Fixed { .. }).then_some(service.wanted)
        };
        Ok(AppChanged { replicas: self.driver.read(replicas).await?, ..changed })
    }

    pub(crate) async fn rebalance(&self, by: &ApiCall, request: RebalanceRequest) -> Result<RebalanceResponse, Status> {
        by.notes.set_read_only(request.enabled.is_none());
        if let Some(is_on) = request.enabled {
            by.notes.detail(if is_on { "on" } else { "off" });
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
