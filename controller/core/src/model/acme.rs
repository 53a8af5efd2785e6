//! What the cluster has from its ACME authority, and when a host may be ordered next.
//!
//! An order is recorded before it starts. Every later leader therefore waits as long as the one that started it would.

use std::collections::BTreeMap;

use bellows_types::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

use super::SealedSecret;

pub const DEFAULT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The purpose with which the account is sealed.
pub const ACCOUNT_PURPOSE: &str = "acme/account";

const MINUTE: u64 = 60_000;
/// Minutes from the start of each order that gave no certificate to the next. Let's Encrypt allows five failed validations an hour.
const RETRY_MINUTES: [u64; 8] = [1, 5, 20, 30, 60, 120, 240, 360];
/// The longest wait after an operator has changed or restarted the app. It also keeps within five orders an hour.
const RETRY_AFTER_CHANGE: Millis = Millis(20 * MINUTE);
/// An authority that issues certificates which are about to end must not cause a loop of orders.
const MIN_RENEWAL_INTERVAL: Millis = Millis(10_000);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeState {
    pub settings: AcmeSettings,
    /// Registered with the first order, and removed with the last host.
    pub account: Option<AcmeAccount>,
    pub hosts: BTreeMap<String, AcmeHost>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeSettings {
    /// Absent: [`DEFAULT_DIRECTORY`].
    pub directory: Option<String>,
    /// Further root certificates for connections to the authority.
    pub ca_pem: Option<String>,
    pub email: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeAccount {
    /// Its URL and key.
    pub sealed: SealedSecret,
    pub directory: String,
    /// The address that the authority has.
    pub email: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeHost {
    pub certificate: Option<IssuedCertificate>,
    /// Orders that have started since the certificate was issued, or since the settings changed.
    pub attempts: u32,
    /// When the last order started.
    pub attempted: Timestamp,
    /// Of the last order that failed since the certificate was issued.
    pub failure: Option<AcmeFailure>,
    pub unused_since: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedCertificate {
    /// The chain and its key in PEM.
    pub sealed: SealedSecret,
    pub directory: String,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeFailure {
    pub cause: String,
    /// The authority has asked for no further order before this time.
    pub retry_after: Option<Timestamp>,
    /// The authority does not accept the account any more, so the next order registers another.
    pub account_lost: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcmeChange {
    Settings(AcmeSettings),
    /// Ignored if the directory has changed meanwhile.
    Account(AcmeAccount),
    Host(String, AcmeHostChange),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcmeHostChange {
    /// An order starts, which raises `attempts` to this number.
    Attempt(u32),
    Issued(IssuedCertificate),
    Failed(AcmeFailure),
    /// Whether a route needs the host.
    Used(bool),
    Forget,
}

/// Returns the purpose with which a host's certificate is sealed.
pub fn certificate_purpose(host: &str) -> String {
    format!("acme/certificate/{host}")
}

impl AcmeSettings {
    pub fn directory(&self) -> &str {
        self.directory.as_deref().unwrap_or(DEFAULT_DIRECTORY)
    }

    /// Returns these settings without the fields that `remove` has, and with those of `add`.
    pub fn updated(&self, add: Self, remove: &Self) -> Self {
        let kept = |own: &Option<String>, removed: &Option<String>| own.clone().filter(|_| removed.is_none());
        Self {
            directory: add.directory.or_else(|| kept(&self.directory, &remove.directory)),
            ca_pem: add.ca_pem.or_else(|| kept(&self.ca_pem, &remove.ca_pem)),
            email: add.email.or_else(|| kept(&self.email, &remove.email)),
        }
    }
}

impl AcmeFailure {
    pub fn new(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), retry_after: None, account_lost: false }
    }
}

impl AcmeHost {
    /// Returns when the next order is due. `changed` is the time of the newest revision of the apps that need the host.
    pub fn next_order(&self, settings: &AcmeSettings, changed: Timestamp) -> Timestamp {
        let allowed = self.failure.as_ref().and_then(|failure| failure.retry_after).unwrap_or_default();
        let due = match self.attempts.checked_sub(1) {
            Some(earlier) => {
                let wait = Millis(RETRY_MINUTES[(earlier as usize).min(RETRY_MINUTES.len() - 1)] * MINUTE);
                self.attempted + if changed > self.attempted { wait.min(RETRY_AFTER_CHANGE) } else { wait }
            }
            None => self.renewal(settings).unwrap_or_default(),
        };
        due.max(allowed)
    }

    /// Returns the end of the second third of the certificate's lifetime. `None` without a certificate from the present authority.
    fn renewal(&self, settings: &AcmeSettings) -> Option<Timestamp> {
        let issued = self.certificate.as_ref().filter(|issued| issued.directory == settings.directory())?;
        let two_thirds = issued.not_before + Millis((issued.not_after - issued.not_before).0 / 3 * 2);
        // An authority may date a certificate back by more than that.
        let half_of_the_rest = Millis((issued.not_after - self.attempted).0 / 2);
        let earliest = self.attempted + half_of_the_rest.max(MIN_RENEWAL_INTERVAL);
        // After a failure, `attempted` is the time of a renewal that was due already.
        Some(if self.failure.is_some() { two_thirds } else { two_thirds.max(earliest) })
    }
}

impl AcmeState {
    /// Returns the account if it can be used without a request to the authority.
    pub fn current_account(&self) -> Option<&AcmeAccount> {
        self.account.as_ref().filter(|account| account.email == self.settings.email)
    }

    pub(super) fn sealed_secrets(&self) -> impl Iterator<Item = (String, SealedSecret)> {
        let account = self.account.iter().map(|account| (ACCOUNT_PURPOSE.to_owned(), account.sealed.clone()));
        let certificates = self.hosts.iter().filter_map(|(host, record)| {
            Some((certificate_purpose(host), record.certificate.as_ref()?.sealed.clone()))
        });
        account.chain(certificates)
    }

    pub(super) fn sealed_secrets_mut(&mut self) -> impl Iterator<Item = &mut SealedSecret> {
        let certificates = self.hosts.values_mut().filter_map(|record| record.certificate.as_mut());
        self.account.iter_mut().map(|account| &mut account.sealed).chain(certificates.map(|issued| &mut issued.sealed))
    }
}
