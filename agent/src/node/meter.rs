//! Measures the node's own usage: CPU between two readings, current memory, and pressure where the kernel reports it.

use bellows_agent_core::{Bytes, CpuMilli, NodeUsage, Permille, Resources, units};
use bellows_runtime::handle;

#[derive(Debug, Default)]
pub(crate) struct NodeMeter {
    ignores_machine_load: bool,
    last: Option<(units::Timestamp, handle::MachineUsage)>,
    load: Option<(units::Timestamp, NodeUsage)>,
}

impl NodeMeter {
    pub(crate) fn new(ignores_machine_load: bool) -> Self {
        Self { ignores_machine_load, ..Self::default() }
    }

    /// Returns the usage since the last reading. The first reading has no CPU usage.
    pub(crate) fn read(&mut self, now: units::Timestamp, usage: handle::MachineUsage) -> NodeUsage {
        let (at, last) = self.last.replace((now, usage)).unwrap_or((now, usage));
        let thousandths = |(now_us, last_us): (u64, u64)| now_us.saturating_sub(last_us) / (now - at).0.max(1);
        let cpu = thousandths((usage.cpu_us, last.cpu_us));
        let machine = usage.machine_busy_us.zip(last.machine_busy_us).filter(|_| !self.ignores_machine_load);
        let machine_cpu = machine.map(|times| Permille(thousandths(times).min(1_000) as u32));
        let used = Resources { cpu: CpuMilli(cpu), memory: Bytes(usage.memory_bytes) };
        let load = NodeUsage { used, pressure: pressure(&usage), machine_cpu, ..NodeUsage::default() };
        self.load = Some((now, load));
        load
    }

    /// Returns the last reading with its age, for a moment in which the counters cannot be read. Before the first reading all is zero.
    pub(crate) fn last_reading(&self, now: units::Timestamp) -> NodeUsage {
        self.load.map_or_else(NodeUsage::default, |(at, load)| NodeUsage { age: now - at, ..load })
    }
}

/// Returns the largest of the three, because any scarce resource slows replicas down.
fn pressure(usage: &handle::MachineUsage) -> Option<Permille> {
    let pressure = usage.pressure?;
    Some(Permille(pressure.cpu_permille.max(pressure.memory_permille).max(pressure.io_permille)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellows_runtime::handle::Pressure;

    #[test]
    fn cpu_usage_is_measured_between_readings() {
        let pressure = Some(Pressure { cpu_permille: 7, memory_permille: 90, io_permille: 3 });
        let usage = |cpu_us| handle::MachineUsage {
            idle_slots: 0,
            cpu_us,
            machine_busy_us: Some(cpu_us / 4),
            memory_bytes: 5,
            capacity_cpu_milli: 2_000,
            capacity_memory_bytes: 100,
            pressure,
        };
        let mut meter = NodeMeter::default();
        assert_eq!(meter.read(units::Timestamp(1_000), usage(50_000)).used.cpu, CpuMilli(0));
        let load = meter.read(units::Timestamp(2_000), usage(750_000));
        assert_eq!(load.used, Resources { cpu: CpuMilli(700), memory: Bytes(5) });
        assert_eq!(load.pressure, Some(Permille(90)));
        assert_eq!(load.machine_cpu, Some(Permille(175)));
        assert_eq!(NodeMeter::new(true).read(units::Timestamp(1_000), usage(50_000)).machine_cpu, None);
        assert_eq!(meter.last_reading(units::Timestamp(2_700)), NodeUsage { age: units::Millis(700), ..load });
    }
}
