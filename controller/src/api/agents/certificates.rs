//! Streams the certificates of routes and the ACME challenges to a node.

use std::sync::Arc;

use bellows_proto::node::{CertificatesReport, CertificatesUpdate};
use bellows_types::NodeId;
use bellows_types::wire::InvalidField;
use tokio::sync::watch;
use tonic::{Status, Streaming};

use crate::certificates::{HeldCertificates, Publication};
use crate::driver::AgentMessage;
use crate::services::Services;
use crate::status::ResponseStream;

/// The stream has no task and no channel of its own, because each agent keeps one open.
pub(super) fn watch(
    services: Arc<Services>,
    node: NodeId,
    reports: Streaming<CertificatesReport>,
) -> ResponseStream<CertificatesUpdate> {
    let mut published = services.certificates.subscribe();
    published.mark_changed();
    let watcher = Box::new(CertificateWatcher { services, node, reports, held: None, published });
    Box::pin(futures_util::stream::try_unfold(watcher, |mut watcher| async move {
        let services = watcher.services.clone();
        let update = tokio::select! {
            update = watcher.next_update() => update?,
            () = services.driver.stopped() => None,
        };
        Ok(update.map(|update| (update, watcher)))
    }))
}

struct CertificateWatcher {
    services: Arc<Services>,
    node: NodeId,
    reports: Streaming<CertificatesReport>,
    /// Known from the first report.
    held: Option<HeldCertificates>,
    published: watch::Receiver<Option<Publication>>,
}

impl CertificateWatcher {
    /// Returns `None` when the agent has ended the stream.
    async fn next_update(&mut self) -> Result<Option<CertificatesUpdate>, Status> {
        let (driver, node) = (&self.services.driver, self.node);
        let held = match &mut self.held {
            Some(held) => held,
            None => {
                let Some(first) = self.reports.message().await? else { return Ok(None) };
                let digests = first.held.into_iter().map(|one| Ok(((&one).try_into()?, one.digest)));
                self.held.insert(HeldCertificates::new(digests.collect::<Result<_, InvalidField>>()?))
            }
        };
        let inbox = driver.agent(node);
        loop {
            tokio::select! {
                report = self.reports.message() => {
                    let Some(CertificatesReport { challenges_version: version, .. }) = report? else { return Ok(None) };
                    Box::pin(inbox.send(AgentMessage::ChallengesServed { node, version })).await?;
                }
                Ok(()) = self.published.changed() => {
                    let publication = self.published.borrow_and_update().clone();
                    let publication = publication.ok_or_else(|| Status::unavailable("this controller does not lead"))?;
                    let Some(update) = held.catch_up(&publication) else { continue };
                    if !update.changed.is_empty() {
                        Box::pin(driver.require_session(node)).await?;
                    }
                    return Ok(Some(update));
                }
            }
        }
    }
}
