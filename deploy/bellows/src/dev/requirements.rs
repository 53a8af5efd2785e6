//! Checks kernel features and memory before anything is created.

use std::path::Path;

use bellows_runtime::handle::{Capacity, Feature};

use crate::failure::Failure;
use crate::units::show_bytes;

/// Share of the machine's memory for all nodes. The rest is for the controller, the agents and other programs.
const MEMORY_SHARE_PERCENT: u64 = 80;

const MIN_NODE_BYTES: u64 = 64 << 20;

/// The error lists every missing feature that is required, and how to enable it.
pub fn require_kernel(features: &[Feature]) -> Result<(), Failure> {
    let required = features.iter().filter(|feature| feature.required);
    let missing: Vec<_> = required.filter_map(|feature| Some((feature, feature.found.as_ref().err()?))).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let descriptions: Vec<_> =
        missing.iter().map(|(f, cause)| format!("{} ({cause}; needed for {})", f.feature, f.needed_for)).collect();
    let failure = Failure::failed(format!("this server cannot run replicas: it lacks {}", descriptions.join(", ")));
    let failure = missing.iter().fold(failure, |failure, (f, _)| failure.hint(format!("{}: {}", f.feature, f.mend)));
    Err(failure.hint("`bellows agent --check` lists all checked features"))
}

/// Returns each node's capacity. Every node may use all CPUs, because the kernel shares them by demand. Memory is divided.
pub fn capacity(nodes: u32, cpu_milli: Option<u64>, memory_bytes: Option<u64>) -> Result<Capacity, Failure> {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let memory_bytes = match memory_bytes {
        Some(bytes) => bytes,
        None => machine_memory_bytes(Path::new("/proc/meminfo"))? * MEMORY_SHARE_PERCENT / 100 / u64::from(nodes),
    };
    if memory_bytes < MIN_NODE_BYTES {
        let (given, min) = (show_bytes(memory_bytes), show_bytes(MIN_NODE_BYTES));
        return Err(Failure::usage(format!(
            "{given} of memory for each of {nodes} nodes is too little; each needs at least {min}"
        ))
        .hint("use fewer --nodes, or set --memory"));
    }
    Ok(Capacity { cpu_milli: cpu_milli.unwrap_or(cpus * 1000), memory_bytes })
}

fn machine_memory_bytes(meminfo: &Path) -> Result<u64, Failure> {
    let unreadable = |error: String| {
        Failure::failed(format!("cannot read the machine's memory from {}: {error}", meminfo.display()))
    };
    let text = std::fs::read_to_string(meminfo).map_err(|error| unreadable(error.to_string()))?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = line.and_then(|rest| rest.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| unreadable("it has no line `MemTotal: N kB`".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn feature(name: &str, found: bool, required: bool) -> Feature {
        Feature {
            feature: name.to_owned(),
            found: if found { Ok("here".to_owned()) } else { Err("ENOSYS".to_owned()) },
            needed_for: "everything".to_owned(),
            without: "nothing".to_owned(),
            mend: format!("modprobe {name}"),
            required,
        }
    }

    #[test]
    fn only_required_features_are_required() {
        let fine = [feature("overlay", true, true), feature("bpf", false, false)];
        require_kernel(&fine).expect("nothing required is missing");
        let message = require_kernel(&[feature("overlay", false, true), feature("veth", false, true)])
            .expect_err("both are missing")
            .to_string();
        assert!(message.contains("overlay (ENOSYS; needed for everything), veth"), "{message}");
    }

    #[test]
    fn memory_is_divided_and_cpus_are_shared() {
        let of = |nodes| capacity(nodes, Some(500), None).expect("this machine has memory");
        assert!(of(3).memory_bytes <= of(1).memory_bytes / 3 && of(1).cpu_milli == 500);
        assert!(capacity(2, None, Some(1 << 20)).expect_err("too little").to_string().contains("--memory"));
    }
}
