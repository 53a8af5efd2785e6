//! How an ingress recognises the requests that belong to one session.

use serde::{Deserialize, Serialize};

use super::AppSpec;
use super::validate::Validator;

const STICKY_NAME_RULE: &str = "use 1 to 64 letters, digits, \"-\" and \"_\"";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sticky {
    /// The ingress sets a cookie that names the replica. Without a name, the cookie is named after the app.
    Cookie(Option<String>),
    /// Requests with the same value in this header field go to the same replica.
    Header(String),
}

/// Returns whether the text can name a cookie or a header field.
pub fn is_sticky_name(name: &str) -> bool {
    (1..=64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

impl AppSpec {
    pub(super) fn validate_sticky(&self, validator: &mut Validator) {
        let Some(sticky) = &self.traffic.sticky else { return };
        if let Sticky::Cookie(Some(name)) | Sticky::Header(name) = sticky {
            let problem = format!("{name:.80?} is not a valid name");
            validator.require(is_sticky_name(name), "sticky", problem, STICKY_NAME_RULE);
        }
        validator.require(
            self.has_http_port(),
            "sticky",
            "reads cookies or header fields, but the app has no HTTP port",
            "add one to `ports`, or remove `sticky`",
        );
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types::{self as proto, sticky::By};

    use super::Sticky;
    use crate::wire::{InvalidField, required};

    impl From<&Sticky> for proto::Sticky {
        fn from(sticky: &Sticky) -> Self {
            let by = match sticky {
                Sticky::Cookie(name) => By::Cookie(name.clone().unwrap_or_default()),
                Sticky::Header(name) => By::Header(name.clone()),
            };
            Self { by: Some(by) }
        }
    }

    impl TryFrom<proto::Sticky> for Sticky {
        type Error = InvalidField;

        fn try_from(sticky: proto::Sticky) -> Result<Self, InvalidField> {
            Ok(match required("sticky", sticky.by)? {
                By::Cookie(name) => Self::Cookie(Some(name).filter(|name| !name.is_empty())),
                By::Header(name) => Self::Header(name),
            })
        }
    }
}
