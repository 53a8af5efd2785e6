//! Boots Debian's cloud kernel in qemu with the small test program as its first process, and measures the time until
//! its first output.

use std::path::Path;
use std::time::Duration;

use bellows_cli::failure::Failure;
use bellows_vm::{Acceleration, Hardware, Initramfs, Machine, Missing, kernel, qemu};

use super::rows::{Row, quantile};

/// The output of the test program.
const WORD: &str = "last words";

/// A guest starts within a second with a working KVM, and hangs when only the device exists.
const KVM_TIMEOUT: Duration = Duration::from_secs(15);

/// For emulation in software on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Returns the row, or one that names what is missing. `container_ms` is the time of a container with the same
/// program.
pub fn row(program: &Path, runs: u32, container_ms: f64) -> Result<Row, Failure> {
    let machine = match machine(program)? {
        Ok(machine) => machine,
        Err(missing) => return Ok(Row::new(format!("virtual machine: not measured: {missing}"), f64::NAN, "ms")),
    };
    let (name, mut samples) = match measured(machine, runs) {
        Ok(measured) => measured,
        Err(error) => {
            return Ok(Row::new(
                format!("virtual machine: not measured: {error}").replace('\n', " / "),
                f64::NAN,
                "ms",
            ));
        }
    };
    let name = format!("virtual machine ({name}): qemu's start to its first process's first word, median of {runs}");
    Ok(Row::new(name, quantile(&mut samples, 500), "ms").beside("tiny: order to cleaned up", container_ms))
}

fn machine(program: &Path) -> Result<Result<Machine, Missing>, Failure> {
    let (qemu, kernel) = match qemu().and_then(|qemu| Ok((qemu, kernel()?))) {
        Ok(found) => found,
        Err(missing) => return Ok(Err(missing)),
    };
    let program = std::fs::read(program)
        .map_err(|error| Failure::failed(format!("cannot read {}: {error}", program.display())))?;
    let initramfs = Initramfs::new().file("init", 0o755, &program).finish();
    let acceleration = Acceleration::offered();
    let command_line = "-- print 1".to_owned();
    Ok(Ok(Machine {
        hardware: Hardware::X86,
        qemu,
        kernel,
        initramfs,
        acceleration,
        memory_mib: 128,
        cpus: 1,
        command_line,
    }))
}

/// Returns the kind of execution and the milliseconds of each run.
fn measured(mut machine: Machine, runs: u32) -> Result<(&'static str, Vec<f64>), bellows_vm::Error> {
    let mut name = machine.acceleration.name();
    if machine.acceleration == Acceleration::Kvm && machine.run(WORD, KVM_TIMEOUT).is_err() {
        machine.acceleration = Acceleration::Software;
        name = "emulated in software: KVM is offered but runs no guest here";
    }
    let run = |_| machine.run(WORD, TIMEOUT).map(|output| output.after.as_secs_f64() * 1e3);
    Ok((name, (0..runs).map(run).collect::<Result<_, _>>()?))
}
