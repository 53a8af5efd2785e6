//! The machine's swap areas.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// An active swap device or file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwapArea {
    pub path: PathBuf,
    pub size_bytes: u64,
    pub used_bytes: u64,
}

impl SwapArea {
    /// Returns the active areas. A kernel without support for swap has none.
    pub fn active() -> io::Result<Vec<Self>> {
        match fs::read("/proc/swaps") {
            Ok(text) => Ok(String::from_utf8_lossy(&text).lines().skip(1).filter_map(Self::parse).collect()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    fn parse(line: &str) -> Option<Self> {
        let [path, _kind, size, used, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let bytes = |kib: &str| kib.parse::<u64>().ok().map(|kib| kib << 10);
        Some(Self { path: path.replace("\\040", " ").into(), size_bytes: bytes(size)?, used_bytes: bytes(used)? })
    }

    /// Returns the name of the device if it is compressed memory, such as `zram0`.
    pub fn zram_name(&self) -> Option<&str> {
        let name = self.path.to_str()?.strip_prefix("/dev/")?;
        name.strip_prefix("zram")?.parse::<u32>().is_ok().then_some(name)
    }

    /// Returns the memory that holds the area's content: zero unless it is zram.
    fn memory_bytes(&self) -> io::Result<u64> {
        let Some(name) = self.zram_name() else { return Ok(0) };
        let figures = fs::read_to_string(Path::new("/sys/block").join(name).join("mm_stat"))?;
        let mem_used_total = figures.split_whitespace().nth(2).and_then(|bytes| bytes.parse().ok());
        mem_used_total.ok_or(io::ErrorKind::InvalidData.into())
    }
}

/// Estimates the memory that zram needs for `swap_bytes`. The kernel charges it to no cgroup.
pub fn compressed_share(swap_bytes: u64) -> io::Result<u64> {
    if swap_bytes == 0 {
        return Ok(0);
    }
    let areas = SwapArea::active()?;
    let memory = areas.iter().map(SwapArea::memory_bytes).sum::<io::Result<u64>>()?;
    Ok(share(memory, swap_bytes, areas.iter().map(|area| area.used_bytes).sum()))
}

fn share(total: u64, part: u64, whole: u64) -> u64 {
    let scaled = u128::from(total) * u128::from(part.min(whole));
    scaled.checked_div(whole.into()).map_or(0, |share| share as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn areas_are_parsed() {
        let file = SwapArea::parse("/my\\040swap    file\t\t1020\t\t8\t\t-2").expect("an area");
        assert_eq!(file, SwapArea { path: "/my swap".into(), size_bytes: 1020 << 10, used_bytes: 8 << 10 });
        assert_eq!(file.zram_name(), None);
        assert_eq!(SwapArea::parse("/dev/zram1 partition 4 0 100").expect("an area").zram_name(), Some("zram1"));
    }

    #[test]
    fn a_share_is_at_most_the_total() {
        assert_eq!([share(40, 25, 100), share(40, 200, 100), share(40, 25, 0)], [10, 40, 0]);
    }
}
