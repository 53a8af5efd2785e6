//! The providers name the cause if the cloud's command line cannot run.

use std::os::unix::fs::{PermissionsExt, symlink};

use bellows_testkit::needs;

use super::*;

#[test]
fn a_missing_program_and_a_snap_are_told_apart() {
    for (heading, program, remedy) in
        [("Describe a pool for EC2", "aws", "AWS's installer"), ("Describe a pool for Hetzner", "hcloud", "hcloud-cli")]
    {
        let provider = ProviderCaller::new(&pool_of_guide(heading));
        let folder = tempfile::tempdir().expect("a temporary folder");
        for tool in ["dirname", "readlink"] {
            symlink(needs::program(tool), folder.path().join(tool)).expect("writable");
        }
        let path = folder.path().to_string_lossy();
        let fails = |message: &str| provider.fails(&["list"], &[("PATH", &path)], message);
        // The provider also finds a snap of this machine.
        if !Path::new("/snap/bin").join(program).exists() {
            fails(&format!("`{program}` is not in the controller's PATH"));
            fails(remedy);
        }

        let snap = folder.path().join("snap");
        fs::write(&snap, "")
            .and_then(|()| fs::set_permissions(&snap, fs::Permissions::from_mode(0o755)))
            .expect("writable");
        symlink(snap, folder.path().join(program)).expect("writable");
        fails(&format!("`{program}` is a snap"));
        fails(remedy);
    }
}
