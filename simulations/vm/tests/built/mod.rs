//! Builds test binaries and packs them into a guest.

use std::path::PathBuf;
use std::process::Command;

use bellows_testkit::needs;
use bellows_vm::{Guest, PackError};

#[derive(Debug)]
pub struct TestExecutable {
    pub name: String,
    pub executable: PathBuf,
}

/// Returns these test binaries and the programs they use. Cargo reports the current files and builds only what is
/// missing.
pub fn built(tests: &[&str]) -> Vec<TestExecutable> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["test", "--workspace", "--no-run", "--quiet", "--message-format=json", "--locked", "--offline"]);
    cargo.args(tests.iter().flat_map(|name| ["--test", name]));
    let reported = cargo.current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("cargo runs: it runs this test");
    let text = String::from_utf8_lossy(&reported.stdout);
    assert!(reported.status.success(), "{text}\n{}", String::from_utf8_lossy(&reported.stderr));
    let messages = text.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let executable = |message: serde_json::Value| {
        let name = message["target"]["name"].as_str()?.to_owned();
        Some(TestExecutable { name, executable: message["executable"].as_str()?.into() })
    };
    messages.filter_map(executable).collect()
}

pub fn guest() -> Guest {
    packed(Guest::new())
}

/// Ignores the test when qemu, the kernel or busybox is missing.
pub fn packed(guest: Result<Guest, PackError>) -> Guest {
    match guest {
        Ok(guest) => guest,
        Err(PackError::Missing(missing)) => needs::missing(missing),
        Err(error) => panic!("{error}: {:?}", std::error::Error::source(&error)),
    }
}
