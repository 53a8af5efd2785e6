//! Virtual addresses of apps.

use std::collections::BTreeSet;

use super::Model;
use super::derived::Derived;
use crate::ids::AppId;

/// A /17 without its first and last address and that of the name server.
pub const MAX_ADDRESS: u32 = 32_765;

pub type UsedAddresses = Derived<BTreeSet<u32>>;

impl Model {
    /// Addresses are used in turn, so that a client which remembers a removed app's address does not soon reach another app.
    pub(super) fn take_address(&mut self, app: AppId) -> u32 {
        let used = self.used_addresses.get_or_init(|| self.apps.values().map(|app| app.address).collect());
        let next = if app.0 <= MAX_ADDRESS { app.0 } else { app.0 % MAX_ADDRESS + 1 };
        let address = (next..=MAX_ADDRESS).chain(1..next).find(|address| !used.contains(address)).unwrap_or(0);
        if let Some(used) = self.used_addresses.get_mut() {
            used.insert(address);
        }
        address
    }

    pub(super) fn release_address(&mut self, address: u32) {
        if let Some(used) = self.used_addresses.get_mut() {
            used.remove(&address);
        }
    }
}
