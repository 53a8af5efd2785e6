//! Tokens with which the holder of a credential opens the dashboard. Each is sealed with the cluster key, for one member.

use std::net::SocketAddr;

use bellows_core::model::SealedSecret;

use crate::services::Services;

const VALID_MS: u64 = 120_000;

impl Services {
    pub(crate) fn login_urls(&self, account: &str) -> Vec<String> {
        let mut members: Vec<_> = self.peers.reachable().into_values().collect();
        members.sort_by_key(|member| member.id != self.peers.id);
        let urls = members.into_iter().filter_map(|member| {
            let origin = match member.dashboard.strip_prefix("http://")?.parse::<SocketAddr>().ok()? {
                address if address.ip().is_loopback() => member.dashboard,
                address if address.ip().is_unspecified() => {
                    format!("https://{}:{}", member.address.rsplit_once(':')?.0, address.port())
                }
                address => format!("https://{address}"),
            };
            let token = self
                .identity
                .cluster_key
                .seal(&purpose(member.id), format!("{} {account}", member.clock_unix_ms + VALID_MS).as_bytes());
            Some(format!("{origin}/login?token={}", hex::encode(token.0)))
        });
        urls.collect()
    }

    /// Returns the account's id for a token that has not expired.
    pub(crate) fn check_login(&self, token: &[u8]) -> Option<String> {
        let text = self.identity.cluster_key.unseal(&purpose(self.peers.id), &SealedSecret(token.to_vec()))?;
        let (expires, account) = str::from_utf8(&text).ok()?.split_once(' ')?;
        (self.peers.own().clock_unix_ms < expires.parse().ok()?).then(|| account.to_owned())
    }
}

fn purpose(member: u64) -> String {
    format!("login/{member}")
}
