//! Swap for the duration of one test.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::process::Command;

use tempfile::NamedTempFile;

use crate::{isolation, needs};

/// A swap file of the whole machine. Only one test has one at a time. Dropping it turns it off and deletes it.
#[derive(Debug)]
pub struct SwapFile {
    file: NamedTempFile,
    _lock: File,
}

impl SwapFile {
    /// Waits until no other test uses swap. Ignores the test if the temporary folder's file system cannot hold a swap file.
    #[track_caller]
    pub fn add(mib: usize) -> Self {
        needs::root();
        needs::programs(&["mkswap", "swapon", "swapoff"]);
        let lock = lock();
        let mut file = NamedTempFile::with_prefix("bellows-test-swap-").expect("a temporary file");
        // The kernel refuses a file with holes.
        let zeros = vec![0; 1 << 20];
        (0..mib).try_for_each(|_| file.write_all(&zeros)).expect("space for the swap file");
        run("mkswap", file.path().as_os_str()).expect("formatted");
        file.as_file().sync_all().expect("on the disk");
        if let Err(message) = run("swapon", file.path().as_os_str()) {
            needs::ignore(format!("cannot add a swap file: {message}"));
        }
        Self { file, _lock: lock }
    }
}

impl Drop for SwapFile {
    fn drop(&mut self) {
        let removed = run("swapoff", self.file.path().as_os_str());
        assert!(removed.is_ok() || std::thread::panicking(), "cannot remove the swap file: {removed:?}");
    }
}

/// Keeps other tests from adding swap until the result is dropped.
pub fn lock() -> File {
    let file = isolation::lock_file("swap");
    file.lock().expect("files can be locked");
    file
}

fn run(program: &str, argument: &OsStr) -> Result<(), String> {
    let output = Command::new(program).arg(argument).output().map_err(|error| error.to_string())?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}
