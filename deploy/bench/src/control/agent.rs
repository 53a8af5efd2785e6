//! Agents without containers. Each has its own certificate and connection, and the three streams that a real agent keeps open at the leader.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bellows_cli::failure::Failure;
use bellows_client::{JoinToken, connect, endpoint, join_endpoint, mutual_tls};
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{self as wire, FromAgent, ToAgent, from_agent, order, to_agent};
use bellows_proto::types::{Activity, Lifecycle, Resources};
use tokio::sync::{Notify, SetOnce, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

const CAPACITY: Resources = Resources { cpu_milli: 32_000, memory_bytes: 128 << 30 };

pub struct SimulatedAgents {
    leader: String,
    secret: String,
    joins: Channel,
    /// Signals each order to start a replica.
    pub started: Notify,
    /// Why the first session has ended. These agents do not connect again.
    pub first_end: SetOnce<String>,
}

impl SimulatedAgents {
    pub fn new(leader: String, token: &str) -> Result<Self, Failure> {
        let token: JoinToken = token.parse().map_err(|error| Failure::from_error(&error))?;
        let joins = join_endpoint(&leader, &token).map_err(|error| Failure::from_error(&error))?.connect_lazy();
        Ok(Self { leader, secret: token.secret, joins, started: Notify::new(), first_end: SetOnce::new() })
    }

    /// Joins and opens a session. Aborting the task kills the agent.
    pub async fn start(self: Arc<Self>, number: u32) -> anyhow::Result<JoinHandle<()>> {
        let (key, name, protocol) = (rcgen::KeyPair::generate()?, format!("node-{number}"), bellows_proto::PROTOCOL);
        let certificate_request_der = rcgen::CertificateParams::default().serialize_request(&key)?.der().to_vec();
        let join = wire::JoinRequest {
            token: self.secret.clone(),
            name: name.clone(),
            machine: name.clone(),
            certificate_request_der,
            protocol,
            ..Default::default()
        };
        let joined = NodesClient::new(self.joins.clone()).join(join).await?.into_inner();
        let tls = mutual_tls(&joined.authority_pem, &joined.certificate_pem, &key.serialize_pem());
        let mut client = NodesClient::new(connect(&endpoint(&self.leader, tls)?).await?);
        let (sender, outbound) = mpsc::channel(8);
        let open = wire::Open {
            protocol,
            machine: name.clone(),
            boot: name.clone(),
            instance: name.clone(),
            assignments: Some(Default::default()),
            ..Default::default()
        };
        sender.send(FromAgent { body: Some(from_agent::Body::Open(open)) }).await?;
        let mut inbound = client.session(ReceiverStream::new(outbound)).await?.into_inner();
        let greeting = match inbound.message().await?.and_then(|message| message.body) {
            Some(to_agent::Body::Greeting(greeting)) => greeting,
            other => anyhow::bail!("the leader sent {other:?} instead of a greeting"),
        };
        let hello = wire::Hello {
            fence: greeting.fence,
            session: greeting.session,
            boot: name,
            capacity: Some(CAPACITY),
            ..Default::default()
        };
        sender.send(FromAgent { body: Some(from_agent::Body::Hello(hello)) }).await?;
        let other_streams =
            (client.calls(tokio_stream::pending()).await?, client.watch_members(wire::WatchMembersRequest {}).await?);
        Ok(tokio::spawn(async move {
            let _open = other_streams;
            if let Err(error) = self.converse(&greeting, inbound, sender).await {
                // Later ones show in the number of nodes that are up.
                drop(self.first_end.set(format!("{error:#}")));
            }
        }))
    }

    async fn converse(
        &self,
        greeting: &wire::Greeting,
        mut inbound: Streaming<ToAgent>,
        sender: mpsc::Sender<FromAgent>,
    ) -> anyhow::Result<()> {
        let mut heartbeats =
            tokio::time::interval(Duration::from_millis(greeting.heartbeat_ms).mul_f64(rand::random_range(0.9..1.1)));
        let (mut running, mut acknowledged) = (Vec::new(), 0);
        loop {
            let (load, replicas) = tokio::select! {
                _ = heartbeats.tick() => (Some(wire::NodeUse { used: Some(Resources::default()), ..Default::default() }), running.clone()),
                message = inbound.message() => {
                    let batch = match message?.context("the session ended")?.body {
                        Some(to_agent::Body::Orders(batch)) => batch,
                        Some(to_agent::Body::Refusal(refusal)) => anyhow::bail!(refusal.text),
                        _ => continue,
                    };
                    acknowledged = batch.orders.last().map_or(acknowledged, |order| order.sequence);
                    let started: Vec<_> = batch.orders.into_iter().filter_map(|order| started(greeting, order)).collect();
                    running.extend(started.clone());
                    self.started.notify_waiters();
                    (None, started)
                }
            };
            let report = wire::Report { session: greeting.session, acknowledged, load, replicas, ..Default::default() };
            sender.send(FromAgent { body: Some(from_agent::Body::Report(report)) }).await?;
        }
    }
}

fn started(greeting: &wire::Greeting, order: wire::Order) -> Option<wire::ReplicaReport> {
    let order::Action::Start(wire::Start { app, revision, spec_digest }) = order.action? else { return None };
    Some(wire::ReplicaReport {
        id: order.replica,
        app,
        revision,
        spec_digest,
        obeyed_fence: greeting.fence,
        obeyed_session: greeting.session,
        obeyed_sequence: order.sequence,
        attempt: 1,
        lifecycle: Lifecycle::Running.into(),
        ready: true,
        activity: Some(Activity::default()),
        reason: order.reason,
        used: Some(Resources::default()),
        resources: Some(Resources { cpu_milli: 100, memory_bytes: 64 << 20 }),
        ..Default::default()
    })
}
