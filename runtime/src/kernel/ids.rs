//! Host user ids for containers: each slot gets a range of 65,536.

const RANGE_SIZE: u32 = 65_536;
/// Distance between ranges. The kernel hashes its per-user counters by the low bits of the id. At a distance of 65,536, all containers' root users would
/// share one hash chain, which every change of ids walks.
const RANGE_DISTANCE: u32 = RANGE_SIZE + 1;

/// Returns the first host id of a slot's range, or `None` if the range would exceed 32 bits or include `u32::MAX`, which means "no id".
pub fn first_id(base: u32, slot: u32) -> Option<u32> {
    let first = u64::from(base) + u64::from(slot) * u64::from(RANGE_DISTANCE);
    u32::try_from(first).ok().filter(|first| first.checked_add(RANGE_SIZE).is_some())
}

/// Returns a host id that no container has: the one between the first two ranges.
pub fn unused_id(base: u32) -> u32 {
    base.saturating_add(RANGE_SIZE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_do_not_overlap() {
        assert_eq!(first_id(200_000, 0), Some(200_000));
        assert_eq!(first_id(200_000, 1), Some(265_537));
        assert_eq!(unused_id(200_000), 265_536);
        assert!(first_id(0, 4_093).is_some_and(|last| last + RANGE_SIZE <= 1 << 28), "all slots of a /20");
        assert_eq!(first_id(u32::MAX - 65_536, 0), Some(u32::MAX - 65_536));
        assert_eq!(first_id(u32::MAX - 65_535, 0), None);
        assert_eq!(first_id(u32::MAX, 9), None);
    }
}
