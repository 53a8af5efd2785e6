//! The machine's swap, and a swap file for one run.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use bellows_cli::failure::Failure;
use bellows_runtime::SwapArea;
use tempfile::TempPath;

use crate::environment;

/// `/tmp` is often in memory, where the kernel refuses swap files.
const FOLDER: &str = "/var/tmp";

/// A swap file that is in use. It is turned off and deleted when dropped.
pub struct TemporarySwap {
    file: TempPath,
}

impl TemporarySwap {
    pub fn add(bytes: u64) -> Result<Self, Failure> {
        let file = tempfile::Builder::new().prefix("bellows-bench-swap-").tempfile_in(FOLDER);
        let file = file.map_err(|error| Failure::failed(format!("cannot create a swap file in {FOLDER}: {error}")))?;
        let file = file.into_temp_path();
        environment::run(tool("fallocate")?.args(["--length", &bytes.to_string()]).arg(&file))?;
        environment::run(tool("mkswap")?.arg(&file))?;
        environment::run(tool("swapon")?.arg(&file))?;
        Ok(Self { file })
    }
}

impl Drop for TemporarySwap {
    fn drop(&mut self) {
        if let Err(failure) = tool("swapoff").and_then(|mut swapoff| environment::run(swapoff.arg(&self.file))) {
            eprintln!("warning: {failure}. Turn off and delete the swap file {}", self.file.display());
        }
    }
}

/// Returns a command in a process group of its own, so that Ctrl-C does not interrupt it.
fn tool(name: &str) -> Result<Command, Failure> {
    let missing = || Failure::failed(format!("--add-swap needs {name}")).hint("install util-linux and mount");
    let mut command = Command::new(environment::program(name).ok_or_else(missing)?);
    command.process_group(0);
    Ok(command)
}

pub fn areas() -> Result<Vec<SwapArea>, Failure> {
    SwapArea::active().map_err(|error| Failure::failed(format!("cannot read /proc/swaps: {error}")))
}

/// Returns the memory that zram uses for each swapped byte of the machine, on average. It is 0 without zram.
pub fn zram_cost() -> Result<f64, Failure> {
    let areas = areas()?;
    let mut memory = 0;
    for name in areas.iter().filter_map(SwapArea::zram_name) {
        let path = format!("/sys/block/{name}/mm_stat");
        // The third field is the allocated memory, including fragmentation.
        let used = read(Path::new(&path))?.split_whitespace().nth(2).and_then(|field| field.parse::<u64>().ok());
        memory += used.ok_or_else(|| Failure::failed(format!("{path} has an unknown format")))?;
    }
    let swapped: u64 = areas.iter().map(|area| area.used_bytes).sum();
    Ok(if swapped == 0 { 0.0 } else { memory as f64 / swapped as f64 })
}

pub fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| Failure::failed(format!("cannot read {}: {error}", path.display())))
}
