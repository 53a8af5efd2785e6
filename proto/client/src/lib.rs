//! Connections to controllers, for agents, commands and other controllers. `lookup` also serves connections to other hosts.

mod credential;
mod dial;
pub mod handshake;
mod lookup;
mod pinned;
mod renamed;
pub mod sealing;
mod token;
mod trust;

pub use credential::{Credential, CredentialError, cluster_id};
pub use dial::{
    DialError, RAFT_SERVER_NAME, SERVER_NAME, anonymous_tls, connect, connect_any, connect_within, endpoint,
    join_endpoint, mutual_tls, raft_endpoint, with_scheme,
};
pub use lookup::{HostResolver, LookupError, retry_after_slow_lookup};
pub use token::{JoinToken, TokenError};
use tonic::{Code, Status};
pub use trust::is_certificate_error;

/// Response header with the leader's address.
pub const LEADER_HEADER: &str = "bellows-leader";
/// Response header with the addresses of all controllers, separated by commas.
pub const MEMBERS_HEADER: &str = "bellows-members";
/// Response header with a warning for the user, for example that the credential expires soon.
pub const WARNING_HEADER: &str = "bellows-warning";

/// How long ahead the expiry of a certificate, a user or a token is announced. Less than the 30 days at which ACME
/// clients usually renew.
pub const EXPIRY_WARNING_MS: u64 = 21 * 86_400_000;

/// Returns the cryptography for TLS.
#[expect(deprecated, reason = "the provider with post-quantum key exchange, AWS-LC, is a large C library to build")]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Returns the leader's address if the error names one.
pub fn leader_address(status: &Status) -> Option<String> {
    let leader = status.metadata().get(LEADER_HEADER)?.to_str().ok()?;
    (!leader.is_empty()).then(|| with_scheme(leader))
}

/// Returns whether there was no leader or no server, or the connection broke. A status that a controller sent has no source.
pub fn is_unanswered(status: &Status) -> bool {
    status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
}

/// Returns the controller's message, or why the connection failed.
pub fn cause(status: &Status) -> String {
    std::error::Error::source(status).map_or_else(|| status.message().to_owned(), bellows_types::error_chain)
}

/// Returns when the first certificate in a PEM text ends.
pub fn certificate_end_unix_ms(pem: &str) -> Option<u64> {
    let block = x509_parser::pem::Pem::iter_from_buffer(pem.as_bytes())
        .map_while(Result::ok)
        .find(|block| block.label == "CERTIFICATE")?;
    u64::try_from(block.parse_x509().ok()?.validity().not_after.timestamp() * 1_000).ok()
}
