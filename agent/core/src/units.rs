//! Quantities and time, shared with the controller.

pub use bellows_types::time::Timestamp;
pub use bellows_types::units::{Bytes, CpuMilli, Millis, Permille, Resources};
