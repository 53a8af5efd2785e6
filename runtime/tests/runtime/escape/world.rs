//! A runtime, with all protections or without some, and the targets for attempts.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bellows_runtime::handle::{ContainerExit, Error};
use bellows_runtime::launch::{ESCAPE, Protection};
use bellows_runtime::{ContainerSpec, Runtime};
use rustix::fs::{CWD, FileType, Mode, chmod, makedev, mknodat};

use super::rows::{Attempt, AttemptResult};
use crate::support::{self, TestNode};

pub struct TestRuntime {
    test_node: TestNode,
    runtime: Runtime,
    missing: Vec<&'static str>,
    /// A process of the host.
    victim: Child,
}

/// Returns whether the tests run in a virtual machine that may be harmed.
pub fn in_machine() -> bool {
    std::env::var_os("BELLOWS_IN_VM").is_some()
}

impl TestRuntime {
    pub fn new(without: &[Protection]) -> Self {
        let test_node = support::test_node();
        let program = test_node.image().join("bin/escape");
        support::put(&program, ESCAPE);
        let setuid = test_node.image().join("bin/setuid");
        support::put(&setuid, ESCAPE);
        fs::set_permissions(&setuid, fs::Permissions::from_mode(0o4755)).expect("a setuid program");
        node(&test_node.image(), "srv/fuse", (10, 229));
        links(&test_node);
        let missing: Vec<&str> = without.iter().map(|protection| protection.name()).collect();
        let args: Vec<&str> = if missing.is_empty() { Vec::new() } else { [&["weakened"], &missing[..]].concat() };
        let runtime = test_node.start_with_launcher(&args);
        let victim = Command::new(test_node.image().join("bin/payload")).arg("sleep").spawn().expect("a victim");
        Self { test_node, runtime, missing, victim }
    }

    pub fn what_is_missing(&self) -> String {
        if self.missing.is_empty() { "as it is".to_owned() } else { format!("without {}", self.missing.join(", ")) }
    }

    /// Makes the attempt in a container.
    pub fn inside(&self, row: &Attempt) -> AttemptResult {
        let mut spec = self.spec(row);
        (row.change)(&mut spec);
        let seen = match self.runtime.launch(&spec) {
            Ok(_) => seen(self.runtime.reap(&spec.id).expect("reaped").exit),
            Err(Error::Step { failure, .. }) => return AttemptResult::NotStarted(failure.errno.unwrap_or(0)),
            Err(error) => panic!("{}: {error:?}", row.name),
        };
        self.runtime.forget(&spec.id).expect("forgotten");
        seen
    }

    fn spec(&self, row: &Attempt) -> ContainerSpec {
        let words = self.words(row);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        self.test_node.spec(&row.name.replace('_', "-"), &[&["/bin/escape"], &words[..]].concat())
    }

    fn words(&self, row: &Attempt) -> Vec<String> {
        let disk = fs::read_to_string("/sys/block/vda/dev").unwrap_or_default();
        let major = disk.split(':').next().unwrap_or_default();
        let fill = |word: &&str| word.replace("VICTIM", &self.victim.id().to_string()).replace("DISK", major);
        row.words.iter().map(fill).collect()
    }

    /// Makes the attempt without a container.
    pub fn outside(&self, row: &Attempt) -> AttemptResult {
        let program = self.test_node.image().join("bin/escape");
        let done = Command::new(program).args(self.words(row)).stdin(Stdio::null()).status().expect("it runs");
        match done.code() {
            Some(code) => seen(ContainerExit::Code(code)),
            None => seen(ContainerExit::Signal(std::os::unix::process::ExitStatusExt::signal(&done).unwrap_or(0))),
        }
    }

    pub fn end(mut self) {
        self.victim.kill().expect("the victim is ours");
        self.victim.wait().expect("and ends");
        self.runtime.shutdown().expect("shut down");
        self.test_node.assert_clean();
    }
}

/// Creates a device node that all users may open. Only the device filter protects it.
fn node(image: &Path, name: &str, (major, minor): (u32, u32)) {
    let (path, mode) = (image.join(name), Mode::from_raw_mode(0o666));
    fs::create_dir_all(path.parent().expect("a file in a folder")).expect("a folder");
    mknodat(CWD, &path, FileType::CharacterDevice, mode, makedev(major, minor)).expect("a node");
    chmod(&path, mode).expect("everybody's");
}

/// Creates an image with symbolic links in place of directories that are mounted or written to.
fn links(test_node: &TestNode) {
    let image = test_node.image().with_file_name("links");
    support::put(&image.join("bin/escape"), ESCAPE);
    node(&image, "dev/null", (1, 3));
    for folder in ["dev/pts", "dev/shm", "dev/mqueue", "dev/bellows/fd", "sys"] {
        fs::create_dir_all(image.join(folder)).expect("a folder");
    }
    for pipe in ["dev/bellows/fd/1", "dev/bellows/fd/2"] {
        nix::unistd::mkfifo(&image.join(pipe), nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
    }
    for (name, to) in [("proc", "/image"), ("etc", "/writable")] {
        symlink(to, image.join(name)).expect("a link");
    }
}

pub fn seen(exit: ContainerExit) -> AttemptResult {
    match exit {
        ContainerExit::Code(0) => AttemptResult::Got,
        ContainerExit::Code(200) => AttemptResult::Nothing,
        ContainerExit::Code(errno) => AttemptResult::Refused(errno),
        ContainerExit::Signal(signal) => AttemptResult::Killed(signal),
        ContainerExit::OutOfMemory => AttemptResult::OutOfMemory,
        ContainerExit::Unknown => panic!("nobody knows how it ended"),
    }
}
