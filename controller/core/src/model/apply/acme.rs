//! Commands that record the settings, the account and the orders of ACME.

use super::Application;
use crate::effect::EventKind;
use crate::ids::AppId;
use crate::model::acme::{AcmeChange, AcmeHostChange, AcmeSettings};

impl Application<'_> {
    pub(super) fn change_acme(&mut self, change: &AcmeChange) {
        let acme = &mut self.model.acme;
        match change {
            AcmeChange::Settings(settings) => self.set_acme_settings(settings),
            AcmeChange::Account(account) if account.directory == acme.settings.directory() => {
                acme.account = Some(account.clone());
            }
            AcmeChange::Account(_) => {}
            AcmeChange::Host(host, change) => self.change_acme_host(host, change),
        }
    }

    /// Orders may have failed because of the earlier settings, so they are repeated at once. A wait that the authority has asked for stays.
    fn set_acme_settings(&mut self, settings: &AcmeSettings) {
        let acme = &mut self.model.acme;
        let is_other_authority = settings.directory() != acme.settings.directory();
        acme.settings.clone_from(settings);
        acme.account.take_if(|_| is_other_authority);
        for record in acme.hosts.values_mut() {
            record.attempts = 0;
            record.failure.take_if(|_| is_other_authority);
        }
        self.audit(EventKind::ClusterChanged, None, None, "cluster_changed", "the ACME settings changed".to_owned());
    }

    fn change_acme_host(&mut self, host: &str, change: &AcmeHostChange) {
        let (acme, at) = (&mut self.model.acme, self.command.at);
        if matches!(change, AcmeHostChange::Attempt(_)) {
            acme.hosts.entry(host.to_owned()).or_default();
        }
        let Some(record) = acme.hosts.get_mut(host) else { return };
        match change {
            AcmeHostChange::Attempt(number) => (record.attempts, record.attempted) = (*number, at),
            // The leader repeats a proposal until it sees the result.
            AcmeHostChange::Issued(issued) if record.certificate.as_ref() == Some(issued) => {}
            AcmeHostChange::Issued(issued) => {
                (record.certificate, record.attempts, record.failure) = (Some(issued.clone()), 0, None);
                let text = format!("the certificate of {host} was issued, valid until {}", issued.not_after.utc());
                self.audit_certificate(host, "certificate_issued", &text);
            }
            AcmeHostChange::Failed(failure) => {
                record.failure = Some(failure.clone());
                acme.account.take_if(|_| failure.account_lost);
                let text = format!("certificate request {} for {host} failed: {}", record.attempts, failure.cause);
                self.audit_certificate(host, "certificate_failed", &text);
            }
            AcmeHostChange::Used(true) => record.unused_since = None,
            AcmeHostChange::Used(false) => record.unused_since = record.unused_since.or(Some(at)),
            AcmeHostChange::Forget => {
                acme.hosts.remove(host);
                acme.account.take_if(|_| acme.hosts.is_empty());
                let text = format!("the certificate of {host} was removed, because no route uses it");
                self.audit(EventKind::Certificate, None, None, "certificate_removed", text);
            }
        }
    }

    fn audit_certificate(&mut self, host: &str, code: &str, text: &str) {
        let apps =
            self.model.apps.values().filter(|app| {
                app.published_routes().iter().any(|route| route.certificate.is_some() && route.host == host)
            });
        for app in apps.map(|app| app.id).collect::<Vec<AppId>>() {
            self.audit(EventKind::Certificate, Some(app), None, code, text.to_owned());
        }
    }
}
