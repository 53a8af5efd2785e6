//! Performs one step of an ACME order (RFC 8555). Keys leave this module only sealed.

use std::time::Duration;

use bellows_core::model::SealedSecret;
use bellows_core::model::acme::{
    ACCOUNT_PURPOSE, AcmeAccount, AcmeFailure, AcmeSettings, IssuedCertificate, certificate_purpose,
};
use bellows_core::model::secrets::unfit_certificate;
use bellows_core::task::{AcmeResult, AcmeStep, HttpChallenge};
use bellows_registry::blocking;
use bellows_types::wire::truncated;
use bellows_types::{Millis, error_chain};
use http::StatusCode;
use instant_acme::{
    Account, AccountBuilder, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewAccount, NewOrder,
    Order, OrderStatus, Problem, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::time::Instant;

use super::pem::read_certificate;
use super::transport::AcmeTransport;
use crate::clock::Clock;
use crate::cluster_key::ClusterKey;

/// For the validation, and again for the issuance.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(120));
/// Authorities may reject any nonce, and the client gives up on the third in a row.
const NONCE_RETRIES: usize = 2;
/// How long the download of a certificate is tried. Each issued one counts for the authority's weekly limit.
const DOWNLOAD_FOR: Duration = Duration::from_secs(86_400);
const FIRST_DOWNLOAD_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_DOWNLOAD_PAUSE: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
enum AcmeError {
    #[error("{}", describe(.0))]
    Refused(Problem),
    #[error("the request to the authority failed")]
    Request(#[source] instant_acme::Error),
    #[error("the account was sealed with another cluster.key, or is damaged")]
    UnreadableAccount,
    #[error("the authority offers no HTTP-01 challenge")]
    NoChallenge,
    #[error("the authority has declared the certificate request invalid, and names no cause")]
    Invalid,
    #[error("cannot create a key and its certificate request")]
    Key(#[from] rcgen::Error),
    #[error("the authority's answer {0}")]
    Unfit(String),
}

impl From<instant_acme::Error> for AcmeError {
    fn from(error: instant_acme::Error) -> Self {
        match error {
            instant_acme::Error::Api(problem) => Self::Refused(problem),
            other => Self::Request(other),
        }
    }
}

impl AcmeError {
    fn is(&self, kind: &str) -> bool {
        matches!(self, Self::Refused(problem) if kind_of(problem) == kind)
    }

    /// An authority answers `unauthorized` with status 401 or 403 to a deactivated account, but also names a failed validation so.
    fn has_lost_account(&self, step: &AcmeStep) -> bool {
        let is_deactivated = self.is("unauthorized") && !matches!(step, AcmeStep::Complete { .. });
        is_deactivated || self.is("accountDoesNotExist") || matches!(self, Self::UnreadableAccount)
    }
}

fn kind_of(problem: &Problem) -> &str {
    problem.r#type.as_deref().unwrap_or("unknown").trim_start_matches("urn:ietf:params:acme:error:")
}

fn describe(problem: &Problem) -> String {
    let details = problem.detail.iter().chain(problem.subproblems.iter().filter_map(|part| part.detail.as_ref()));
    let details = details.map(String::as_str).collect::<Vec<_>>().join(", ");
    format!("the authority reports \"{}\" ({details})", kind_of(problem))
}

pub(crate) async fn run_acme_step(
    settings: AcmeSettings,
    step: &AcmeStep,
    key: &ClusterKey,
    clock: Clock,
) -> AcmeResult {
    let for_transport = settings.clone();
    // It reads the system's certificates.
    let transport = match blocking(move || AcmeTransport::new(&for_transport)).await {
        Ok(transport) => transport,
        Err(error) => {
            return AcmeResult::Failed(AcmeFailure::new(format!("cannot set up HTTPS: {}", error_chain(&error))));
        }
    };
    let client = AcmeClient { settings, transport, key, clock };
    let mut retries = 0..NONCE_RETRIES;
    loop {
        match client.run(step).await {
            Ok(result) => return result,
            Err(error) if error.is("badNonce") && retries.next().is_some() => {}
            Err(error) => return AcmeResult::Failed(client.failure(step, &error)),
        }
    }
}

struct AcmeClient<'a> {
    settings: AcmeSettings,
    transport: AcmeTransport,
    key: &'a ClusterKey,
    clock: Clock,
}

impl AcmeClient<'_> {
    async fn run(&self, step: &AcmeStep) -> Result<AcmeResult, AcmeError> {
        match step {
            AcmeStep::Register(account) => self.register(account.as_ref()).await.map(AcmeResult::Registered),
            AcmeStep::Place { account, host } => place(&self.open(account).await?, host).await,
            AcmeStep::Complete { account, host, url } => {
                let mut order = self.open(account).await?.order(url.clone()).await?;
                validate(&mut order).await?;
                self.finalize(&mut order, host).await.map(AcmeResult::Issued)
            }
        }
    }

    fn failure(&self, step: &AcmeStep, error: &AcmeError) -> AcmeFailure {
        let wait = self.transport.retry_after().map(|wait| Millis(wait.as_secs() * 1_000));
        AcmeFailure {
            // The authority quotes what a foreign server has answered.
            cause: truncated(error_chain(error).replace(char::is_control, " ")),
            retry_after: wait.map(|wait| self.clock.now() + wait),
            account_lost: error.has_lost_account(step),
        }
    }

    fn builder(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.transport.clone()))
    }

    async fn open(&self, sealed: &SealedSecret) -> Result<Account, AcmeError> {
        let json = self.key.unseal(ACCOUNT_PURPOSE, sealed).ok_or(AcmeError::UnreadableAccount)?;
        let credentials = serde_json::from_slice(&json).map_err(|_| AcmeError::UnreadableAccount)?;
        Ok(self.builder().from_credentials(credentials).await?)
    }

    async fn register(&self, existing: Option<&SealedSecret>) -> Result<AcmeAccount, AcmeError> {
        let (directory, email) = (self.settings.directory().to_owned(), self.settings.email.clone());
        let contact = email.as_ref().map(|email| format!("mailto:{email}"));
        let contact = contact.as_deref();
        if let Some(sealed) = existing {
            self.open(sealed).await?.update_contacts(contact.as_slice()).await?;
            return Ok(AcmeAccount { sealed: sealed.clone(), directory, email });
        }
        let request =
            NewAccount { contact: contact.as_slice(), terms_of_service_agreed: true, only_return_existing: false };
        let (_, credentials) = self.builder().create(&request, directory.clone(), None).await?;
        let json = serde_json::to_vec(&credentials).map_err(instant_acme::Error::Json)?;
        Ok(AcmeAccount { sealed: self.key.seal(ACCOUNT_PURPOSE, &json), directory, email })
    }

    /// Each certificate gets a new P-256 key.
    async fn finalize(&self, order: &mut Order, host: &str) -> Result<IssuedCertificate, AcmeError> {
        let key = KeyPair::generate()?;
        let mut request = CertificateParams::new([host.to_owned()])?;
        request.distinguished_name = DistinguishedName::new();
        let chain = match order.finalize_csr(request.serialize_request(&key)?.der()).await {
            Ok(()) => self.download(order, host).await?.ok_or(AcmeError::Invalid)?,
            Err(error) if self.transport.error_status().is_some_and(|status| status.is_client_error()) => {
                return Err(error.into());
            }
            // The authority may have issued the certificate although its answer is lost.
            Err(error) => self.download(order, host).await?.ok_or(error)?,
        };
        let pem = format!("{chain}\n{}", key.serialize_pem());
        let facts = read_certificate(pem.as_bytes()).map_err(AcmeError::Unfit)?;
        if let Some(problem) = unfit_certificate(&Ok(facts.clone()), host, self.clock.now()) {
            return Err(AcmeError::Unfit(problem));
        }
        Ok(IssuedCertificate {
            sealed: self.key.seal(&certificate_purpose(host), pem.as_bytes()),
            directory: self.settings.directory().to_owned(),
            not_before: facts.not_before,
            not_after: facts.not_after,
        })
    }

    /// Outlasts an outage of the authority, because only this task has the certificate's key. Returns `None` if the
    /// authority has not begun to issue the certificate.
    async fn download(&self, order: &mut Order, host: &str) -> Result<Option<String>, AcmeError> {
        let (deadline, mut pause) = (Instant::now() + DOWNLOAD_FOR, FIRST_DOWNLOAD_PAUSE);
        loop {
            let error = match try_download(order).await {
                Ok(chain) => return Ok(chain),
                Err(error) => error,
            };
            let is_rejected = |status: StatusCode| status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS;
            let is_final = order.state().status == OrderStatus::Invalid
                || order.state().error.is_some()
                || (self.transport.error_status().is_some_and(is_rejected) && !error.is("badNonce"));
            let wait = self.transport.retry_after().unwrap_or_default().max(pause);
            if is_final || Instant::now() + wait > deadline {
                return Err(error);
            }
            tracing::warn!(host, error = ?error_chain(&error), ?wait, "cannot download a certificate yet");
            tokio::time::sleep(wait).await;
            pause = (pause * 2).min(LONGEST_DOWNLOAD_PAUSE);
        }
    }
}

async fn try_download(order: &mut Order) -> Result<Option<String>, AcmeError> {
    if order.state().status == OrderStatus::Ready && order.refresh().await?.status == OrderStatus::Ready {
        return Ok(None);
    }
    Ok(Some(order.poll_certificate(&POLLING).await?))
}

/// An order for one host has at most one authorization.
async fn place(account: &Account, host: &str) -> Result<AcmeResult, AcmeError> {
    let mut order = account.new_order(&NewOrder::new(&[Identifier::Dns(host.to_owned())])).await?;
    let url = order.url().to_owned();
    let mut authorizations = order.authorizations();
    let pending = authorizations.next().await.transpose()?.filter(|one| one.status == AuthorizationStatus::Pending);
    let Some(mut authorization) = pending else { return Ok(AcmeResult::Placed { url, challenge: None }) };
    let challenge = authorization.challenge(ChallengeType::Http01).ok_or(AcmeError::NoChallenge)?;
    let key_authorization = challenge.key_authorization().as_str().to_owned();
    let challenge = HttpChallenge { host: host.to_owned(), token: challenge.token.clone(), key_authorization };
    Ok(AcmeResult::Placed { url, challenge: Some(challenge) })
}

async fn validate(order: &mut Order) -> Result<(), AcmeError> {
    let mut authorizations = order.authorizations();
    let pending = authorizations.next().await.transpose()?.filter(|one| one.status == AuthorizationStatus::Pending);
    if let Some(mut authorization) = pending {
        let mut challenge = authorization.challenge(ChallengeType::Http01).ok_or(AcmeError::NoChallenge)?;
        if challenge.status == ChallengeStatus::Pending {
            challenge.set_ready().await?;
        }
    }
    if order.poll_ready(&POLLING).await? == OrderStatus::Ready {
        return Ok(());
    }
    // Some authorities name the cause only in the challenge.
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await.ok_or(AcmeError::Invalid)??;
    let problem = authorization.refresh().await?.challenges.iter().find_map(|challenge| challenge.error.clone());
    Err(problem.map_or(AcmeError::Invalid, AcmeError::Refused))
}
