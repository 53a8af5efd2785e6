//! Authentication and authorisation. The cluster's first member creates a certificate authority. The common name of each certificate has a
//! role: `operator:<name>`, `node:<id>` or `member:<id>`. Every call except `Join` requires one.

mod authority;
mod credential;
mod role;
mod token;

pub use authority::AuthorityError;
pub(crate) use authority::{Authority, key_fingerprint};
pub use credential::{Credential, CredentialError};
pub(crate) use role::{Caller, caller, caller_of, member_of, require_any, require_member, require_operator};
pub(crate) use token::{JoinToken, hash_secret};
