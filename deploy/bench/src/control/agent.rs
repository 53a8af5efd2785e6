//! An agent without containers. It has its own certificate, keeps the streams of a real agent open, and uses that
//! agent's code to pack heartbeats and to find the next leader.

use std::time::Duration;

use anyhow::Context;
use bellows_agent::{ControllerDirectory, LeaderFinder};
use bellows_client::{mutual_tls, with_scheme};
use bellows_proto::node::from_agent::Body;
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{self as wire, ToAgent, to_agent};
use bellows_types::wire::{convert_all, convert_required};
use bellows_types::{AgentReport, Fence, Millis, Order, OrderAction, SessionId, feature_level};
use rand::seq::SliceRandom;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::Streaming;
use tonic::transport::{Channel, ClientTlsConfig};

use super::node::SimulatedReplicas;
use super::worker::{AgentEvent, AgentInstruction, EventSender, monotonic_time};

/// A real agent without requests sends its statistics every 15 s.
const HEARTBEATS_PER_STATISTICS: u64 = 15;

/// The controllers, as one agent reaches them.
pub(super) struct FixedControllers {
    addresses: Vec<String>,
    tls: ClientTlsConfig,
}

impl ControllerDirectory for FixedControllers {
    fn addresses(&self) -> Vec<String> {
        let mut all = self.addresses.clone();
        all.shuffle(&mut rand::rng());
        all
    }

    fn tls(&self) -> ClientTlsConfig {
        self.tls.clone()
    }

    /// The members of the benchmark do not change.
    async fn update(&self, _: &wire::MemberAddresses) {}
}

pub(super) struct SimulatedAgent {
    number: u32,
    node: SimulatedReplicas,
    proofs: wire::Assignments,
    /// Of the current session, or else the last one.
    greeting: wire::Greeting,
    /// Apps for which it has reported a held request.
    waking: Vec<u32>,
    instructions: mpsc::Receiver<AgentInstruction>,
    events: EventSender,
}

/// Joins the cluster through this channel.
pub(super) async fn join(
    joins: Channel,
    secret: String,
    number: u32,
    addresses: Vec<String>,
) -> anyhow::Result<FixedControllers> {
    let key = rcgen::KeyPair::generate()?;
    let request = wire::JoinRequest {
        token: secret,
        name: name_of(number),
        machine: name_of(number),
        certificate_request_der: rcgen::CertificateParams::default().serialize_request(&key)?.der().to_vec(),
        protocol: bellows_proto::PROTOCOL,
        ..Default::default()
    };
    let joined = NodesClient::new(joins).join(request).await?.into_inner();
    Ok(FixedControllers {
        addresses,
        tls: mutual_tls(&joined.authority_pem, &joined.certificate_pem, &key.serialize_pem()),
    })
}

fn name_of(number: u32) -> String {
    format!("node-{number}")
}

/// Why a session has ended, other than by an error.
enum Ending {
    NextLeader(String),
    Killed,
}

impl SimulatedAgent {
    pub(super) fn new(
        number: u32,
        node: SimulatedReplicas,
        instructions: mpsc::Receiver<AgentInstruction>,
        events: EventSender,
    ) -> Self {
        let (proofs, greeting) = Default::default();
        Self { number, node, proofs, greeting, waking: Vec::new(), instructions, events }
    }

    /// Opens one session after another, until it is killed. `has_connected` is dropped at its first hello.
    pub(super) async fn run(mut self, controllers: FixedControllers, leader: String, has_connected: impl Send) {
        let mut has_connected = Some(has_connected);
        let mut finder = LeaderFinder::new(watch::channel(false).1);
        finder.redirected(leader);
        loop {
            let (address, Ok(channel)) = finder.connect(&controllers).await else { continue };
            let (sender, inbound) = match Box::pin(self.open(channel.clone())).await {
                Ok(Ok(session)) => session,
                Ok(Err(refusal)) if !refusal.leader_address.is_empty() => {
                    finder.redirected(with_scheme(&refusal.leader_address));
                    continue;
                }
                // The benchmark shows an agent that never gets a session as a node that is not up.
                Ok(Err(_)) | Err(_) => continue,
            };
            finder.greeted(&address, self.fence());
            drop(has_connected.take());
            let ending = tokio::select! {
                ended = self.converse(channel.clone(), sender, inbound) => ended,
                leader = finder.next_leader(&controllers, channel) => Ok(Ending::NextLeader(leader)),
            };
            let cause = match ending {
                Ok(Ending::Killed) => return,
                Ok(Ending::NextLeader(leader)) => {
                    finder.redirected(leader);
                    "another controller leads".to_owned()
                }
                Err(error) => format!("{error:#}"),
            };
            self.events.send(AgentEvent::SessionEnded { cause }).await;
        }
    }

    fn fence(&self) -> Fence {
        self.greeting.fence.map(Fence::from).unwrap_or_default()
    }

    /// Returns the streams of a session whose hello is on its way.
    async fn open(
        &mut self,
        channel: Channel,
    ) -> anyhow::Result<Result<(mpsc::Sender<Box<Body>>, Streaming<ToAgent>), wire::Refusal>> {
        let name = name_of(self.number);
        let open = wire::Open {
            protocol: bellows_proto::PROTOCOL,
            machine: name.clone(),
            boot: name.clone(),
            instance: name.clone(),
            assignments: Some(self.proofs.clone()),
            fence: self.greeting.fence,
            leadership: self.greeting.leadership,
            ..Default::default()
        };
        let (sender, outbound) = mpsc::channel(8);
        sender.send(Box::new(Body::Open(open))).await?;
        let mut inbound = super::stream::open_session(channel, outbound).await?;
        self.greeting = match inbound.message().await?.and_then(|message| message.body) {
            Some(to_agent::Body::Greeting(greeting)) => greeting,
            Some(to_agent::Body::Refusal(refusal)) => return Ok(Err(refusal)),
            other => anyhow::bail!("the leader sent {other:?} instead of a greeting"),
        };

        let hello = wire::Hello {
            fence: self.greeting.fence,
            session: self.greeting.session,
            boot: name,
            capacity: Some(self.node.capacity.into()),
            inventory: self.node.begin_session().into_iter().map(Into::into).collect(),
            // Nothing connects to it.
            ingress_address: format!("198.18.{}.{}:7443", self.number / 250, self.number % 250 + 1),
            feature_level: feature_level::LATEST,
            volumes: Some(Default::default()),
            ..Default::default()
        };
        sender.send(Box::new(Body::Hello(hello))).await?;
        sender.send(Box::new(Body::Images(Default::default()))).await?;
        Ok(Ok((sender, inbound)))
    }

    async fn converse(
        &mut self,
        channel: Channel,
        sender: mpsc::Sender<Box<Body>>,
        mut inbound: Streaming<ToAgent>,
    ) -> anyhow::Result<Ending> {
        let _other_streams = Box::pin(open_other_streams(channel)).await?;
        let interval = Duration::from_millis(self.greeting.heartbeat_ms);
        let (mut last, mut heartbeats) = (Instant::now(), 0_u64);
        let mut next = std::pin::pin!(tokio::time::sleep(interval.mul_f64(rand::random())));
        loop {
            let messages = tokio::select! {
                () = &mut next => {
                    let elapsed = std::mem::replace(&mut last, Instant::now()).elapsed();
                    next.as_mut().reset(last + interval.mul_f64(rand::random_range(0.9..=1.1)));
                    heartbeats += 1;
                    let report = self.node.heartbeat(Millis(elapsed.as_millis() as u64));
                    let statistics = (heartbeats % HEARTBEATS_PER_STATISTICS == 1).then(statistics);
                    [self.body_of(report)].into_iter().chain(statistics).collect()
                }
                message = inbound.message() => self.receive(message?.context("the leader closed the session")?).await?,
                Some(instruction) = self.instructions.recv() => match instruction {
                    AgentInstruction::HoldRequest { app } => self.hold_request(app).await,
                    AgentInstruction::Die => {
                        let killed = AgentEvent::Killed { replicas: self.node.replica_count() as u64, at: monotonic_time() };
                        self.events.send(killed).await;
                        return Ok(Ending::Killed);
                    }
                },
            };
            for message in messages {
                sender.send(Box::new(message)).await?;
            }
        }
    }

    fn body_of(&self, report: AgentReport) -> Body {
        Body::Report(report.into_wire(SessionId(self.greeting.session)))
    }

    fn traffic(&self, app: u32, held: u32) -> Body {
        let apps = vec![wire::AppTraffic { app, held, arrivals: 1, forwarded: Some(0), ..Default::default() }];
        Body::Traffic(wire::Traffic { session: self.greeting.session, apps, replicas: Vec::new() })
    }

    /// It has no allowance for the app, so only the leader can start a replica.
    async fn hold_request(&mut self, app: u32) -> Vec<Body> {
        self.waking.push(app);
        self.events.send(AgentEvent::RequestHeld { app, at: monotonic_time() }).await;
        let subscribe = wire::Subscribe { session: self.greeting.session, apps: vec![app], dropped: Vec::new() };
        vec![Body::Subscribe(subscribe), self.traffic(app, 1)]
    }

    /// Returns the answers.
    async fn receive(&mut self, message: ToAgent) -> anyhow::Result<Vec<Body>> {
        let report = match message.body {
            Some(to_agent::Body::Orders(batch)) => {
                self.proofs.proofs.extend(batch.assignments.unwrap_or_default().proofs);
                let orders: Vec<Order> = convert_all("orders", batch.orders)?;
                for order in &orders {
                    let event = match order.action {
                        OrderAction::Start { app, .. } => AgentEvent::StartOrdered { app: app.0, at: monotonic_time() },
                        _ => AgentEvent::OtherOrder,
                    };
                    self.events.send(event).await;
                }
                self.node.obey(convert_required("fence", batch.fence)?, SessionId(batch.session), orders)
            }
            Some(to_agent::Body::Allowances(allowances)) => {
                self.proofs.proofs.extend(allowances.assignments.unwrap_or_default().proofs);
                self.node.allowances_version = allowances.version;
                self.node.report(None, Vec::new())
            }
            Some(to_agent::Body::Routes(routes)) => {
                let is_served =
                    |app: &mut u32| routes.apps.iter().any(|one| one.app == *app && !one.replicas.is_empty());
                let served: Vec<u32> = self.waking.extract_if(.., is_served).collect();
                return Ok(served.into_iter().map(|app| self.traffic(app, 0)).collect());
            }
            Some(to_agent::Body::Refusal(refusal)) => anyhow::bail!(refusal.text),
            other => {
                match other {
                    Some(to_agent::Body::Assignments(all)) => self.proofs = all,
                    Some(to_agent::Body::InventoryRequest(_)) => self.node.request_inventory(),
                    _ => {}
                }
                return Ok(Vec::new());
            }
        };
        Ok(vec![self.body_of(report)])
    }
}

/// No calls and no certificates arrive on them.
async fn open_other_streams(channel: Channel) -> anyhow::Result<impl Send> {
    let mut client = NodesClient::new(channel);
    let reports = tokio_stream::once(wire::CertificatesReport::default()).chain(tokio_stream::pending());
    Ok((client.calls(tokio_stream::pending()).await?, client.watch_certificates(reports).await?))
}

fn statistics() -> Body {
    const YEAR_MS: u64 = 365 * 86_400_000;
    let clock_unix_ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    Body::Statistics(wire::NodeStatistics {
        disk_free_bytes: 100 << 30,
        disk_bytes: 200 << 30,
        certificate_ends_unix_ms: clock_unix_ms + YEAR_MS,
        clock_unix_ms,
        ..Default::default()
    })
}
