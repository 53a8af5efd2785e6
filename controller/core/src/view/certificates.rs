//! The state of the certificates that the cluster provides for routes.

use std::collections::BTreeSet;

use bellows_types::app::{CertificateScope, CertificateSource};
use bellows_types::{Reason, Timestamp};

use super::View;
use super::explain::Answer;
use crate::certificates::{nodes_without_challenge, obstacle};
use crate::context::ClusterView;
use crate::model::acme::{AcmeChange, AcmeHost, AcmeHostChange};
use crate::model::secrets::{set_certificate_command, unfit_certificate};
use crate::model::{App, object_key};
use crate::state::certificates::{AcmePhase, NeededCertificate};

#[derive(Clone, Debug)]
pub struct CertificateRow {
    pub scope: CertificateScope,
    pub source: CertificateSource,
    /// `None` while there is no certificate.
    pub not_after: Option<Timestamp>,
    pub condition: CertificateCondition,
    /// One sentence that names the scope.
    pub text: String,
}

/// The worst is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CertificateCondition {
    Valid,
    /// There is no valid certificate yet, and nothing has failed.
    Pending,
    /// An order has failed, or the secret cannot be served. An earlier certificate may still be valid.
    Failing,
}

impl View<'_> {
    /// Returns nothing on a follower.
    pub fn certificates(&self) -> Vec<CertificateRow> {
        let Some(view) = self.cluster() else { return Vec::new() };
        view.state.certificates.needed.iter().map(|(scope, needed)| row(&view, scope, needed)).collect()
    }

    pub fn certificates_of(&self, app: &App) -> Vec<CertificateRow> {
        let Some(view) = self.cluster() else { return Vec::new() };
        let provided = app.published_routes().iter().filter_map(|route| route.provided_certificate());
        let scopes: BTreeSet<_> = provided.map(|(scope, _)| scope).collect();
        scopes.iter().filter_map(|scope| Some(row(&view, scope, view.state.certificates.needed.get(scope)?))).collect()
    }

    /// Returns the state of the app's worst certificate, unless all are valid.
    pub(super) fn certificate_reason(&self, app: &App) -> Option<Reason> {
        let worst = self.certificates_of(app).into_iter().max_by_key(|row| row.condition)?;
        match worst.condition {
            CertificateCondition::Valid => None,
            CertificateCondition::Pending => Some(Reason::new("certificate_pending", worst.text)),
            CertificateCondition::Failing => Some(Reason::new("certificate_failed", worst.text)),
        }
    }

    pub(super) fn explain_certificates(&self, app: &App) -> Option<Answer> {
        let mut rows = self.certificates_of(app);
        rows.sort_by_key(|row| std::cmp::Reverse(row.condition));
        let mut texts = rows.into_iter().map(|row| row.text);
        let answer = texts.next()?;
        Some(Answer::new("Which certificates do its routes have?", answer, texts.collect()))
    }
}

fn row(view: &ClusterView<'_>, scope: &CertificateScope, needed: &NeededCertificate) -> CertificateRow {
    let host = match scope {
        CertificateScope::Host(host) => host.as_str(),
        CertificateScope::Port(_) => "",
    };
    let (not_after, condition, text) = match &needed.source {
        CertificateSource::Auto => ordered(view, host, needed.changed),
        CertificateSource::Secret(name) => from_secret(view, host, &object_key(&needed.tenant, name)),
    };
    CertificateRow {
        scope: scope.clone(),
        source: needed.source.clone(),
        not_after,
        condition,
        text: format!("{scope} {text}"),
    }
}

/// The end of the certificate, its condition, and a sentence without its subject.
type Description = (Option<Timestamp>, CertificateCondition, String);

fn from_secret(view: &ClusterView<'_>, host: &str, key: &str) -> Description {
    let failing = |problem: &str| format!("needs secret {key}, which {problem}; run {}", set_certificate_command(key));
    let Some(newest) = view.model.newest_secret(key) else {
        return (None, CertificateCondition::Failing, failing("does not exist"));
    };
    let Some(reading) = view.state.certificates.readings.get(&newest.version) else {
        return (None, CertificateCondition::Pending, format!("waits until the leader has read secret {key}"));
    };
    let not_after = reading.as_ref().ok().map(|facts| facts.not_after);
    match unfit_certificate(reading, host, view.now) {
        Some(problem) => (not_after, CertificateCondition::Failing, failing(&problem)),
        None => {
            let (version, end) = (newest.version, not_after.unwrap_or_default().utc());
            (
                not_after,
                CertificateCondition::Valid,
                format!("has the certificate of secret {key}, version {version}, valid until {end}"),
            )
        }
    }
}

fn ordered(view: &ClusterView<'_>, host: &str, changed: Timestamp) -> Description {
    let never_ordered = AcmeHost::default();
    let record = view.model.acme.hosts.get(host).unwrap_or(&never_ordered);
    let not_after = record.certificate.as_ref().map(|issued| issued.not_after);
    let (condition, has) = match &record.certificate {
        None => (CertificateCondition::Pending, "has no certificate yet".to_owned()),
        Some(issued) if issued.not_after <= view.now => {
            (CertificateCondition::Failing, format!("has a certificate that expired at {}", issued.not_after.utc()))
        }
        Some(issued) => (
            CertificateCondition::Valid,
            format!("has a certificate from {}, valid until {}", issued.directory, issued.not_after.utc()),
        ),
    };
    let next = next_step(view, host, record.next_order(&view.model.acme.settings, changed));
    match &record.failure {
        Some(failure) => (
            not_after,
            CertificateCondition::Failing,
            format!("{has}, and the last certificate request failed: {}; {next}", failure.cause),
        ),
        None => (not_after, condition, format!("{has}; {next}")),
    }
}

fn next_step(view: &ClusterView<'_>, host: &str, due: Timestamp) -> String {
    match view.state.certificates.orders.get(host).map(|order| &order.phase) {
        None if due > view.now => format!("the next certificate request is at {}", due.utc()),
        None => format!("a certificate request waits, because {}", obstacle(view).unwrap_or("others are running")),
        Some(AcmePhase::Publishing { version, .. }) => match nodes_without_challenge(view, *version).first() {
            Some(node) => format!("a certificate request waits until {} answers its challenge", view.node_name(*node)),
            None => "the nodes answer the challenge of a certificate request".to_owned(),
        },
        Some(AcmePhase::Completing(_)) => "the authority validates a certificate request".to_owned(),
        Some(AcmePhase::Recording(AcmeChange::Host(_, AcmeHostChange::Issued(_) | AcmeHostChange::Failed(_)), _)) => {
            "a certificate request has just finished".to_owned()
        }
        Some(_) => format!("a certificate request is being sent to {}", view.model.acme.settings.directory()),
    }
}
