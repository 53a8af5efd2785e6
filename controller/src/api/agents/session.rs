//! A node's session:
//!
//! ```text
//! agent: Open -> controller: Greeting (or Refusal) -> agent: Hello -> controller: orders, agent: reports, until either side ends it
//! ```
//!
//! The response stream is returned before the agent's first message arrives, so that neither side waits for the other's headers.

use std::sync::Arc;
use std::time::Duration;

use bellows_core::input::{AgentIdentity, ImageReport};
use bellows_core::model::revocations::RevocationList;
use bellows_proto::node as wire;
use bellows_types::wire::{InvalidField, check_text, convert_all, convert_required, truncated};
use bellows_types::{AppId, Leadership, NodeId, SessionId, feature_level};
use tokio::sync::oneshot;
use tonic::{Status, Streaming};
use wire::from_agent::Body;

use super::join::{check_name, check_protocol};
use crate::auth::CallerConnection;
use crate::convert::revocations::list_from_log;
use crate::convert::{AgentHello, subscription_from_wire, traffic_report_from_wire};
use crate::driver::{AgentMessage, AgentSender, Outbox, OutboxClosed, OutboxStream, outbox};
use crate::services::Services;
use crate::status::stopping;

/// Time limit for the agent's first message.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Limit of the ids of a machine, a boot and an agent process.
const MAX_IDENTITY_BYTES: usize = 128;

pub(crate) fn serve(
    services: Arc<Services>,
    connection: Arc<CallerConnection>,
    node: NodeId,
    mut stream: Streaming<wire::FromAgent>,
) -> OutboxStream {
    let (outbox, messages, closed) = outbox();
    tokio::spawn(async move {
        if let Err(status) = run(&services, node, &mut stream, outbox, closed).await {
            tracing::debug!(%node, status = status.message(), "an agent's session ended");
        }
        connection.session_ended.notify_waiters();
    });
    messages
}

async fn run(
    services: &Services,
    node: NodeId,
    stream: &mut Streaming<wire::FromAgent>,
    outbox: Outbox,
    closed: OutboxClosed,
) -> Result<(), Status> {
    // Each agent has this task, so it keeps no room for what happens only once.
    let driver = services.driver.agent(node);
    let (session, proven_apps) = Box::pin(begin(services, &driver, node, stream, outbox)).await?;
    let result = tokio::select! {
        result = receive(services, &driver, node, session, proven_apps, stream) => result,
        () = closed.closed() => Ok(()), // the driver ended the session
    };
    driver.reserve().await?.send(AgentMessage::Disconnected { node, session })?;
    result
}

/// Returns the new session and the apps that the agent has proofs for.
async fn begin(
    services: &Services,
    driver: &AgentSender,
    node: NodeId,
    stream: &mut Streaming<wire::FromAgent>,
    outbox: Outbox,
) -> Result<(SessionId, Vec<AppId>), Status> {
    let open = match receive_open(stream).await {
        Ok(open) => open,
        Err(status) => {
            outbox.close(wire::Refusal { text: status.message().to_owned(), ..Default::default() });
            return Err(status);
        }
    };
    let proven_apps = services.identity.authority.proven_apps(node, &open.assignments.unwrap_or_default());
    // A new agent has no fence.
    let obeyed = Leadership {
        fence: open.fence.map(Into::into).unwrap_or_default(),
        id: open.leadership,
        restored_unix_ms: open.restored_unix_ms,
    };
    let (reply, session) = oneshot::channel();
    let agent = AgentIdentity { machine: open.machine, boot: open.boot, instance: open.instance, name: open.name };
    let connecting = AgentMessage::Connecting { node, agent, obeyed, outbox, session: reply };
    driver.send(connecting).await?;
    Ok((session.await.map_err(|_| stopping())?, proven_apps))
}

async fn receive_open(stream: &mut Streaming<wire::FromAgent>) -> Result<wire::Open, Status> {
    let first = tokio::time::timeout(OPEN_TIMEOUT, stream.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("no message within 10 s; a session begins with Open"))?;
    let Some(Body::Open(open)) = first?.and_then(|first| first.body) else {
        return Err(InvalidField::new("body", "a session begins with Open").into());
    };
    check_protocol(open.protocol)?;
    for (field, id) in [("machine", &open.machine), ("boot", &open.boot), ("instance", &open.instance)] {
        check_text(&format!("open.{field}"), id, MAX_IDENTITY_BYTES)?;
    }
    if !open.name.is_empty() {
        check_name(&open.name)?;
    }
    Ok(open)
}

async fn receive(
    services: &Services,
    driver: &AgentSender,
    node: NodeId,
    session: SessionId,
    mut proven_apps: Vec<AppId>,
    stream: &mut Streaming<wire::FromAgent>,
) -> Result<(), Status> {
    loop {
        let room = driver.reserve().await?;
        let Some(message) = stream.message().await? else { return Ok(()) };
        match convert(services, node, session, message) {
            Ok(None) => {}
            Ok(Some(mut message)) => {
                if let AgentMessage::Hello { facts, .. } = &mut message {
                    facts.proven_apps = std::mem::take(&mut proven_apps);
                    if let Err(error) = feature_level::check("the agent", facts.feature_level) {
                        return room.send(AgentMessage::Refused {
                            node,
                            session,
                            reason: error.to_string(),
                            retry: true,
                        });
                    }
                }
                room.send(message)?;
            }
            Err(error) => {
                room.send(AgentMessage::Refused { node, session, reason: error.to_string(), retry: false })?;
                return Err(error.into());
            }
        }
    }
}

/// Returns `None` for statistics, which the core does not need.
fn convert(
    services: &Services,
    node: NodeId,
    session: SessionId,
    message: wire::FromAgent,
) -> Result<Option<AgentMessage>, InvalidField> {
    let converted = match message.body {
        Some(Body::Hello(hello)) => {
            check_session("hello.session", session, hello.session)?;
            let AgentHello { facts, inventory, remembered } = convert_required("hello", Some(hello))?;
            Ok(AgentMessage::Hello { node, session, facts: Box::new(facts), inventory, remembered })
        }
        Some(Body::Alive(alive)) => Ok(AgentMessage::Alive { node, session, newcomer: SessionId(alive.nonce) }),
        Some(Body::Report(report)) => {
            check_session("report.session", session, report.session)?;
            let report = convert_required("report", Some(report))?;
            Ok(AgentMessage::Report { node, session, report })
        }
        Some(Body::Images(message)) => Ok(AgentMessage::Images { node, session, report: image_report(message) }),
        Some(Body::Revocations(shown)) => {
            let RevocationList { version, entries } = verified_revocations(services, node, &shown)?;
            Ok(AgentMessage::Revocations { node, session, version, revocations: entries.into_values().collect() })
        }
        Some(Body::Volumes(report)) => {
            Ok(AgentMessage::Volumes { node, session, report: convert_required("volumes", Some(report))? })
        }
        Some(Body::MetricReadings(all)) => {
            Ok(AgentMessage::Metrics { node, session, readings: convert_all("readings", all.readings)? })
        }
        Some(Body::Statistics(statistics)) => {
            services.telemetry.add_report(node, statistics, services.clock.now().0);
            return Ok(None);
        }
        Some(Body::Open(_)) => Err(InvalidField::new("body", "is a second Open")),
        Some(Body::Subscribe(message)) => {
            check_session("subscribe.session", session, message.session)?;
            let (apps, dropped) = subscription_from_wire(message).map_err(|error| error.within("subscribe"))?;
            Ok(AgentMessage::Subscribe { node, session, apps, dropped })
        }
        Some(Body::Traffic(message)) => {
            check_session("traffic.session", session, message.session)?;
            let report = traffic_report_from_wire(message).map_err(|error| error.within("traffic"))?;
            Ok(AgentMessage::Traffic { node, session, report })
        }
        None => Err(InvalidField::new("body", "is missing, or has a type that this version does not know")),
    };
    converted.map(Some)
}

/// Treats a list with a wrong signature as missing, so that the leader replaces it. It may be damaged, or left from
/// another cluster.
fn verified_revocations(
    services: &Services,
    node: NodeId,
    shown: &wire::SignedRevocations,
) -> Result<RevocationList, InvalidField> {
    if shown.list.is_empty() {
        return Ok(RevocationList { version: shown.version, ..RevocationList::default() });
    }
    let Some(list) = services.identity.authority.verify_revocations(shown) else {
        tracing::warn!(%node, "a node's list of revocations is not signed by this cluster, and is ignored");
        return Ok(RevocationList::default());
    };
    list_from_log(list)
}

/// Drops what exceeds the limits. Placement only prefers nodes by this report, so it may be incomplete.
fn image_report(message: wire::NodeImages) -> ImageReport {
    const MAX_IMAGES: usize = 2_048;
    let is_digest = |text: &String| text.parse::<bellows_image::Digest>().is_ok();
    let pulls = message.pulls.into_iter().filter(|(digest, _)| is_digest(digest));
    ImageReport {
        ready: message.ready.into_iter().filter(is_digest).take(MAX_IMAGES).collect(),
        pulls: pulls.map(|(digest, text)| (digest, truncated(text))).take(MAX_IMAGES).collect(),
    }
}

fn check_session(field: &str, expected: SessionId, actual: u64) -> Result<(), InvalidField> {
    match actual == expected.0 {
        true => Ok(()),
        false => Err(InvalidField::new(field, format!("is {actual}, but this is session {expected}"))),
    }
}
