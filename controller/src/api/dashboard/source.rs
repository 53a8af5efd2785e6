//! Provides the dashboard with its data, and performs its actions.

use bellows_core::model::access::Account;
use bellows_core::model::{App, split_key};
use bellows_core::view::demand::ScalingSignal;
use bellows_dashboard::{
    AppSample, CoreReader, CoreSource, FleetSample, PageAction, SampleResolution, SignalSample, TrafficSummary,
    UsageSample, ViewSource,
};
use bellows_proto::node::LoggedApp;
use bellows_proto::operator::set_node_state_request::State;
use bellows_proto::operator::{
    AppLogRequest, AppLogResponse, ClusterProblem, Event, Explanation, Member, Operation, ReviseRequest, ScaleRequest,
    SetNodeStateRequest,
};
use bellows_types::{AppId, NodeId, ReplicaId, Timestamp};
use tokio_stream::StreamExt;
use tonic::Status;

use crate::api::operators::read::streams;
use crate::auth::ApiCall;
use crate::calls::{CallBody, ReplyBody};
use crate::diagnosis::{last_log_line, problems};
use crate::history::fleet::decode_fleet;
use crate::history::usage::{SignalKey, find_signal, find_usage};
use crate::services::Services;
use crate::telemetry::samples::find_sample;
use crate::telemetry::sampling::{FLEET, REQUESTS, SIGNALS, USAGE};

/// The controller as one visitor may see it.
pub(crate) struct VisitorSource<'s> {
    pub(crate) services: &'s Services,
    pub(crate) by: ApiCall,
}

#[tonic::async_trait]
impl CoreSource for VisitorSource<'_> {
    async fn read_core(&self, reader: CoreReader) -> Result<(), Status> {
        self.services.driver.read(reader).await
    }
}

#[tonic::async_trait]
impl ViewSource for VisitorSource<'_> {
    fn visitor(&self) -> &Account {
        &self.by.account
    }

    fn limited_to(&self, tenant: &str) -> Box<dyn ViewSource + '_> {
        let mut by = self.by.clone();
        by.account.grant.tenant = Some(tenant.to_owned());
        Box::new(VisitorSource { services: self.services, by })
    }

    fn now(&self) -> Timestamp {
        self.services.clock.now()
    }

    async fn app(&self, tenant: &str, name: &str) -> Result<App, Status> {
        self.services.find_app(self.by.app(tenant.to_owned(), name.to_owned())?).await
    }

    async fn node_of(&self, replica: ReplicaId) -> Result<NodeId, Status> {
        self.services.node_of(&self.by, replica).await
    }

    async fn members(&self) -> Result<Vec<Member>, Status> {
        Ok(self.services.group.list().await?.members)
    }

    async fn problems(&self) -> Result<Vec<ClusterProblem>, Status> {
        problems::list(self.services, self.by.account.grant.clone()).await
    }

    async fn operations(&self) -> Result<Vec<Operation>, Status> {
        self.services.list_operations(self.by.whole_tenant(String::new())?, None).await
    }

    async fn explain(&self, tenant: &str, subject: &str) -> Result<Vec<Explanation>, Status> {
        self.services.explain(&self.by, tenant, subject).await
    }

    fn latest_events(&self, text: &str, limit: usize, selected: &dyn Fn(&Event) -> bool) -> Vec<Event> {
        let grant = &self.by.account.grant;
        let text = grant.tenant.as_deref().filter(|_| text.is_empty()).unwrap_or(text);
        self.services.history.latest_events(text, limit, |event| streams::may_read(grant, event) && selected(event))
    }

    fn samples(&self, app: AppId, resolution: SampleResolution, since_unix_ms: u64) -> Vec<(u64, AppSample)> {
        self.services.history.samples(REQUESTS.series(resolution), since_unix_ms, |record| find_sample(record, app))
    }

    fn usage(&self, app: AppId, resolution: SampleResolution, since_unix_ms: u64) -> Vec<(u64, UsageSample)> {
        self.services.history.samples(USAGE.series(resolution), since_unix_ms, |record| find_usage(record, app))
    }

    fn signal(
        &self,
        app: AppId,
        signal: &ScalingSignal,
        resolution: SampleResolution,
        since_unix_ms: u64,
    ) -> Vec<(u64, SignalSample)> {
        let key = SignalKey::from(signal);
        self.services.history.samples(SIGNALS.series(resolution), since_unix_ms, |record| find_signal(record, app, key))
    }

    fn fleet(&self, resolution: SampleResolution, since_unix_ms: u64) -> Vec<(u64, FleetSample)> {
        self.services.history.samples(FLEET.series(resolution), since_unix_ms, decode_fleet)
    }

    fn traffic(&self, app: AppId) -> TrafficSummary {
        let telemetry = self.services.telemetry.lock();
        let Some(counters) = telemetry.apps.get(&app) else { return TrafficSummary::default() };
        let mut latest = counters.latest;
        latest.responses =
            counters.recent.by_class(std::time::Instant::now(), latest.requests()).unwrap_or(latest.responses);
        TrafficSummary { latest, responses: counters.responses.by_class }
    }

    fn disk_free_bytes(&self, node: NodeId) -> Option<u64> {
        self.services.telemetry.lock().servers.get(&node).map(|server| server.reported.disk_free_bytes)
    }

    async fn last_log_line(&self, app: AppId) -> Option<String> {
        let line = last_log_line::of_app(&self.services.driver, &self.services.calls, app);
        tokio::time::timeout(last_log_line::TIMEOUT, line).await.ok()?
    }

    async fn app_log(&self, request: AppLogRequest, limit: usize) -> Result<AppLogResponse, Status> {
        let (tenant, name) = self.by.app(request.tenant.clone(), request.app.clone())?;
        let mut responses = self.services.app_log(&self.by, LoggedApp { tenant, name }, request).await?;
        let mut log = AppLogResponse::default();
        while log.lines.len() < limit
            && let Some(response) = responses.try_next().await?
        {
            log.lines.extend(response.lines);
            log.notices.extend(response.notices);
        }
        log.lines.truncate(limit);
        Ok(log)
    }

    async fn call_agent(&self, node: NodeId, call: CallBody) -> Result<Vec<ReplyBody>, Status> {
        self.services
            .calls_of(&self.by)
            .open(node, call)?
            .filter_map(|reply| reply.map(|reply| reply.body).transpose())
            .collect()
            .await
    }

    async fn perform(&self, key: &str, name: &str, action: PageAction) -> Result<(), Status> {
        let Self { services, by } = self;
        let (tenant, app) = split_key(name);
        let scale =
            ScaleRequest { tenant: tenant.into(), app: app.into(), idempotency_key: key.into(), ..Default::default() };
        let revise = |roll_back_to| {
            services.revise(
                by,
                ReviseRequest { tenant: tenant.into(), app: app.into(), idempotency_key: key.into(), roll_back_to },
            )
        };
        let set_state = |state: State, deadline_ms| {
            services.set_node_state(
                by,
                SetNodeStateRequest {
                    node: name.into(),
                    state: state.into(),
                    deadline_ms,
                    idempotency_key: key.into(),
                    move_volumes: false,
                },
            )
        };
        let scale = match action {
            PageAction::Restart => return revise(None).await.map(drop),
            PageAction::RollBack { revision } => return revise(Some(revision)).await.map(drop),
            PageAction::Drain { within } => return set_state(State::Draining, within.0).await.map(drop),
            PageAction::Uncordon => return set_state(State::Active, 0).await.map(drop),
            PageAction::Scale { replicas } => ScaleRequest { replicas, ..scale },
            PageAction::Override { replicas_for: Some((replicas, length)) } => {
                ScaleRequest { replicas, for_ms: length.0, ..scale }
            }
            PageAction::Override { replicas_for: None } => ScaleRequest { resume: true, ..scale },
        };
        services.scale(by, scale).await.map(drop)
    }
}
