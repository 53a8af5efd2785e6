//! Lists join tokens.

use crate::auth::join_token_id;
use crate::services::Services;
use bellows_core::Core;
use bellows_proto::access::JoinTokenInfo;
use bellows_types::time::Timestamp;
use tonic::Status;

impl Services {
    /// Returns the tokens that have not expired, each with its hash.
    pub(crate) async fn join_tokens(&self) -> Result<Vec<(String, JoinTokenInfo)>, Status> {
        let mut tokens = self.driver.read(stored_tokens).await?;
        tokens.retain(|(_, token)| token.expires_unix_ms > self.clock.now().0);
        tokens.sort_by_key(|(_, token)| token.expires_unix_ms);
        Ok(tokens)
    }
}

fn stored_tokens(core: &Core) -> Vec<(String, JoinTokenInfo)> {
    let model = core.model();
    let plain = |hash, expires: Timestamp| JoinTokenInfo {
        id: join_token_id(hash),
        created_by: model.access.join_token_creator(hash).to_owned(),
        expires_unix_ms: expires.0,
        ..Default::default()
    };
    let of_agents = model.tokens.iter().map(|(hash, expires)| {
        let user = model.access.single_use_tokens.get(hash);
        let used_by = user.copied().flatten().map(|node| model.node_name(node).into_owned()).unwrap_or_default();
        (hash.clone(), JoinTokenInfo { single_use: user.is_some(), used_by, ..plain(hash, *expires) })
    });
    let of_controllers = model.group.tokens.iter().map(|(hash, token)| {
        let used_by = token.used_by.map(|member| format!("m{member}")).unwrap_or_default();
        (hash.clone(), JoinTokenInfo { for_controller: true, single_use: true, used_by, ..plain(hash, token.expires) })
    });
    of_agents.chain(of_controllers).collect()
}
