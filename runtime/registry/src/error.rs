use std::time::Duration;

/// The waits after a server error without `Retry-After`.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(200), Duration::from_millis(600), Duration::from_secs(2)];

/// Each `host` is for messages: it also names the token service or the target of a redirect, if that failed.
/// Each `reason` is the server's own text.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error(
        "{name:?} is not a name of an image in a registry ({problem}); expected for example nginx:1.27 or registry.example.org/team/web:1.4"
    )]
    InvalidName { name: String, problem: String },
    #[error("{0:?} is not a registry; expected a host with an optional port, for example registry.example.org:5000")]
    InvalidHost(String),
    #[error("the file has no valid certificate; expected certificates in PEM format, and no private key")]
    InvalidCertificates,
    #[error("its registry is blocked (see `bellows registry ls`)")]
    Blocked,
    #[error("cannot reach registry {host}: {cause}. {}", connection_remedy(cause))]
    Unreachable { host: String, cause: String },
    #[error("registry {host} has no {object}{}", quoted(reason))]
    NotFound { host: String, object: String, reason: Option<String> },
    #[error("registry {host} denies access {}{}; {} `bellows registry login {host}`", for_user(username), quoted(reason), denial_remedy(*status, reason))]
    Denied { host: String, username: String, status: u16, reason: Option<String> },
    #[error("registry {host} limits the rate of requests{} and accepts the next one in {} s; `bellows registry login` or a mirror may raise the limit", quoted(reason), wait.as_millis().div_ceil(1_000))]
    RateLimited { host: String, wait: Duration, reason: Option<String> },
    #[error("registry {host} answers with status {status}{}", quoted(reason))]
    Status { host: String, status: u16, wait: Option<Duration>, reason: Option<String> },
    #[error("{missing}, but a mirror that may have it failed: {mirror}")]
    MirrorFailed { mirror: Box<Self>, missing: Box<Self> },
    #[error("registry {host} sent an invalid answer: {problem}")]
    Invalid { host: String, problem: String },
    #[error(transparent)]
    Store(#[from] bellows_image::Error),
}

impl RegistryError {
    /// Returns whether a later attempt can succeed without an operator.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::RateLimited { .. }
                | Self::Status { status: 408 | 500.., .. }
                | Self::MirrorFailed { .. }
        )
    }

    /// Returns whether the name leads to no image. Docker Hub answers 401 for a repository that does not exist.
    pub fn is_missing_image(&self) -> bool {
        match self {
            Self::InvalidName { .. } | Self::InvalidHost(_) | Self::Blocked | Self::NotFound { .. } => true,
            Self::Denied { status: 401, username, .. } => username.is_empty(),
            _ => false,
        }
    }

    /// Returns when a waiting command should try again after this many retries, or `None` if it should fail.
    pub fn retry_delay(&self, retries: usize) -> Option<Duration> {
        match self {
            Self::RateLimited { wait, .. } => Some(*wait),
            Self::Status { wait, .. } if self.is_transient() => wait.or(RETRY_DELAYS.get(retries).copied()),
            Self::MirrorFailed { mirror, .. } => mirror.retry_delay(retries),
            _ => None,
        }
    }

    /// Returns what to report when the next endpoint has failed too.
    pub(crate) fn followed_by(self, next: Self) -> Self {
        match self.is_transient() && next.is_missing_image() {
            true => Self::MirrorFailed { mirror: Box::new(self), missing: Box::new(next) },
            false => next,
        }
    }
}

/// Escapes the characters that are not printable.
fn quoted(reason: &Option<String>) -> String {
    reason.as_ref().map(|reason| format!(" ({reason:?})")).unwrap_or_default()
}

fn denial_remedy(status: u16, reason: &Option<String>) -> &'static str {
    if status == 403 && reason.is_some() { "if it needs another password, run" } else { "check the name, and run" }
}

fn for_user(username: &str) -> String {
    if username.is_empty() { "without a password".to_owned() } else { format!("to user {username:?}") }
}

/// Matches the texts of rustls, whose errors arrive inside several layers of `io::Error`.
fn connection_remedy(cause: &str) -> &'static str {
    let has = |texts: &[&str]| texts.iter().any(|text| cause.contains(text));
    if has(&["NotValidForName", "not valid for name"]) {
        "Use a name that the certificate's subjectAltName lists, or issue one for this name"
    } else if has(&["Expired", "certificate expired", "NotValidYet", "not valid yet"]) {
        "Check this machine's clock, or renew the registry's certificate"
    } else if has(&["InvalidPurpose", "extended key usage"]) {
        "Issue a certificate whose extendedKeyUsage has serverAuth"
    } else if cause.contains("CaUsedAsEndEntity") {
        "Run `bellows registry set HOST --ca FILE` with the certificate that the registry itself presents"
    } else if cause.contains("certificate") {
        "For a private certificate authority, run `bellows registry set HOST --ca FILE`"
    } else if cause.contains("corrupt message") {
        "If it has no TLS, run `bellows registry set HOST --plain-http`"
    } else {
        "Check the name, the network and $HTTPS_PROXY"
    }
}
