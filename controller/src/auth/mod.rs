//! Who a caller is. The cluster's first member creates a certificate authority. The common name of each certificate names its holder:
//! `account:<id>`, `node:<id>`, `member:<id>`, or `operator:admin` for a first admin that was never revoked.

mod anonymous;
mod authority;
mod call;
mod renewing;
mod role;
mod token;

pub(crate) use anonymous::{AnonymousConnections, AnonymousSlot, NoSlot};
pub use authority::AuthorityError;
pub(crate) use authority::{Authority, Identity, key_fingerprint};
pub(crate) use call::{ApiCall, AuditNotes};
pub(crate) use renewing::{RenewingCertificate, certified_key};
pub(crate) use role::{Caller, CallerConnection, ClientCertificate, connection_of, member_of, node_of};
pub(crate) use token::{JoinToken, bearer_account, hash_secret, join_token_id, new_api_token};
