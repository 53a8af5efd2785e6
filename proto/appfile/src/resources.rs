//! The block `resources`.

use bellows_proto::types::{AppSpec, DiskRates, Resources};
use bellows_types::app::{ReplicaLimits, bounds};

use super::block_format::BlockFormat;
use super::scalars::{cpu, integer, keyword, size};
use super::schema;
use super::value_format::ValueFormat;

/// It is a limit, and takes no space until it is used.
const DEFAULT_SCRATCH_ON_DISK: u64 = 10 << 30;

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    let mut block = BlockFormat::new("fields, for example `cpu: 250m`");
    add_cpu_and_memory(&mut block);
    // The default is enough for a server with many threads, and small enough to stop a fork bomb.
    block
        .field("processes", integer(bounds::PROCESSES, "256"), |app| &mut app.processes)
        .default(256)
        .describe("Number of processes and threads [default: {}]");
    // Clients of the API can set these two sizes to zero, which means the node's default. A file cannot.
    block
        .field("scratch", size(bounds::SCRATCH_BYTES, "64Mi"), |app| &mut app.scratch_bytes)
        .default(64 << 20)
        .omit_zero()
        .describe("Size of the files that a replica writes [default: {} in memory, 10Gi on disk]");
    block
        .field("scratch_on", keyword(&[("memory", false), ("disk", true)]), |app| &mut app.scratch_on_disk)
        .describe("Where these files are kept; in memory they count towards its limit [default: memory]");
    block.rule(|app, block, _| {
        if app.scratch_on_disk && !block.has("scratch") {
            app.scratch_bytes = DEFAULT_SCRATCH_ON_DISK;
        }
    });
    block
        .field("log", size(bounds::LOG_BYTES, "16Mi"), |app| &mut app.log_bytes)
        .default(16 << 20)
        .omit_zero()
        .describe("Size of each replica's own log files, from which the agent copies into the app's log [default: {}]");
    block
        .field("cpu_weight", integer(bounds::CPU_WEIGHT, "100").optional(), |app| &mut app.cpu_weight)
        .describe("Priority when the CPU is overloaded; 100 is normal [default: in proportion to `cpu`]");
    block
        .field("io", disk_rates().optional(), |app| &mut app.disk_rates)
        .describe("Limits of disk access per second [default: no limits]");
    block.print_order(|_| {
        vec!["cpu", "cpu_limit", "cpu_weight", "memory", "memory_limit", "processes", "scratch", "scratch_on", "log"]
    });
    app.group("resources", block, |fields| {
        schema::described(
            "Resources that are reserved for each replica, and its limits. Without `cpu` there is no CPU limit; without `memory` the memory limit is 512Mi",
            schema::definition("Resources", "Resources that are reserved for each replica, and its limits", fields),
        )
    });
}

fn add_cpu_and_memory(block: &mut BlockFormat<AppSpec>) {
    block
        .mapped_field("cpu", cpu(), declared_cpu, |app, milli| reserved(app).cpu_milli = milli)
        .default(ReplicaLimits::DEFAULT_CPU.0)
        .describe("CPUs: 250m, 0.5, 2 [default: {}, without a limit]");
    block
        .mapped_field("memory", memory(), declared_memory, |app, bytes| reserved(app).memory_bytes = bytes)
        .default(ReplicaLimits::DEFAULT_MEMORY.0)
        .describe("Memory: 64Mi, 1G [default: what replicas are measured to need, at least {}]");
    block.dependent_field("memory_limit", memory_limit, |app| &mut app.memory_limit_bytes).describe(
        "Memory that a replica may use while the node has some left [default: `memory`, or 512Mi without `memory`]",
    );
    block.dependent_field("cpu_limit", cpu_limit, |app| &mut app.cpu_limit_milli).describe(
        "CPUs that a replica may use while others leave them idle [default: `cpu`, or no limit without `cpu`]",
    );
    block.rule(|app, block, _| app.measure_memory = !block.has("memory"));
    block.rule(|app, block, _| app.default_memory = !block.has("memory") && !block.has("memory_limit"));
    block.rule(|app, block, _| {
        let has_default_values = reserved(app).cpu_milli == ReplicaLimits::DEFAULT_CPU.0 && !block.has("cpu_limit");
        app.no_cpu_limit = has_default_values && !block.has("cpu");
    });
}

/// A printed `cpu` would be a limit, so an app without one prints none.
fn declared_cpu(app: &AppSpec) -> Option<u64> {
    (!app.no_cpu_limit).then(|| app.resources.unwrap_or_default().cpu_milli)
}

/// A printed `memory` would end the measurement.
fn declared_memory(app: &AppSpec) -> Option<u64> {
    (!app.measure_memory).then(|| app.resources.unwrap_or_default().memory_bytes)
}

fn reserved(app: &mut AppSpec) -> &mut Resources {
    app.resources.get_or_insert_default()
}

fn memory() -> ValueFormat<u64> {
    size(bounds::MEMORY_BYTES, "64Mi")
}

fn memory_limit(app: &AppSpec) -> ValueFormat<Option<u64>> {
    limit(memory(), "memory", app.resources.unwrap_or_default().memory_bytes)
}

fn cpu_limit(app: &AppSpec) -> ValueFormat<Option<u64>> {
    limit(cpu(), "cpu", app.resources.unwrap_or_default().cpu_milli)
}

fn limit(amount: ValueFormat<u64>, resource: &'static str, reserved: u64) -> ValueFormat<Option<u64>> {
    let limit = amount.check(move |limit, field, problems| match limit < reserved {
        true => field.reject(problems, format!("is less than resources.{resource}, which is reserved")),
        false => Some(limit),
    });
    limit.optional()
}

fn disk_rates() -> ValueFormat<DiskRates> {
    let bytes = || size(bounds::DISK_BYTES, "10Mi");
    let operations = || integer(bounds::DISK_OPERATIONS, "500");
    let mut block = BlockFormat::<DiskRates>::new("fields, for example `read: 10Mi`");
    block.field("read", bytes(), |rates| &mut rates.read_bytes).describe("Bytes read [default: no limit]");
    block.field("write", bytes(), |rates| &mut rates.write_bytes).describe("Bytes written [default: no limit]");
    block
        .field("read_operations", operations(), |rates| &mut rates.read_operations)
        .describe("Read operations [default: no limit]");
    block
        .field("write_operations", operations(), |rates| &mut rates.write_operations)
        .describe("Write operations [default: no limit]");
    block.build().named("DiskRates", "Limits of disk access per second")
}
