//! Integers with units. Arithmetic saturates; no decision uses floating point.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};

use serde::{Deserialize, Serialize};

macro_rules! unit {
    ($(#[$doc:meta])* $name:ident($inner:ty), $display:path) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl Add for $name {
            type Output = Self;
            fn add(self, other: Self) -> Self { Self(self.0.saturating_add(other.0)) }
        }
        impl AddAssign for $name {
            fn add_assign(&mut self, other: Self) { *self = *self + other; }
        }
        impl Sub for $name {
            type Output = Self;
            /// Stops at zero.
            fn sub(self, other: Self) -> Self { Self(self.0.saturating_sub(other.0)) }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { $display(self.0.into(), f) }
        }
    };
}

unit!(
    /// Thousandths of one CPU.
    CpuMilli(u64),
    format_cpu
);
unit!(Bytes(u64), format_bytes);
unit!(
    /// Thousandths of a whole.
    Permille(u32),
    format_permille
);
unit!(
    /// A duration in milliseconds.
    Millis(u64),
    format_millis
);

fn format_cpu(milli: u64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    write!(f, "{milli}m")
}

/// Prints percent, with one decimal when it is not whole: `60 %`, `12.5 %`.
fn format_permille(share: u64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match share % 10 {
        0 => write!(f, "{} %", share / 10),
        tenth => write!(f, "{}.{tenth} %", share / 10),
    }
}

/// Uses the largest unit that the amount reaches, with one decimal when it is not whole: `128 MiB`, `7.5 GiB`.
fn format_bytes(amount: u64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let Some((shift, unit)) = units.into_iter().find(|(shift, _)| amount >> shift > 0) else {
        return write!(f, "{amount} B");
    };
    let (whole, tenth) = (amount >> shift, ((amount & ((1 << shift) - 1)) * 10) >> shift);
    if tenth == 0 { write!(f, "{whole} {unit}") } else { write!(f, "{whole}.{tenth} {unit}") }
}

/// Uses seconds from one second on: `950 ms`, `4.55 s`, `30 s`.
fn format_millis(length: u64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if length < 1_000 {
        return write!(f, "{length} ms");
    }
    let (whole, rest) = (length / 1_000, format!("{:03}", length % 1_000));
    match rest.trim_end_matches('0') {
        "" => write!(f, "{whole} s"),
        rest => write!(f, "{whole}.{rest} s"),
    }
}

/// CPU and memory that a replica or node declares, reserves or uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Resources {
    pub cpu: CpuMilli,
    pub memory: Bytes,
}

impl Permille {
    /// Returns for example `5 %` or `0.5 %`.
    pub fn percent(self) -> String {
        match self.0 % 10 {
            0 => format!("{} %", self.0 / 10),
            tenths => format!("{}.{tenths} %", self.0 / 10),
        }
    }
}

impl Resources {
    /// Returns whether `self` fits into `room` in every dimension.
    pub fn fits(&self, room: &Self) -> bool {
        self.cpu <= room.cpu && self.memory <= room.memory
    }

    /// Returns the larger value of each dimension.
    pub fn max(self, other: Self) -> Self {
        Self { cpu: self.cpu.max(other.cpu), memory: self.memory.max(other.memory) }
    }

    /// Returns the smaller value of each dimension.
    pub fn min(self, other: Self) -> Self {
        Self { cpu: self.cpu.min(other.cpu), memory: self.memory.min(other.memory) }
    }

    pub fn with_memory_of_at_least(self, memory: Bytes) -> Self {
        Self { memory: self.memory.max(memory), ..self }
    }

    /// Returns what `count` replicas of this size need together.
    pub fn times(self, count: u32) -> Self {
        let count = u64::from(count);
        Self { cpu: CpuMilli(self.cpu.0.saturating_mul(count)), memory: Bytes(self.memory.0.saturating_mul(count)) }
    }
}

impl Add for Resources {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self { cpu: self.cpu + other.cpu, memory: self.memory + other.memory }
    }
}

impl AddAssign for Resources {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sub for Resources {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self { cpu: self.cpu - other.cpu, memory: self.memory - other.memory }
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::{Bytes, CpuMilli, Resources};

    impl From<Resources> for proto::Resources {
        fn from(resources: Resources) -> Self {
            Self { cpu_milli: resources.cpu.0, memory_bytes: resources.memory.0 }
        }
    }

    impl From<proto::Resources> for Resources {
        fn from(resources: proto::Resources) -> Self {
            Self { cpu: CpuMilli(resources.cpu_milli), memory: Bytes(resources.memory_bytes) }
        }
    }

    impl From<Option<proto::Resources>> for Resources {
        /// An absent message means zero.
        fn from(resources: Option<proto::Resources>) -> Self {
            resources.unwrap_or_default().into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_readable() {
        let texts = [
            (Bytes(1_023).to_string(), "1023 B"),
            (Bytes(128 << 20).to_string(), "128 MiB"),
            (Bytes(15 << 29).to_string(), "7.5 GiB"),
            (Millis(950).to_string(), "950 ms"),
            (Millis(4_550).to_string(), "4.55 s"),
            (Millis(30_000).to_string(), "30 s"),
            (CpuMilli(250).to_string(), "250m"),
        ];
        for (text, expected) in texts {
            assert_eq!(text, expected);
        }
    }
}
