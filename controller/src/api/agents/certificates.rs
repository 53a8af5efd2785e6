//! Streams the certificates of routes and the ACME challenges to a node.

use crate::certificates::HeldCertificates;
use crate::driver::AgentMessage;
use crate::services::Services;
use crate::status::ResponseStream;
use bellows_proto::node::{CertificatesReport, CertificatesUpdate};
use bellows_types::NodeId;
use bellows_types::wire::InvalidField;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

impl Services {
    pub(crate) fn watch_certificates(
        &self,
        node: NodeId,
        reports: Streaming<CertificatesReport>,
    ) -> ResponseStream<CertificatesUpdate> {
        let (services, (updates, stream)) = (self.clone(), mpsc::channel(1));
        tokio::spawn(async move {
            let ended = tokio::select! {
                ended = services.send_certificates(node, reports, &updates) => ended,
                () = services.driver.stopped() => Ok(()),
            };
            if let Err(status) = ended {
                // The agent may have disconnected.
                let _ = updates.send(Err(status)).await;
            }
        });
        Box::pin(ReceiverStream::new(stream))
    }

    async fn send_certificates(
        &self,
        node: NodeId,
        mut reports: Streaming<CertificatesReport>,
        updates: &mpsc::Sender<Result<CertificatesUpdate, Status>>,
    ) -> Result<(), Status> {
        let Some(first) = reports.message().await? else { return Ok(()) };
        let digests = first.held.into_iter().map(|one| Ok(((&one).try_into()?, one.digest)));
        let mut held = HeldCertificates::new(digests.collect::<Result<_, InvalidField>>()?);
        let mut published = self.certificates.subscribe();
        published.mark_changed();
        let driver = self.driver.agent(node);
        loop {
            tokio::select! {
                report = reports.message() => {
                    let Some(CertificatesReport { challenges_version: version, .. }) = report? else { return Ok(()) };
                    driver.send(AgentMessage::ChallengesServed { node, version }).await?;
                }
                Ok(()) = published.changed() => {
                    let publication = published.borrow_and_update().clone();
                    let publication = publication.ok_or_else(|| Status::unavailable("this controller does not lead"))?;
                    let Some(update) = held.catch_up(&publication) else { continue };
                    if !update.changed.is_empty() {
                        self.driver.require_session(node).await?;
                    }
                    if updates.send(Ok(update)).await.is_err() {
                        return Ok(());
                    }
                }
            }
        }
    }
}
