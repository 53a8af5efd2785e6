//! Facts about the machine: its boot id, its clock, and the usage of its CPUs and memory.

use std::fs;
use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use super::Error;
use super::config::Capacity;
use super::types::{MachineUsage, Pressure};
use crate::kernel::cgroup::NodeCgroup;

pub fn now_unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Returns the id of the machine's current boot.
pub fn boot_id() -> Result<[u8; 16], Error> {
    const FILE: &str = "/proc/sys/kernel/random/boot_id";
    let text = fs::read_to_string(FILE).map_err(|source| Error::Machine(FILE, source))?;
    let digits: String = text.trim().chars().filter(|c| *c != '-').collect();
    let mut id = [0; 16];
    hex::decode_to_slice(&digits, &mut id).map_err(|error| Error::Machine(FILE, io::Error::other(error)))?;
    Ok(id)
}

/// Returns the usage of the node's cgroup if a capacity is configured, else of the whole machine.
pub fn usage(cgroups: &NodeCgroup, capacity: Option<Capacity>) -> Result<MachineUsage, Error> {
    let pressure = pressure();
    match capacity {
        Some(Capacity { cpu_milli, memory_bytes }) => Ok(MachineUsage {
            idle_slots: 0,
            cpu_us: cgroups.cpu_us()?,
            machine_busy_us: Some(cpu_time().map(|(busy_us, cpus)| busy_us / cpus)?),
            memory_bytes: cgroups.memory_bytes()?,
            capacity_cpu_milli: cpu_milli,
            capacity_memory_bytes: memory_bytes,
            pressure,
        }),
        None => {
            let (total, available) = memory()?;
            Ok(MachineUsage {
                idle_slots: 0,
                cpu_us: cpu_time()?.0,
                machine_busy_us: None,
                memory_bytes: total.saturating_sub(available),
                capacity_cpu_milli: std::thread::available_parallelism().map_or(1, usize::from) as u64 * 1000,
                capacity_memory_bytes: total,
                pressure,
            })
        }
    }
}

fn memory() -> Result<(u64, u64), Error> {
    const FILE: &str = "/proc/meminfo";
    let text = fs::read_to_string(FILE).map_err(|source| Error::Machine(FILE, source))?;
    let value = |name: &str| {
        let kib = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse::<u64>().ok());
        kib.map(|kib| kib * 1024).ok_or_else(|| Error::Machine(FILE, io::ErrorKind::InvalidData.into()))
    };
    Ok((value("MemTotal:")?, value("MemAvailable:")?))
}

/// Returns the user, nice, system, irq and softirq time of all CPUs, which the kernel reports in hundredths of a second, and the number
/// of CPUs.
fn cpu_time() -> Result<(u64, u64), Error> {
    const FILE: &str = "/proc/stat";
    let text = fs::read_to_string(FILE).map_err(|source| Error::Machine(FILE, source))?;
    let first = text.lines().next().unwrap_or_default();
    let ticks: Vec<u64> = first.split_whitespace().skip(1).filter_map(|n| n.parse().ok()).collect();
    let busy = [0, 1, 2, 5, 6].iter().filter_map(|i| ticks.get(*i)).sum::<u64>();
    let cpus = text.lines().skip(1).take_while(|line| line.starts_with("cpu")).count().max(1);
    Ok((busy * 10_000, cpus as u64))
}

fn pressure() -> Option<Pressure> {
    let of = |what: &str| {
        let text = fs::read_to_string(format!("/proc/pressure/{what}")).ok()?;
        let average = text.lines().next()?.split_whitespace().find_map(|part| part.strip_prefix("avg10="))?;
        permille(average)
    };
    Some(Pressure { cpu_permille: of("cpu")?, memory_permille: of("memory")?, io_permille: of("io")? })
}

/// Converts `12.34` percent to 123 permille.
fn permille(percent: &str) -> Option<u32> {
    let (whole, part) = percent.split_once('.')?;
    Some(whole.parse::<u32>().ok()? * 10 + part.get(..1)?.parse::<u32>().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_become_permille() {
        assert_eq!(permille("0.00"), Some(0));
        assert_eq!(permille("12.39"), Some(123));
        assert_eq!(permille("100.00"), Some(1000));
        assert_eq!(permille("x"), None);
    }
}
