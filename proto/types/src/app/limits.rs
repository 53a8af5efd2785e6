//! What a replica may use beyond its reserved CPU and memory: the rest of the app file's block `resources`.

use serde::{Deserialize, Serialize};

use super::bounds;
use super::validate::{Validator, number};
use crate::units::{Bytes, CpuMilli, Resources};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaLimits {
    #[serde(default)]
    pub cpu_limit: Option<CpuMilli>,
    /// The app file declares no CPU. Replicas reserve [`Self::DEFAULT_CPU`] and may use all CPU that others leave idle.
    #[serde(default)]
    pub no_cpu_limit: bool,
    #[serde(default)]
    pub memory_limit: Option<Bytes>,
    /// Weight for CPU time when the node has too little; 100 is the usual value. Absent: derived from the declared CPU.
    pub cpu_weight: Option<u32>,
    /// Limit of processes and threads.
    pub processes: u32,
    /// Size limit of the writable part of the file system. Zero: the node's default.
    pub scratch: Bytes,
    /// That part is on the node's disk, and does not count as memory.
    #[serde(default)]
    pub scratch_on_disk: bool,
    /// Size limit of the stored log. Zero: the node's default.
    pub log: Bytes,
    #[serde(default)]
    pub disk_rates: DiskRates,
}

/// Limits per second between a replica and the node's disks. Zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRates {
    pub read: Bytes,
    pub write: Bytes,
    pub read_operations: u64,
    pub write_operations: u64,
}

impl ReplicaLimits {
    /// The reservation of an app file without `resources.cpu`.
    pub const DEFAULT_CPU: CpuMilli = CpuMilli(100);
    /// The same with `like_docker`. Docker reserves none, and a node must take more than ten such services for each core.
    pub const DOCKER_CPU: CpuMilli = CpuMilli(10);
    /// The least that an app file without `resources.memory` reserves.
    pub const DEFAULT_MEMORY: Bytes = Bytes(64 << 20);

    pub(super) fn validate(&self, reserved: Resources, measures_memory: bool, validator: &mut Validator) {
        validator.require(
            !self.no_cpu_limit
                || [Self::DEFAULT_CPU, Self::DOCKER_CPU].contains(&reserved.cpu) && self.cpu_limit.is_none(),
            "no_cpu_limit",
            "is only for apps that declare no CPU",
            "clear it, and set resources.cpu_limit",
        );
        validator.require(
            !measures_memory || reserved.memory == Self::DEFAULT_MEMORY,
            "measure_memory",
            "is only for apps that declare no memory",
            "clear it",
        );
        validator.require_range(bounds::PROCESSES, "resources.processes", self.processes.into(), number);
        if let Some(weight) = self.cpu_weight {
            validator.require_range(bounds::CPU_WEIGHT, "resources.cpu_weight", weight.into(), number);
        }
        if let Some(limit) = self.cpu_limit {
            validator.require_range(bounds::CPU_MILLI, "resources.cpu_limit", limit.0, CpuMilli);
            let problem = format!("{limit} is less than the reserved {}", reserved.cpu);
            validator.require(
                limit >= reserved.cpu,
                "resources.cpu_limit",
                problem,
                "raise it, or lower resources.cpu",
            );
        }
        if let Some(limit) = self.memory_limit {
            validator.require_range(bounds::MEMORY_BYTES, "resources.memory_limit", limit.0, Bytes);
            let problem = format!("{limit} is less than the reserved {}", reserved.memory);
            validator.require(
                limit >= reserved.memory,
                "resources.memory_limit",
                problem,
                "raise it, or lower resources.memory",
            );
        }
        validator.require(
            !self.scratch_on_disk || !(1..1 << 20).contains(&self.scratch.0),
            "resources.scratch",
            "is too small for a file system on disk",
            "use at least 1Mi",
        );
        let rates = self.disk_rates;
        let sizes = [
            ("resources.scratch", bounds::SCRATCH_BYTES, self.scratch),
            ("resources.log", bounds::LOG_BYTES, self.log),
            ("resources.io.read", bounds::DISK_BYTES, rates.read),
            ("resources.io.write", bounds::DISK_BYTES, rates.write),
        ];
        for (field, range, size) in sizes {
            validator.require_range_or_zero(range, field, size.0, Bytes);
        }
        let operations = [
            ("resources.io.read_operations", rates.read_operations),
            ("resources.io.write_operations", rates.write_operations),
        ];
        for (field, count) in operations {
            validator.require_range_or_zero(bounds::DISK_OPERATIONS, field, count, number);
        }
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::{DiskRates, ReplicaLimits};
    use crate::units::{Bytes, CpuMilli};

    impl ReplicaLimits {
        /// Returns a spec in which only the limits are set.
        pub(crate) fn to_wire(self) -> proto::AppSpec {
            proto::AppSpec {
                cpu_weight: self.cpu_weight,
                cpu_limit_milli: self.cpu_limit.map(|limit| limit.0),
                no_cpu_limit: self.no_cpu_limit,
                memory_limit_bytes: self.memory_limit.map(|limit| limit.0),
                processes: self.processes,
                scratch_bytes: self.scratch.0,
                scratch_on_disk: self.scratch_on_disk,
                log_bytes: self.log.0,
                disk_rates: self.disk_rates.to_wire(),
                ..proto::AppSpec::default()
            }
        }

        pub(crate) fn from_wire(spec: &proto::AppSpec) -> Self {
            Self {
                cpu_weight: spec.cpu_weight,
                cpu_limit: spec.cpu_limit_milli.map(CpuMilli),
                no_cpu_limit: spec.no_cpu_limit,
                memory_limit: spec.memory_limit_bytes.map(Bytes),
                processes: spec.processes,
                scratch: Bytes(spec.scratch_bytes),
                scratch_on_disk: spec.scratch_on_disk,
                log: Bytes(spec.log_bytes),
                disk_rates: spec.disk_rates.unwrap_or_default().into(),
            }
        }
    }

    impl DiskRates {
        /// Absent without limits: see `AppSpec::digest`.
        fn to_wire(self) -> Option<proto::DiskRates> {
            (self != Self::default()).then_some(proto::DiskRates {
                read_bytes: self.read.0,
                write_bytes: self.write.0,
                read_operations: self.read_operations,
                write_operations: self.write_operations,
            })
        }
    }

    impl From<proto::DiskRates> for DiskRates {
        fn from(rates: proto::DiskRates) -> Self {
            Self {
                read: Bytes(rates.read_bytes),
                write: Bytes(rates.write_bytes),
                read_operations: rates.read_operations,
                write_operations: rates.write_operations,
            }
        }
    }
}
