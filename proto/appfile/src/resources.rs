//! The block `resources`.

use bellows_proto::types::{AppSpec, DiskRates, Resources};

use super::block::{Block, Field, Problems};
use super::scalars::{cpu, integer, integer_32, size};
use super::{defaults, limits};

/// Returns a spec with only the resources set.
pub fn resources(block: &mut Block<'_>, problems: &mut Problems<'_>) -> AppSpec {
    block.optional("resources", problems, resource_fields).unwrap_or_else(|| AppSpec {
        resources: Some(Resources { cpu_milli: defaults::CPU_MILLI, memory_bytes: defaults::MEMORY_BYTES }),
        processes: defaults::PROCESSES,
        scratch_bytes: defaults::SCRATCH_BYTES,
        log_bytes: defaults::LOG_BYTES,
        default_memory: true,
        ..AppSpec::default()
    })
}

fn resource_fields(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<AppSpec> {
    let mut block = Block::open(field, "fields, for example `cpu: 250m`", problems)?;
    let cpu_milli = block.optional("cpu", problems, cpu(&limits::CPU_MILLI)).unwrap_or(defaults::CPU_MILLI);
    let cpu_limit = |field: &Field<'_>, problems: &mut Problems<'_>| match cpu(&limits::CPU_MILLI)(field, problems)? {
        limit if limit < cpu_milli => field.reject(problems, "is less than resources.cpu, which is reserved"),
        limit => Some(limit),
    };
    let memory = block.optional("memory", problems, size(&limits::MEMORY_BYTES));
    let memory_bytes = memory.unwrap_or(defaults::MEMORY_BYTES);
    let memory_limit =
        |field: &Field<'_>, problems: &mut Problems<'_>| match size(&limits::MEMORY_BYTES)(field, problems)? {
            limit if limit < memory_bytes => field.reject(problems, "is less than resources.memory, which is reserved"),
            limit => Some(limit),
        };
    let memory_limit_bytes = block.optional("memory_limit", problems, memory_limit);
    let spec = AppSpec {
        default_memory: memory.is_none() && memory_limit_bytes.is_none(),
        memory_limit_bytes,
        cpu_limit_milli: block.optional("cpu_limit", problems, cpu_limit),
        resources: Some(Resources { cpu_milli, memory_bytes }),
        processes: block.optional("processes", problems, integer_32(&limits::PROCESSES)).unwrap_or(defaults::PROCESSES),
        scratch_bytes: block
            .optional("scratch", problems, size(&limits::SCRATCH_BYTES))
            .unwrap_or(defaults::SCRATCH_BYTES),
        log_bytes: block.optional("log", problems, size(&limits::LOG_BYTES)).unwrap_or(defaults::LOG_BYTES),
        cpu_weight: block.optional("cpu_weight", problems, integer_32(&limits::CPU_WEIGHT)),
        disk_rates: block.optional("io", problems, disk_rates),
        ..AppSpec::default()
    };
    block.finish(problems);
    Some(spec)
}

fn disk_rates(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<DiskRates> {
    let mut block = Block::open(field, "fields, for example `read: 10Mi`", problems)?;
    let operations = || integer(&limits::DISK_OPERATIONS);
    let rates = DiskRates {
        read_bytes: block.optional("read", problems, size(&limits::DISK_BYTES)).unwrap_or(0),
        write_bytes: block.optional("write", problems, size(&limits::DISK_BYTES)).unwrap_or(0),
        read_operations: block.optional("read_operations", problems, operations()).unwrap_or(0),
        write_operations: block.optional("write_operations", problems, operations()).unwrap_or(0),
    };
    block.finish(problems);
    Some(rates)
}

#[allow(dead_code, reason = "only the derived schema is used")]
pub mod schema {
    use schemars::JsonSchema;

    use super::super::schema::{Optional, SizeSchema};

    /// Resources that are reserved for each replica, and its limits
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    #[schemars(rename = "Resources")]
    pub struct ResourcesSchema {
        /// CPUs: 250m, 0.5, 2 [default: 100m]
        #[schemars(default)]
        cpu: Optional<Cpu>,
        /// CPUs that a replica may use while others leave them idle [default: `cpu`]
        #[schemars(default)]
        cpu_limit: Optional<Cpu>,
        /// Memory: 64Mi, 1G [default: 64Mi]
        #[schemars(default)]
        memory: Optional<SizeSchema>,
        /// Memory that a replica may use while the node has some left [default: `memory`, or 512Mi without `memory`]
        #[schemars(default)]
        memory_limit: Optional<SizeSchema>,
        /// Number of processes and threads [default: 256]
        #[schemars(range(min = 1, max = 4_194_304))]
        #[schemars(default)]
        processes: Optional<u32>,
        /// Size of the files that a replica writes [default: 64Mi]
        #[schemars(default)]
        scratch: Optional<SizeSchema>,
        /// Size of the stored log [default: 16Mi]
        #[schemars(default)]
        log: Optional<SizeSchema>,
        /// Priority when the CPU is overloaded; 100 is normal [default: in proportion to `cpu`]
        #[schemars(range(min = 1, max = 10_000))]
        #[schemars(default)]
        cpu_weight: Optional<u32>,
        /// Limits of disk access per second [default: no limits]
        #[schemars(default)]
        io: Optional<DiskRates>,
    }

    /// Limits of disk access per second
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    struct DiskRates {
        /// Bytes read [default: no limit]
        #[schemars(default)]
        read: Optional<SizeSchema>,
        /// Bytes written [default: no limit]
        #[schemars(default)]
        write: Optional<SizeSchema>,
        /// Read operations [default: no limit]
        #[schemars(range(min = 10, max = 100_000_000))]
        #[schemars(default)]
        read_operations: Optional<u64>,
        /// Write operations [default: no limit]
        #[schemars(range(min = 10, max = 100_000_000))]
        #[schemars(default)]
        write_operations: Optional<u64>,
    }

    /// An amount of CPU
    #[derive(JsonSchema)]
    #[schemars(untagged)]
    enum Cpu {
        Text(#[schemars(regex(pattern = r"^([0-9]+m|[0-9]+(\.[0-9]+)?)$"))] String),
        Number(#[schemars(range(min = 0.010, max = 4096))] f64),
    }
}
