//! API tokens, and join tokens: `bellows1.<secret, 32 hex digits>.<SHA-256 of the authority's certificate, hex>`.
//!
//! The cluster stores only the secret's hash. With the fingerprint, the joining server authenticates the cluster.

use std::fmt;

use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::role::CallerConnection;

const SECRET_BYTES: usize = 16;
/// Lets secret scanners recognise an API token.
const API_TOKEN_PREFIX: &str = "bellows_api_";

pub(crate) struct JoinToken {
    secret: String,
    fingerprint: String,
}

impl JoinToken {
    /// Creates a random secret for the cluster with this authority.
    pub(crate) fn create(fingerprint: &str) -> Self {
        let secret: [u8; SECRET_BYTES] = rand::random();
        Self { secret: hex::encode(secret), fingerprint: fingerprint.to_owned() }
    }

    /// Returns the hash to store.
    pub(crate) fn hash(&self) -> String {
        hash_secret(&self.secret)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bellows1.{}.{}", self.secret, self.fingerprint)
    }
}

/// Returns the SHA-256 of a secret. A fast hash is sufficient for a random secret, and a lookup by hash reveals nothing by its timing.
pub(crate) fn hash_secret(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

/// Returns the name of a join token in lists.
pub(crate) fn join_token_id(hash: &str) -> String {
    format!("{hash:.12}")
}

/// Returns a random token and the id of its account.
pub(crate) fn new_api_token() -> (String, String) {
    let token = format!("{API_TOKEN_PREFIX}{}", hex::encode(rand::random::<[u8; 24]>()));
    let id = account_id(&token);
    (token, id)
}

/// Has 192 bits of the hash, because a certificate's common name is limited to 64 characters.
fn account_id(token: &str) -> String {
    format!("{:.48}", hash_secret(token))
}

/// Returns the id of the account whose token a request has.
pub(crate) fn bearer_account(
    headers: &http::HeaderMap,
    connection: &CallerConnection,
) -> Result<Option<String>, Status> {
    let Some(header) = headers.get(http::header::AUTHORIZATION) else { return Ok(None) };
    let bearer = header
        .to_str()
        .ok()
        .and_then(|text| text.split_once(' '))
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    // A proxy with its own log-in may pass on other credentials.
    let Some(token) = bearer.map(|(_, token)| token.trim()).filter(|token| token.starts_with(API_TOKEN_PREFIX)) else {
        return Ok(None);
    };
    match connection.is_tls || connection.address.is_loopback() {
        true => Ok(Some(account_id(token))),
        false => Err(Status::permission_denied(
            "a token from another machine needs https://. This one was readable on the network; replace it",
        )),
    }
}
