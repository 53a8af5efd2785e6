//! Runs `deploy/debian/test`, which installs the package on a whole Debian system with systemd.
//!
//! `deploy/test --slow` gives it a release build, because an unoptimised one takes several times as long in an emulator.

use std::path::Path;
use std::process::Command;

use bellows_testkit::needs;
use bellows_vm::GuestKernel;

pub fn the_package_works_under_systemd(kernel: GuestKernel) {
    passes(&[match kernel {
        GuestKernel::Linux6_1 => "12",
        GuestKernel::Linux6_12 => "13",
        GuestKernel::Newest => "testing",
    }]);
}

#[test(slow)]
fn the_package_works_with_selinux_enforcing() {
    passes(&["13", "--selinux"]);
}

fn passes(arguments: &[&str]) {
    needs::root();
    needs::programs(&["debootstrap", "qemu-system-x86_64", "umoci", "pg_createcluster", "zstd"]);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/debian/test");
    let status = Command::new(script).args(arguments).status();
    assert!(status.as_ref().is_ok_and(|status| status.success()), "{status:?}");
}
