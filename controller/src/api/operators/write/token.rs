//! Creates and revokes join tokens.

use bellows_core::input::Request;
use bellows_core::model::access::AccessChange;
use bellows_core::model::group::MemberToken;
use bellows_proto::operator::{CreateTokenRequest, CreateTokenResponse};
use bellows_types::pool::check_agent_flags;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use tonic::Status;

use crate::api::bootstrap::startup_script;
use crate::auth::{ApiCall, JoinToken, hash_secret, join_token_id};
use crate::services::Services;

/// One hour.
const DEFAULT_VALID: Millis = Millis(60 * 60 * 1000);
const MIN_VALID: Millis = Millis(1_000);
/// One year.
const MAX_VALID: Millis = Millis(365 * 24 * 60 * 60 * 1000);

pub(crate) enum TokenUse {
    Agents,
    OneAgent,
    /// A controller gets all secrets, so its token is of another kind and works once.
    Controller {
        replaces: Option<u64>,
    },
}

pub(crate) async fn create_for_agents(
    services: &Services,
    by: &ApiCall,
    request: CreateTokenRequest,
) -> Result<CreateTokenResponse, Status> {
    check_agent_flags(&request.agent_flags)
        .map_err(|problem| Status::invalid_argument(format!("agent_flags: {problem}")))?;
    let admits = if request.single_use || request.with_script { TokenUse::OneAgent } else { TokenUse::Agents };
    let mut response = create_token(services, by, Millis(request.valid_ms), admits).await?;
    if request.with_script {
        response.script = startup_script(services, &response.token, &request.agent_flags).await.text;
        response.controllers = services.peers.controller_addresses();
    }
    Ok(response)
}

/// A `valid` of zero selects the default.
pub(crate) async fn create_token(
    services: &Services,
    by: &ApiCall,
    valid: Millis,
    admits: TokenUse,
) -> Result<CreateTokenResponse, Status> {
    let valid = if valid == Millis(0) { DEFAULT_VALID } else { valid };
    if valid < MIN_VALID || valid > MAX_VALID {
        return Err(Status::invalid_argument(format!(
            "valid_ms: a join token may be valid for {MIN_VALID} to {MAX_VALID}, not {valid}"
        )));
    }
    let token = JoinToken::create(services.identity.authority.fingerprint());
    let expires = (services.clock.now() + valid).min(by.account.expires.unwrap_or(Timestamp(u64::MAX)));
    let hash = token.hash();
    let id = join_token_id(&hash);
    by.notes.object(None, format!("join token {id}"));
    match admits {
        TokenUse::Agents => drop(services.request(by, "", Request::CreateToken { hash, expires }).await?),
        TokenUse::OneAgent => services.change_access(by, AccessChange::AddSingleUseToken { hash, expires }).await?,
        TokenUse::Controller { replaces } => {
            services.group.add_token(by, hash, MemberToken { expires, replaces, used_by: None }).await?
        }
    }
    Ok(CreateTokenResponse { token: token.to_string(), expires_unix_ms: expires.0, id, ..Default::default() })
}

impl Services {
    /// Takes an id or a whole token, and returns the id.
    pub(crate) async fn remove_join_token(&self, by: &ApiCall, named: &str) -> Result<String, Status> {
        let id = named
            .parse::<bellows_client::JoinToken>()
            .map_or_else(|_| named.to_owned(), |token| join_token_id(&hash_secret(&token.secret)));
        let found = self.join_tokens().await?.into_iter().find(|(_, token)| token.id == id);
        let (hash, token) = found.ok_or_else(|| {
            Status::not_found("there is no such join token, or it has expired; `bellows token ls` lists them")
        })?;
        by.notes.object(None, format!("join token {id}"));
        match token.for_controller {
            true => self.group.remove_token(by, &hash).await?,
            false => self.change_access(by, AccessChange::RemoveJoinToken { hash }).await?,
        }
        Ok(id)
    }
}
