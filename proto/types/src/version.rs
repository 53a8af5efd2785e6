//! Versions of Bellows. The first three releases all report 0.1.0, so this module derives their version from their
//! capabilities or feature level.

use std::collections::BTreeSet;

use crate::{capability, feature_level};

/// What the releases before 0.4 report.
const FIRST: &str = "0.1.0";
const SECOND: &str = "0.2.0";
const THIRD: &str = "0.3.0";

/// Returns the version of an agent or a leader. `capabilities` come from [`capability::of_peer`].
pub fn of_peer<'a>(reported: &'a str, capabilities: &BTreeSet<String>) -> &'a str {
    match reported {
        FIRST if capabilities.contains(capability::OPERATIONS) => THIRD,
        FIRST if capabilities.contains(capability::MOUNTS) => SECOND,
        _ => reported,
    }
}

/// Returns the version of a member that offers this feature level. The first release has no members.
///
/// Version 0.3 with `--feature-level 2` reports exactly what 0.2 does, and counts as that.
pub fn of_member(reported: &str, offered_level: u32) -> &str {
    match reported {
        FIRST if offered_level > feature_level::MOUNTS => THIRD,
        FIRST => SECOND,
        _ => reported,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_that_report_the_same_version_are_told_apart() {
        assert_eq!(of_peer("0.1.0", &capability::of_peer(Vec::new(), false)), "0.1.0");
        assert_eq!(of_peer("0.1.0", &capability::of_peer(Vec::new(), true)), "0.2.0");
        assert_eq!(of_peer("0.1.0", &capability::all()), "0.3.0");
        assert_eq!(of_peer("0.4.0", &capability::all()), "0.4.0");
        assert_eq!([of_member("0.1.0", 2), of_member("0.1.0", 10), of_member("0.4.0", 2)], ["0.2.0", "0.3.0", "0.4.0"]);
        assert_eq!(of_member("", 0), "", "a member that does not answer");
    }
}
