//! Virtual addresses of apps.

use std::collections::BTreeSet;

use super::Model;
use crate::ids::AppId;

/// A /17 without its first and last address and that of the name server.
pub const MAX_ADDRESS: u32 = 32_765;

impl Model {
    /// Addresses are used in turn, so that a client which remembers a removed app's address does not soon reach another app.
    pub(super) fn free_address(&self, app: AppId) -> u32 {
        if app.0 <= MAX_ADDRESS {
            return app.0;
        }
        let (used, next): (BTreeSet<u32>, _) =
            (self.apps.values().map(|app| app.address).collect(), app.0 % MAX_ADDRESS + 1);
        (next..=MAX_ADDRESS).chain(1..next).find(|address| !used.contains(address)).unwrap_or(0)
    }
}
