//! The settings, the account and the certificates of ACME.

use bellows_core::model::SealedSecret;
use bellows_core::model::acme::{
    AcmeAccount, AcmeChange, AcmeFailure, AcmeHost, AcmeHostChange, AcmeSettings, AcmeState, IssuedCertificate,
};
use bellows_proto::log::acme_change::{Change, Forget};
use bellows_proto::{log as wire, types};
use bellows_types::Timestamp;
use bellows_types::wire::required;

use super::Result;

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

pub(crate) fn acme_settings_to_wire(settings: &AcmeSettings) -> types::AcmeSettings {
    let AcmeSettings { directory, ca_pem, email } = settings.clone();
    types::AcmeSettings {
        directory: directory.unwrap_or_default(),
        ca_pem: ca_pem.unwrap_or_default(),
        email: email.unwrap_or_default(),
    }
}

pub(crate) fn acme_settings_from_wire(settings: Option<types::AcmeSettings>) -> AcmeSettings {
    let types::AcmeSettings { directory, ca_pem, email } = settings.unwrap_or_default();
    AcmeSettings { directory: non_empty(directory), ca_pem: non_empty(ca_pem), email: non_empty(email) }
}

pub(super) fn acme_to_log(acme: &AcmeState) -> Option<wire::Acme> {
    (*acme != AcmeState::default()).then(|| wire::Acme {
        settings: Some(acme_settings_to_wire(&acme.settings)),
        account: acme.account.as_ref().map(account_to_log),
        hosts: acme.hosts.iter().map(|(host, record)| (host.clone(), host_to_log(record))).collect(),
    })
}

pub(super) fn acme_from_log(acme: Option<wire::Acme>) -> AcmeState {
    let wire::Acme { settings, account, hosts } = acme.unwrap_or_default();
    AcmeState {
        settings: acme_settings_from_wire(settings),
        account: account.map(account_from_log),
        hosts: hosts.into_iter().map(|(host, record)| (host, host_from_log(record))).collect(),
    }
}

pub(super) fn acme_change_to_log(change: &AcmeChange) -> wire::AcmeChange {
    let (host, change) = match change {
        AcmeChange::Settings(settings) => ("", Change::Settings(acme_settings_to_wire(settings))),
        AcmeChange::Account(account) => ("", Change::Account(account_to_log(account))),
        AcmeChange::Host(host, change) => (host.as_str(), host_change_to_log(change)),
    };
    wire::AcmeChange { host: host.to_owned(), change: Some(change) }
}

fn host_change_to_log(change: &AcmeHostChange) -> Change {
    match change {
        AcmeHostChange::Attempt(number) => Change::Attempt(*number),
        AcmeHostChange::Issued(issued) => Change::Issued(issued_to_log(issued)),
        AcmeHostChange::Failed(failure) => Change::Failed(failure_to_log(failure)),
        AcmeHostChange::Used(is_used) => Change::Used(*is_used),
        AcmeHostChange::Forget => Change::Forget(Forget {}),
    }
}

pub(super) fn acme_change_from_log(wire::AcmeChange { host, change }: wire::AcmeChange) -> Result<AcmeChange> {
    let change = match required("acme.change", change)? {
        Change::Settings(settings) => return Ok(AcmeChange::Settings(acme_settings_from_wire(Some(settings)))),
        Change::Account(account) => return Ok(AcmeChange::Account(account_from_log(account))),
        Change::Attempt(number) => AcmeHostChange::Attempt(number),
        Change::Issued(issued) => AcmeHostChange::Issued(issued_from_log(issued)),
        Change::Failed(failure) => AcmeHostChange::Failed(failure_from_log(failure)),
        Change::Used(is_used) => AcmeHostChange::Used(is_used),
        Change::Forget(Forget {}) => AcmeHostChange::Forget,
    };
    Ok(AcmeChange::Host(host, change))
}

fn account_to_log(account: &AcmeAccount) -> wire::AcmeAccount {
    let AcmeAccount { sealed, directory, email } = account.clone();
    wire::AcmeAccount { sealed: sealed.0, directory, email: email.unwrap_or_default() }
}

fn account_from_log(wire::AcmeAccount { sealed, directory, email }: wire::AcmeAccount) -> AcmeAccount {
    AcmeAccount { sealed: SealedSecret(sealed), directory, email: non_empty(email) }
}

fn host_to_log(record: &AcmeHost) -> wire::AcmeHost {
    wire::AcmeHost {
        certificate: record.certificate.as_ref().map(issued_to_log),
        attempts: record.attempts,
        attempted_unix_ms: record.attempted.0,
        failure: record.failure.as_ref().map(failure_to_log),
        unused_since_unix_ms: record.unused_since.map(|since| since.0),
    }
}

fn host_from_log(record: wire::AcmeHost) -> AcmeHost {
    AcmeHost {
        certificate: record.certificate.map(issued_from_log),
        attempts: record.attempts,
        attempted: Timestamp(record.attempted_unix_ms),
        failure: record.failure.map(failure_from_log),
        unused_since: record.unused_since_unix_ms.map(Timestamp),
    }
}

fn issued_to_log(issued: &IssuedCertificate) -> wire::IssuedCertificate {
    wire::IssuedCertificate {
        sealed: issued.sealed.0.clone(),
        directory: issued.directory.clone(),
        not_before_unix_ms: issued.not_before.0,
        not_after_unix_ms: issued.not_after.0,
    }
}

fn issued_from_log(issued: wire::IssuedCertificate) -> IssuedCertificate {
    IssuedCertificate {
        sealed: SealedSecret(issued.sealed),
        directory: issued.directory,
        not_before: Timestamp(issued.not_before_unix_ms),
        not_after: Timestamp(issued.not_after_unix_ms),
    }
}

fn failure_to_log(failure: &AcmeFailure) -> wire::AcmeFailure {
    let AcmeFailure { cause, retry_after, account_lost } = failure.clone();
    wire::AcmeFailure { cause, retry_after_unix_ms: retry_after.map(|at| at.0), account_lost }
}

fn failure_from_log(wire::AcmeFailure { cause, retry_after_unix_ms, account_lost }: wire::AcmeFailure) -> AcmeFailure {
    AcmeFailure { cause, retry_after: retry_after_unix_ms.map(Timestamp), account_lost }
}
