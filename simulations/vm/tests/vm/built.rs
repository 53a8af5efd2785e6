//! Builds test binaries and packs them into a guest.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_testkit::needs;
use bellows_vm::{Guest, GuestKernel, PackError};
use serde_json::Value;

/// Cargo sets variables with these prefixes for a test. Build scripts depend on them, so a second cargo would compile everything again.
const PACKAGE_VARIABLES: [&str; 3] = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"];

/// The programs and integration tests of one package.
pub struct BuiltPackage {
    executables: Vec<BuiltExecutable>,
}

#[derive(Debug)]
struct BuiltExecutable {
    name: String,
    is_test: bool,
    path: PathBuf,
}

impl BuiltPackage {
    pub fn of(package: &str) -> Self {
        // `deploy/run-tests` has cargo's answer already. Asking again would wait for any other cargo, such as clippy.
        let text = match env::var_os("BELLOWS_BUILD_MESSAGES") {
            Some(path) => std::fs::read_to_string(path).expect("`deploy/test` has written it"),
            None => Self::ask_cargo(),
        };
        Self::in_messages(package, &text)
    }

    /// Ignores the test unless the package was built for Arm.
    pub fn for_arm(package: &str) -> Self {
        let Some(path) = env::var_os("BELLOWS_ARM_BUILD_MESSAGES") else {
            needs::missing("nothing was built for Arm; `deploy/test --slow --test vm` does that")
        };
        Self::in_messages(package, &std::fs::read_to_string(path).expect("`deploy/test` has written it"))
    }

    fn in_messages(package: &str, text: &str) -> Self {
        let messages = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let own = messages.filter(|message| message["package_id"].as_str().and_then(package_name) == Some(package));
        Self { executables: own.filter_map(executable).collect() }
    }

    /// After `cargo test --workspace` it builds nothing.
    fn ask_cargo() -> String {
        let mut cargo = Command::new(env!("CARGO"));
        // With a selection of tests, dependencies would get other settings and be compiled again.
        cargo.args(["test", "--workspace", "--no-run", "--quiet", "--message-format=json", "--locked", "--offline"]);
        for (name, _) in env::vars_os() {
            if PACKAGE_VARIABLES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                cargo.env_remove(name);
            }
        }
        let reported = cargo.current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("cargo runs: it runs this test");
        let text = String::from_utf8_lossy(&reported.stdout);
        assert!(reported.status.success(), "{text}\n{}", String::from_utf8_lossy(&reported.stderr));
        text.into_owned()
    }

    pub fn test(&self, name: &str) -> &Path {
        self.find(name, true)
    }

    pub fn program(&self, name: &str) -> &Path {
        self.find(name, false)
    }

    fn find(&self, name: &str, is_test: bool) -> &Path {
        let found = self.executables.iter().find(|one| one.name == name && one.is_test == is_test);
        &found.unwrap_or_else(|| panic!("cargo has not built {name}, only {:?}", self.executables)).path
    }
}

/// Takes `URL#NAME@VERSION`, or `URL#VERSION` if the last folder has the package's name.
fn package_name(id: &str) -> Option<&str> {
    let (url, fragment) = id.rsplit_once('#')?;
    fragment.split_once('@').map(|(name, _)| name).or_else(|| url.rsplit('/').next())
}

fn executable(message: Value) -> Option<BuiltExecutable> {
    Some(BuiltExecutable {
        name: message["target"]["name"].as_str()?.to_owned(),
        is_test: message["profile"]["test"].as_bool()?,
        path: message["executable"].as_str()?.into(),
    })
}

pub fn guest(kernel: GuestKernel) -> Guest {
    packed(Guest::new(kernel))
}

/// Ignores the test when qemu, the kernel or busybox is missing.
pub fn packed(guest: Result<Guest, PackError>) -> Guest {
    match guest {
        Ok(guest) => guest,
        Err(PackError::Missing(missing)) => needs::missing(missing),
        Err(error) => panic!("{error}: {:?}", std::error::Error::source(&error)),
    }
}
