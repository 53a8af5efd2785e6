//! Provides the dashboard with its data, and performs its actions.

use bellows_core::input::Request;
use bellows_core::model::command::NodeState;
use bellows_core::model::command::OverrideRequest;
use bellows_core::model::{App, split_key};
use bellows_dashboard::{
    CoreReader, Overview, PageAction, PageHost, SampleResolution, SampleSeries, TrafficSummary, ViewSource,
    render_on_leader, render_without_leader,
};
use bellows_proto::member::members_client::MembersClient;
use bellows_proto::member::{PageContent, PageRequest};
use bellows_proto::operator::{ClusterProblem, Event, Explanation, Member};
use bellows_types::{AppId, NodeId, ReplicaId, Timestamp};
use tokio::sync::watch;
use tokio_stream::StreamExt;
use tonic::Status;

use super::arguments::check_name;
use super::forward::find_leader;
use super::sampling::{COARSE_INTERVAL, FINE_INTERVAL};
use super::{Services, last_log_line, problems};
use crate::calls::{CallBody, ReplyBody};
use crate::driver::Query;
use crate::history::Series;
use crate::telemetry::samples::find_sample;

#[tonic::async_trait]
impl PageHost for Services {
    async fn page(&self, request: PageRequest) -> Result<PageContent, Status> {
        match find_leader(self).await {
            Ok(None) => render_on_leader(self, request).await,
            Ok(Some((_, leader))) => Ok(MembersClient::new(leader).page(request).await?.into_inner()),
            Err(status) if request.is_action => Err(status),
            Err(status) => render_without_leader(self, request, status.message()).await,
        }
    }

    fn unique_name(&self) -> String {
        format!("{:.8}-{}", self.identity.authority.fingerprint(), self.peers.id)
    }

    fn operator_of_login(&self, token: &[u8]) -> Option<String> {
        self.check_login(token)
    }

    async fn overview(&self, with_logs: bool) -> Result<Overview, Status> {
        let mut overview = self.driver.query(Query::Overview).await?;
        if with_logs {
            last_log_line::add_last_log_lines(&self.driver, &self.calls, &mut overview.apps).await;
        }
        Ok(overview)
    }

    fn events_after(&self, sequence: u64) -> Vec<Event> {
        self.history.events(sequence)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.driver.changes()
    }

    async fn stopped(&self) {
        self.driver.stopped().await;
    }
}

#[tonic::async_trait]
impl ViewSource for Services {
    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    async fn read_core(&self, reader: CoreReader) -> Result<(), Status> {
        self.driver.read(reader).await
    }

    async fn app(&self, tenant: &str, name: &str) -> Result<App, Status> {
        self.find_app(tenant.to_owned(), check_name("name", name.to_owned())?).await
    }

    async fn node_of(&self, replica: ReplicaId) -> Result<NodeId, Status> {
        self.driver.query(|reply| Query::NodeOf { replica, reply }).await
    }

    async fn members(&self) -> Result<Vec<Member>, Status> {
        Ok(self.group.list().await?.members)
    }

    async fn problems(&self) -> Result<Vec<ClusterProblem>, Status> {
        problems::list(self).await
    }

    async fn explain(&self, tenant: &str, subject: &str) -> Result<Vec<Explanation>, Status> {
        let query = |reply| Query::Explain { tenant: tenant.to_owned(), subject: subject.to_owned(), reply };
        let mut all = self.driver.query(query).await?;
        all.extend(problems::explain_calls(self, tenant.to_owned(), subject.to_owned()).await?);
        Ok(all)
    }

    fn latest_events(&self, text: &str, limit: usize, selected: &dyn Fn(&Event) -> bool) -> Vec<Event> {
        self.history.latest_events(text, limit, selected)
    }

    fn samples(&self, app: AppId, resolution: SampleResolution, since_unix_ms: u64) -> SampleSeries {
        let (series, interval) = match resolution {
            SampleResolution::Fine => (Series::FineSamples, FINE_INTERVAL),
            SampleResolution::Coarse => (Series::CoarseSamples, COARSE_INTERVAL),
        };
        let samples = self.history.samples(series, since_unix_ms, |record| find_sample(record, app));
        SampleSeries { interval, samples }
    }

    fn traffic(&self, app: AppId) -> TrafficSummary {
        let telemetry = self.telemetry.lock();
        let counters = telemetry.apps.get(&app);
        counters.map(|one| TrafficSummary { latest: one.latest, responses: one.responses.by_class }).unwrap_or_default()
    }

    fn disk_free_bytes(&self, node: NodeId) -> Option<u64> {
        self.telemetry.lock().servers.get(&node).map(|server| server.reported.disk_free_bytes)
    }

    async fn last_log_line(&self, app: AppId) -> Option<String> {
        let line = last_log_line::of_app(&self.driver, &self.calls, app);
        tokio::time::timeout(last_log_line::TIMEOUT, line).await.ok()?
    }

    async fn call_agent(&self, node: NodeId, call: CallBody) -> Result<Vec<ReplyBody>, Status> {
        self.calls.open(node, call)?.filter_map(|reply| reply.map(|reply| reply.body).transpose()).collect().await
    }

    async fn perform(&self, by: &str, key: &str, name: &str, action: PageAction) -> Result<(), Status> {
        let node = check_name("name", name.to_owned())?;
        let (tenant, app) = split_key(name);
        let revise = |to| async move { self.revise(by, key, (tenant.to_owned(), app.to_owned()), to).await.map(drop) };
        let request = match action {
            PageAction::Restart => return revise(None).await,
            PageAction::RollBack { revision } => return revise(Some(revision)).await,
            PageAction::Scale { replicas } => {
                Request::Scale { tenant: tenant.to_owned(), name: app.to_owned(), replicas, expected: None }
            }
            PageAction::Override { replicas_for } => Request::OverrideScale(OverrideRequest {
                tenant: tenant.to_owned(),
                name: app.to_owned(),
                replicas_for,
                expected: None,
            }),
            PageAction::Drain { within } => {
                Request::SetNodeState { node, state: NodeState::Draining { deadline: self.clock.now() + within } }
            }
            PageAction::Uncordon => Request::SetNodeState { node, state: NodeState::Active },
        };
        self.request(by, key, request).await.map(drop)
    }
}
