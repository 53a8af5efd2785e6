//! The certificates of routes: their stream to each node, and the ACME settings.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::Core;
use bellows_core::input::{AppRequest, Request};
use bellows_core::model::acme::AcmeSettings;
use bellows_core::model::object_key;
use bellows_core::model::secrets::CertificateReading;
use bellows_proto::node::{CertificatesReport, CertificatesUpdate};
use bellows_registry::{blocking, check_certificates};
use bellows_types::NodeId;
use bellows_types::wire::{InvalidField, check_length, check_text};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::Services;
use crate::auth::ApiCall;
use crate::certificates::{HeldCertificates, read_secrets};
use crate::driver::AgentMessage;
use crate::status::ResponseStream;

const MAX_CA_BYTES: usize = 64 << 10;

impl Services {
    /// Parses the newest versions of the secrets that the apps' routes name.
    pub(super) async fn route_certificates(
        &self,
        apps: &[AppRequest],
    ) -> Result<BTreeMap<u32, CertificateReading>, Status> {
        let routes =
            apps.iter().flat_map(|app| app.spec.traffic.routes.iter().map(move |route| (&app.spec.tenant, route)));
        let keys: BTreeSet<String> =
            routes.filter_map(|(tenant, route)| Some(object_key(tenant, route.certificate_secret()?))).collect();
        if keys.is_empty() {
            return Ok(BTreeMap::new());
        }
        let newest = move |core: &Core| {
            let found = |key: String| core.model().newest_secret(&key).cloned().map(|newest| (key, newest));
            keys.into_iter().filter_map(found).collect::<Vec<_>>()
        };
        let (secrets, identity) = (self.driver.read(newest).await?, self.identity.clone());
        Ok(blocking(move || read_secrets(&identity.cluster_key, &secrets)).await)
    }

    /// Returns the settings afterwards.
    pub(super) async fn update_acme_settings(
        &self,
        by: &ApiCall,
        add: AcmeSettings,
        remove: AcmeSettings,
    ) -> Result<AcmeSettings, Status> {
        if add != AcmeSettings::default() || remove != AcmeSettings::default() {
            check_settings(&add)?;
            let request = Request::UpdateAcmeSettings { add, remove };
            self.preview(by, "", request.clone()).await?;
            self.group.lock_out_first_release().await?;
            self.request(by, "", request).await?;
        }
        self.driver.read(|core| core.model().acme.settings.clone()).await
    }

    pub(super) fn watch_certificates(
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
        loop {
            tokio::select! {
                report = reports.message() => {
                    let Some(CertificatesReport { challenges_version: version, .. }) = report? else { return Ok(()) };
                    self.driver.agent(AgentMessage::ChallengesServed { node, version }).await?;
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

fn check_settings(AcmeSettings { directory, ca_pem, email }: &AcmeSettings) -> Result<(), Status> {
    if let Some(directory) = directory {
        check_text("acme.directory", directory, 1_024)?;
        if !directory.parse::<http::Uri>().is_ok_and(|url| url.scheme_str() == Some("https") && url.host().is_some()) {
            let problem = "is no HTTPS URL; pass for example https://acme-staging-v02.api.letsencrypt.org/directory";
            return Err(InvalidField::new("acme.directory", problem).into());
        }
    }
    if let Some(ca_pem) = ca_pem {
        check_length("acme.ca_pem", ca_pem, MAX_CA_BYTES)?;
        if check_certificates(ca_pem).is_err() || ca_pem.contains("PRIVATE KEY") {
            return Err(InvalidField::new("acme.ca_pem", "must hold certificates in PEM, and no key").into());
        }
    }
    if let Some(email) = email {
        check_text("acme.email", email, 254)?;
        let is_part = |part: &str| !part.is_empty() && !part.contains(['@', ',', '?', ' ', ':']);
        if !email.split_once('@').is_some_and(|(user, domain)| is_part(user) && is_part(domain)) {
            return Err(
                InvalidField::new("acme.email", "is no e-mail address; pass one such as ops@example.org").into()
            );
        }
    }
    Ok(())
}
