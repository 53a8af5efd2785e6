use std::time::Duration;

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
    #[error("registry {host} has no {object}")]
    NotFound { host: String, object: String },
    #[error(
        "registry {host} denies access {}; check the name, and run `bellows registry login {host}`",
        for_user(username)
    )]
    Denied { host: String, username: String },
    #[error("registry {host} limits the rate of requests and accepts the next one in {} s; `bellows registry login` or a mirror may raise the limit", wait.as_millis().div_ceil(1_000))]
    RateLimited { host: String, wait: Duration },
    #[error("registry {host} answers with status {status} {message:?}")]
    Status { host: String, status: u16, message: String },
    #[error("registry {host} sent an invalid answer: {problem}")]
    Invalid { host: String, problem: String },
    #[error(transparent)]
    Store(#[from] bellows_image::Error),
}

impl RegistryError {
    /// Returns whether a later attempt can succeed without an operator.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::RateLimited { .. } | Self::Status { status: 408 | 500.., .. })
    }
}

fn for_user(username: &str) -> String {
    if username.is_empty() { "without a password".to_owned() } else { format!("to user {username:?}") }
}

/// Matches the texts of rustls, whose errors arrive inside several layers of `io::Error`.
fn connection_remedy(cause: &str) -> &'static str {
    if cause.contains("certificate") {
        "For a private certificate authority, run `bellows registry set HOST --ca FILE`"
    } else if cause.contains("corrupt message") {
        "If it has no TLS, run `bellows registry set HOST --plain-http`"
    } else {
        "Check the name, the network and $HTTPS_PROXY"
    }
}
