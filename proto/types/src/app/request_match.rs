//! Selects HTTP requests, for a route's `no_wake`.

use serde::{Deserialize, Serialize};

use super::bounds::is_path_prefix;
use super::validate::Validator;

/// Each request of a route is compared with all of them.
pub const MAX_REQUEST_MATCHES: usize = 16;

/// An empty field matches every request.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestMatch {
    /// Whole segments at the beginning of the path. `/` matches only the root, because it would otherwise match everything.
    pub path: String,
    /// A part of the header, in any case.
    pub user_agent: String,
}

impl RequestMatch {
    /// `target` is the path with its query.
    pub fn matches(&self, target: &str, user_agent: &str) -> bool {
        let path = target.split('?').next().unwrap_or_default();
        let has_path = match self.path.as_str() {
            "" => true,
            "/" => path == "/",
            prefix => path
                .strip_prefix(prefix.trim_end_matches('/'))
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
        };
        let part = self.user_agent.as_bytes();
        has_path
            && (part.is_empty()
                || user_agent.as_bytes().windows(part.len()).any(|window| window.eq_ignore_ascii_case(part)))
    }

    pub(super) fn validate(&self, validator: &mut Validator, field: &str) {
        let is_valid = (self.path.is_empty() || is_path_prefix(&self.path))
            && (self.user_agent.is_empty() || is_user_agent_part(&self.user_agent))
            && *self != Self::default();
        let advice = "set `path`, `user_agent` or both, for example {path: /healthz}";
        validator.require(is_valid, field, "has an invalid entry in `no_wake`", advice);
    }
}

pub fn is_user_agent_part(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::RequestMatch;

    impl From<&RequestMatch> for proto::RequestMatch {
        fn from(selected: &RequestMatch) -> Self {
            Self { path: selected.path.clone(), user_agent: selected.user_agent.clone() }
        }
    }

    impl From<proto::RequestMatch> for RequestMatch {
        fn from(proto::RequestMatch { path, user_agent }: proto::RequestMatch) -> Self {
            Self { path, user_agent }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_fields_that_are_set_must_match() {
        let cases = [
            (("/healthz", ""), "/healthz?full=1", "", true),
            (("/healthz/", ""), "/healthz/db", "", true),
            (("/healthz", ""), "/healthzone", "", false),
            (("/", ""), "/?a", "", true),
            (("/", ""), "/shop", "", false),
            (("", "uptimerobot"), "/shop", "Mozilla/5.0+(compatible; UptimeRobot/2.0)", true),
            (("/healthz", "Pingdom"), "/healthz", "curl/8", false),
        ];
        for ((path, part), target, user_agent, expected) in cases {
            let selected = RequestMatch { path: path.to_owned(), user_agent: part.to_owned() };
            assert_eq!(selected.matches(target, user_agent), expected, "{selected:?} {target}");
        }
    }
}
