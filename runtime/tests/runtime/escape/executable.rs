//! The runtime's executable cannot be overwritten from a container (CVE-2019-5736). The image's program `again` has `/proc/self/exe` as its interpreter, so
//! executing it in the container runs the runtime's own executable there.

use std::path::Path;

use bellows_image::build::{Content, executable_with_libraries};
use bellows_runtime::ContainerSpec;
use bellows_runtime::handle::ExecStdio;
use bellows_runtime::launch::{ESCAPE, Protection};

use super::rows::AttemptResult;
use super::world::seen;
use crate::support::{self, lines};

/// Arguments with which the test launcher waits for input, so that its executable stays readable for a while.
const WAITS: [&str; 5] = ["/bin/again", "x", "10.9.9.0/27", "805306368", "/"];

/// Returns the result of the attack without some protections.
fn overwrite(without: &[Protection]) -> AttemptResult {
    let node = support::test_node();
    let image = node.image();
    support::put(&image.join("bin/escape"), ESCAPE);
    support::put(&image.join("bin/again"), b"#!/proc/self/exe serve\n");
    // The launcher is linked dynamically.
    for file in executable_with_libraries(Path::new(env!("CARGO_BIN_EXE_bellows-launcher"))).expect("an executable") {
        let Content::File(from) = &file.content else { continue };
        let inside = file.path.strip_prefix("/").expect("absolute");
        support::put(&image.join(inside), &std::fs::read(from).expect("a library"));
    }
    let names: Vec<&str> = without.iter().map(|protection| protection.name()).collect();
    let args = if names.is_empty() { Vec::new() } else { [&["weakened"], &names[..]].concat() };
    let runtime = node.start_with_launcher(&args);
    let spec = node.spec("thief", &["/bin/escape", "overwrite_executable"]);
    runtime.launch(&spec).expect("launched");
    support::wait_until("it looks out", || lines(&runtime, "thief").iter().any(|line| line.text == "here"));
    let again = ContainerSpec { args: WAITS.map(str::to_owned).to_vec(), ..spec.clone() };
    let execution = runtime.execute(&again, ExecStdio::Pipes);
    let exit = runtime.reap(&spec.id).expect("reaped").exit;
    // The container ends with the attacker. If the attack succeeds before `execute` does, `execute` fails.
    assert!(execution.is_ok() || seen(exit) == AttemptResult::Got, "{execution:?}");
    drop(execution);
    runtime.forget(&spec.id).expect("forgotten");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
    seen(exit)
}

#[test]
fn runtime_executable_cannot_be_overwritten() {
    let met = overwrite(&[]);
    assert_eq!(met, AttemptResult::Refused(libc::EACCES));
    // Without a user namespace the executable belongs to root inside too, and is only protected while it runs.
    assert_eq!(overwrite(&[Protection::UserNamespace, Protection::Capabilities]), AttemptResult::Got);
}
