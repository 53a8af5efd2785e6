//! The one scale on which running and wanted replicas are compared.

use std::cmp::Reverse;
use std::fmt;

use serde::Serialize;

use crate::Bytes;

/// A replica takes capacity only from lower ranks. Compared variant by variant and field by field: their order is the
/// policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Rank {
    /// No policy requires the replica, or it is in standby. Its priority does not count.
    Surplus,
    Needed {
        priority: i32,
        tier: Tier,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Tier {
    /// A further replica that a policy requires. Holds the app's memory above its base, this replica included.
    Growth(Reverse<Bytes>),
    /// The last replica of an app that was in use a moment ago.
    Resting,
    /// Required by `min` or `replicas`, a run, or the first replica of an app in use.
    Base,
}

impl Rank {
    /// Returns whether no demand needs the replica at the moment.
    pub fn is_unused(self) -> bool {
        matches!(self, Self::Surplus | Self::Needed { tier: Tier::Resting, .. })
    }
}

impl fmt::Display for Rank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Needed { priority, tier } = self else { return write!(f, "surplus") };
        match tier {
            Tier::Growth(Reverse(share)) => write!(f, "growth ({share} above base)")?,
            Tier::Resting => write!(f, "resting")?,
            Tier::Base => write!(f, "base")?,
        }
        write!(f, " at priority {priority}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_counts_before_the_tier_and_surplus_is_lowest() {
        let needed = |priority, tier| Rank::Needed { priority, tier };
        let growth = |share| Tier::Growth(Reverse(Bytes(share)));
        let rising = [
            Rank::Surplus,
            needed(i32::MIN, growth(1)),
            needed(0, growth(2)),
            needed(0, growth(1)),
            needed(0, Tier::Resting),
            needed(0, Tier::Base),
            needed(1, growth(9)),
        ];
        assert!(rising.is_sorted_by(|lower, higher| lower < higher));
    }
}
