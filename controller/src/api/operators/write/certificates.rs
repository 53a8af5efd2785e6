//! Checks the certificates that routes name, and changes the ACME settings.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::Core;
use bellows_core::input::{AppRequest, Request};
use bellows_core::model::acme::AcmeSettings;
use bellows_core::model::object_key;
use bellows_core::model::secrets::CertificateReading;
use bellows_registry::{blocking, check_certificates};
use bellows_types::wire::{InvalidField, check_length, check_text};
use tonic::Status;

use crate::auth::ApiCall;
use crate::certificates::read_secrets;
use crate::services::Services;

const MAX_CA_BYTES: usize = 64 << 10;

impl Services {
    /// Parses the newest versions of the secrets that the apps' routes name.
    pub(crate) async fn route_certificates(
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
    pub(crate) async fn update_acme_settings(
        &self,
        by: &ApiCall,
        add: AcmeSettings,
        remove: AcmeSettings,
    ) -> Result<AcmeSettings, Status> {
        if add != AcmeSettings::default() || remove != AcmeSettings::default() {
            check_settings(&add)?;
            let request = Request::UpdateAcmeSettings { add, remove };
            self.preview(by, "", request.clone()).await?;
            self.request(by, "", request).await?;
        }
        self.driver.read(|core| core.model().acme.settings.clone()).await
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
