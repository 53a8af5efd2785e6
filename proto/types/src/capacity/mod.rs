//! What the leader and the agents share to decide who gets scarce capacity. `docs/design/full-cluster.md` has the
//! rules.

mod booking;
mod ledger;
mod rank;

pub use booking::AppBooking;
pub use ledger::{Ledger, Share, choose};
pub use rank::{Rank, Tier};

use crate::Millis;

/// An app is in use for at least this long after its last request.
pub const IN_USE_FOR: Millis = Millis(1_000);
/// An app's last replica has the tier [`Tier::Resting`] for this long after its use.
pub const RESTS_FOR: Millis = Millis(30_000);
/// A booking that has waited this long looks for capacity that is free sooner.
pub const LATE_AFTER: Millis = Millis(5_000);
