//! Creates join tokens, for operators and for the process that runs the controller.

use bellows_core::input::Request;
use bellows_core::model::group::MemberToken;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use tonic::Status;

use super::Services;
use crate::auth::JoinToken;

/// One hour.
const DEFAULT_VALID: Millis = Millis(60 * 60 * 1000);
const MIN_VALID: Millis = Millis(1_000);
/// One year.
const MAX_VALID: Millis = Millis(365 * 24 * 60 * 60 * 1000);

pub(crate) enum TokenUse {
    Agents,
    /// A controller gets all secrets, so its token is of another kind and works once.
    Controller {
        replaces: Option<u64>,
    },
}

/// Returns a new token and the time at which it expires. A `valid` of zero selects the default.
pub(crate) async fn create_token(
    services: &Services,
    by: &str,
    valid: Millis,
    admits: TokenUse,
) -> Result<(String, Timestamp), Status> {
    let valid = if valid == Millis(0) { DEFAULT_VALID } else { valid };
    if valid < MIN_VALID || valid > MAX_VALID {
        return Err(Status::invalid_argument(format!(
            "valid_ms: a join token may be valid for {MIN_VALID} to {MAX_VALID}, not {valid}"
        )));
    }
    let token = JoinToken::create(services.identity.authority.fingerprint());
    let expires = services.clock.now() + valid;
    if let TokenUse::Controller { replaces } = admits {
        services.group.add_token(by, token.hash(), MemberToken { expires, replaces, used_by: None }).await?;
        return Ok((token.to_string(), expires));
    }
    let request = Request::CreateToken { hash: token.hash(), expires };
    services.request(by, "", request).await?;
    Ok((token.to_string(), expires))
}
