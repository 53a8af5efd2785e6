//! Shares the free space of a node's disk among the writable layers on it, whose files are sparse.
//!
//! Each layer may take all that is free, as under Docker. A spare file holds space for what the layers have accepted
//! and not yet written, in case another program takes the rest.

use crate::units::Bytes;

pub const SPARE: Bytes = Bytes(64 << 20);
/// Left for the layers' own records, which their limits do not count.
const MARGIN: Bytes = Bytes(16 << 20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LayerDisk {
    /// Includes the spare file.
    pub free: Bytes,
    /// What all layers have accepted and not yet written.
    pub pending: Bytes,
}

impl LayerDisk {
    /// Returns whether the layers need the spare file's space. They take no new data then.
    pub fn is_exhausted(self) -> bool {
        self.free < self.pending + SPARE + Bytes(MARGIN.0 / 2)
    }

    pub fn has_room(self) -> bool {
        self.room_for(Bytes(0)) > Bytes(0)
    }

    /// Returns how much the file of a layer may grow, which includes its own pending writes.
    pub fn room_for(self, own_pending: Bytes) -> Bytes {
        if self.is_exhausted() { Bytes(0) } else { self.free - (self.pending - own_pending) - SPARE - MARGIN }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn mib(count: u64) -> Bytes {
        Bytes(count << 20)
    }

    #[test]
    fn a_layer_gets_what_the_others_have_not_been_promised() {
        let disk = LayerDisk { free: mib(1000), pending: mib(300) };
        assert_eq!([mib(0), mib(300)].map(|own| disk.room_for(own)), [mib(620), mib(920)]);
    }

    #[test]
    fn only_other_programs_make_the_layers_use_the_spare_file() {
        let filled_by_a_layer = LayerDisk { free: mib(1000), pending: mib(920) };
        assert!(!filled_by_a_layer.has_room() && !filled_by_a_layer.is_exhausted());
        let filled_by_another = LayerDisk { free: SPARE, pending: mib(5) };
        assert!(filled_by_another.is_exhausted() && filled_by_another.room_for(mib(5)) == Bytes(0));
    }
}
