use serde::{Deserialize, Serialize};

use super::bounds;
use super::validate::Validator;

/// Changes to the default isolation of a replica from its node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityOptions {
    /// Removed from the default set, named like `net_raw`.
    pub drop_capabilities: Vec<String>,
    /// System calls removed from the default set, named like `ptrace`.
    pub deny_calls: Vec<String>,
    /// Added to the default set, where an administrator allows it.
    #[serde(default)]
    pub add_capabilities: Vec<String>,
    /// System calls added to the default set, where an administrator allows it.
    #[serde(default)]
    pub add_calls: Vec<String>,
}

impl SecurityOptions {
    pub(super) fn validate(&self, validator: &mut Validator) {
        let lists = [
            ("security.drop_capabilities", &self.drop_capabilities),
            ("security.deny_calls", &self.deny_calls),
            ("security.add_capabilities", &self.add_capabilities),
            ("security.add_calls", &self.add_calls),
        ];
        for (field, names) in lists {
            if let Some(name) = names.iter().find(|name| !is_kernel_name(name)) {
                let fix = "use the kernel's names: lower-case letters, digits and \"_\"";
                validator.reject(field, format!("\"{name}\" is not a valid name"), fix);
            }
        }
    }
}

fn is_kernel_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    (1..=bounds::MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(allowed)
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::SecurityOptions;

    impl SecurityOptions {
        /// Absent when nothing is changed: see `AppSpec::digest`.
        pub(in crate::app) fn to_wire(&self) -> Option<proto::Confinement> {
            let message = proto::Confinement {
                drop_capabilities: self.drop_capabilities.clone(),
                deny_calls: self.deny_calls.clone(),
                add_capabilities: self.add_capabilities.clone(),
                add_calls: self.add_calls.clone(),
            };
            (message != proto::Confinement::default()).then_some(message)
        }
    }

    impl From<proto::Confinement> for SecurityOptions {
        fn from(
            proto::Confinement { drop_capabilities, deny_calls, add_capabilities, add_calls }: proto::Confinement,
        ) -> Self {
            Self { drop_capabilities, deny_calls, add_capabilities, add_calls }
        }
    }
}
