//! Sets which container the kernel kills first when the node runs out of memory.
//!
//! The kernel kills the process with the highest sum of `oom_score_adj` and its share of the memory in thousandths. A serving container
//! that stays within its reservation has a sum of at most 1,000, so every standby container without data is killed before it.

use std::sync::LazyLock;

use super::{Error, Runtime};
use crate::kernel::cgroup::ContainerCgroup;
use crate::kernel::process::{CONTAINER_OOM_SCORE, replace_oom_score};
use crate::spec::{ContainerId, ContainerLimits};

const STANDBY_OOM_SCORE: i16 = 1_000;
/// Above 0, which the node's own processes have.
const LOWEST_OOM_SCORE: i16 = 1;

/// Read once, so that launches and wakes make no system call for it.
static MACHINE_BYTES: LazyLock<u64> = LazyLock::new(|| {
    let info = rustix::system::sysinfo();
    info.totalram.saturating_mul(info.mem_unit.into())
});

impl Runtime {
    /// Returns the `oom_score_adj` of a serving container.
    pub(super) fn oom_score(&self, limits: &ContainerLimits) -> i16 {
        let node_bytes = self.config.capacity.map_or_else(|| *MACHINE_BYTES, |node| node.memory_bytes);
        serving_score(limits.reserved_bytes, node_bytes)
    }

    /// Lowers the score of a container that reserves more than half of the node. Costs the others nothing.
    pub(super) fn protect(
        &self,
        id: &ContainerId,
        group: &ContainerCgroup,
        limits: &ContainerLimits,
    ) -> Result<(), Error> {
        match self.oom_score(limits) {
            CONTAINER_OOM_SCORE => Ok(()),
            score => replace(id, group, |old| old == CONTAINER_OOM_SCORE, score),
        }
    }
}

fn serving_score(reserved_bytes: u64, node_bytes: u64) -> i16 {
    let share = reserved_bytes.saturating_mul(1_000).div_ceil(node_bytes.max(1));
    (STANDBY_OOM_SCORE - i16::try_from(share).unwrap_or(i16::MAX)).clamp(LOWEST_OOM_SCORE, CONTAINER_OOM_SCORE)
}

/// A higher score that the program has chosen stays.
pub(super) fn enter_standby(id: &ContainerId, group: &ContainerCgroup) -> Result<(), Error> {
    replace(id, group, |old| old <= CONTAINER_OOM_SCORE, STANDBY_OOM_SCORE)
}

/// The kernel counts swap as use, so it would choose a large container whose end frees nothing. One that has never served keeps its score.
pub(super) fn enter_standby_with_data(id: &ContainerId, group: &ContainerCgroup) -> Result<(), Error> {
    replace(id, group, |old| old <= CONTAINER_OOM_SCORE, LOWEST_OOM_SCORE)
}

pub(super) fn leave_standby(id: &ContainerId, group: &ContainerCgroup, score: i16) -> Result<(), Error> {
    replace(id, group, |old| [STANDBY_OOM_SCORE, LOWEST_OOM_SCORE].contains(&old), score)
}

fn replace(id: &ContainerId, group: &ContainerCgroup, is_old: fn(i16) -> bool, score: i16) -> Result<(), Error> {
    for pid in group.pids()? {
        if let Err(error) = replace_oom_score(pid, is_old, score) {
            tracing::warn!(%id, pid, %error, "cannot set the OOM score of a process to {score}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reservation_of_more_than_half_the_node_lowers_the_score() {
        for (reserved, score) in [(0, 500), (300, 500), (301, 498), (460, 233), (600, 1), (u64::MAX, 1)] {
            assert_eq!(serving_score(reserved, 600), score, "{reserved}");
        }
    }
}
