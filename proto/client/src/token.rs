//! The join token: `bellows1.SECRET.FINGERPRINT`, where the fingerprint is the SHA-256 of the authority's certificate in hex.

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("invalid join token: it {0}. Copy the whole line that `bellows token` printed (bellows1.SECRET.FINGERPRINT)")]
pub struct TokenError(&'static str);

#[derive(PartialEq, Eq)]
pub struct JoinToken {
    pub secret: String,
    pub fingerprint: [u8; 32],
}

impl std::fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token for {}", hex::encode(self.fingerprint)) // without the secret
    }
}

impl std::str::FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let mut parts = text.trim().split('.');
        let (prefix, secret, fingerprint) = (parts.next(), parts.next(), parts.next());
        match (prefix, secret, fingerprint, parts.next()) {
            (Some("bellows1"), Some(secret), Some(fingerprint), None) if !secret.is_empty() => {
                let mut bytes = [0; 32];
                hex::decode_to_slice(fingerprint, &mut bytes)
                    .map_err(|_| TokenError("has no fingerprint of 64 hex digits"))?;
                Ok(Self { secret: secret.to_owned(), fingerprint: bytes })
            }
            (Some("bellows1"), ..) => Err(TokenError("does not have three parts")),
            _ => Err(TokenError("does not start with bellows1")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_tokens_are_accepted() {
        let good = format!("bellows1.abc.{}", "0f".repeat(32));
        let token: JoinToken = good.parse().expect("a good token");
        assert_eq!((token.secret.as_str(), token.fingerprint), ("abc", [15; 32]));
        assert!(!format!("{token:?}").contains("abc"), "the secret is never printed");
        for bad in
            ["", "abc", "bellows2.abc.0f", "bellows1.abc", "bellows1..00", "bellows1.abc.zz", &format!("{good}.x")]
        {
            assert!(bad.parse::<JoinToken>().is_err(), "{bad}");
        }
    }
}
