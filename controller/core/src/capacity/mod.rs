//! Reads ranks and ledgers from the state. `plan::claims` and `plan::bookings` decide with them.

pub mod borrowing;
pub mod ledger;
pub mod ranks;
