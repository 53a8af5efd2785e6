//! Checks the swap that standby and frozen replicas use. Bellows never turns swap on itself.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use bellows_runtime::SwapArea;

use super::Finding;
use crate::units::show_bytes;

const ADD_SWAP: &str = "for compressed memory run \
    `modprobe zram; device=$(zramctl --find --size 4G) && mkswap $device && swapon $device`, or for encrypted swap \
    `fallocate -l 4G /var/encrypted-swap && cryptsetup open --type plain --cipher aes-xts-plain64 --key-size 512 \
    --key-file /dev/urandom /var/encrypted-swap swap && mkswap /dev/mapper/swap && swapon /dev/mapper/swap`. \
    Both last until the next boot";

pub(super) fn check() -> Finding {
    match SwapArea::active() {
        Ok(areas) => judge(&areas, |path| sysfs_folder(path).is_ok_and(|device| is_encrypted(&device))),
        Err(error) => {
            Finding::new("swap", false, format!("cannot read /proc/swaps: {error}"), "mount /proc").at_worst_a_warning()
        }
    }
}

fn judge(areas: &[SwapArea], is_encrypted: impl Fn(&Path) -> bool) -> Finding {
    if areas.is_empty() {
        let found =
            "none, so standby replicas wake as fast but save no memory, and `bellows freeze` frees only the page cache";
        return Finding { remedy: ADD_SWAP.to_owned(), ..Finding::new("swap", true, found, "") };
    }
    let size: u64 = areas.iter().map(|area| area.size_bytes).sum();
    let free = size.saturating_sub(areas.iter().map(|area| area.used_bytes).sum());
    let space = format!("{} of {} free", show_bytes(free), show_bytes(size));
    if free < size / 20 {
        let found = format!("{space}, so further standby replicas save no memory");
        return Finding::new("swap", false, found, format!("add swap: {ADD_SWAP}")).at_worst_a_warning();
    }
    let is_exposed = |area: &&SwapArea| area.zram_name().is_none() && !is_encrypted(&area.path);
    let exposed: Vec<_> = areas.iter().filter(is_exposed).map(|area| area.path.to_string_lossy()).collect();
    if exposed.is_empty() {
        return Finding::new("swap", true, space, "");
    }
    let found = format!(
        "{space}; no encryption found for {}, where standby and frozen replicas store their memory, including secrets",
        exposed.join(", ")
    );
    Finding::new("swap", false, found, format!("turn it off with `swapoff`; then {ADD_SWAP}")).at_worst_a_warning()
}

/// Returns the folder of a block device, or of the device that holds a file.
fn sysfs_folder(path: &Path) -> io::Result<PathBuf> {
    let file = fs::metadata(path)?;
    let device = if file.file_type().is_block_device() { file.rdev() } else { file.dev() };
    Ok(format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device)).into())
}

/// Returns whether the device is one of dm-crypt, or is built only from such devices, as with LVM on LUKS. False if that is unknown.
fn is_encrypted(device: &Path) -> bool {
    let uuid = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    if uuid.starts_with("CRYPT-LUKS") || uuid.starts_with("CRYPT-PLAIN") {
        return true;
    }
    let below: Vec<_> = fs::read_dir(device.join("slaves")).into_iter().flatten().collect();
    !below.is_empty() && below.into_iter().all(|entry| entry.is_ok_and(|entry| is_encrypted(&entry.path())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unencrypted_swap_is_a_warning() {
        let check = |paths: &[&str]| {
            let area = |path: &&str| SwapArea { path: path.into(), size_bytes: 1 << 30, used_bytes: 0 };
            let finding = judge(&paths.iter().map(area).collect::<Vec<_>>(), |path| path == Path::new("/dev/dm-0"));
            (finding.result, finding.remedy.contains("zramctl"))
        };
        assert_eq!(check(&[]), ("ok", true));
        assert_eq!(check(&["/dev/zram0", "/dev/dm-0"]), ("ok", false));
        assert_eq!(check(&["/dev/zram0", "/swapfile"]), ("warning", true));
    }

    #[test]
    fn full_swap_is_a_warning() {
        let area = SwapArea { path: "/dev/zram0".into(), size_bytes: 100 << 20, used_bytes: 99 << 20 };
        let finding = judge(&[area], |_| true);
        assert_eq!((finding.result, finding.remedy.starts_with("add swap")), ("warning", true));
    }

    #[test]
    fn a_device_is_encrypted_if_all_below_it_are() {
        let volume = tempfile::tempdir().expect("a folder");
        let add = |name: &str, uuid: &str| {
            let folder = volume.path().join("slaves").join(name).join("dm");
            fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join("uuid"), uuid)).expect("written");
            is_encrypted(volume.path())
        };
        assert!(!is_encrypted(volume.path()));
        assert!(add("dm-0", "CRYPT-LUKS2-1-root"));
        assert!(!add("dm-1", "CRYPT-INTEGRITY-data"));
    }
}
