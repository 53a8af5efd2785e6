//! What images and Compose files expect of a container because Docker provides it.

mod files;
mod layers;
mod processes;
mod restarts;
mod volumes;

use std::fs::{self, File};
use std::path::PathBuf;

use crate::support::{TestNode, wait_until};
use bellows_runtime::handle::{ContainerExit, ExecStdio, ExecStreams};
use bellows_runtime::mount_spec::{ContainerMount, MountSource};
use bellows_runtime::{ContainerSpec, Runtime, User};

const MIB: u64 = 1 << 20;

/// A runtime with a busybox image. Dropping it ends all containers, also after a failure.
struct ShellNode {
    runtime: Option<Runtime>,
    image: PathBuf,
    node: TestNode,
}

impl ShellNode {
    fn start() -> Self {
        let node = crate::support::test_node();
        let image = node.busybox();
        for name in ["stat", "dd", "rm", "sync", "od", "readlink", "mkdir", "mv", "ln"] {
            std::os::unix::fs::symlink("busybox", image.join("bin").join(name)).expect("a link");
        }
        Self { runtime: Some(node.start()), image, node }
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("it runs")
    }

    /// Replaces the runtime by one that adopts its containers.
    fn restart(&mut self) {
        self.runtime = None;
        self.runtime = Some(self.node.start());
    }

    fn spec(&self, name: &str, uid: u32) -> ContainerSpec {
        let user = User { uid, gid: uid, groups: Vec::new() };
        ContainerSpec { root: self.image.clone(), user, ..self.node.spec(name, &[]) }
    }

    /// Runs a script as the app, and returns its log.
    fn run(&self, spec: &ContainerSpec, script: &str) -> Vec<String> {
        self.runtime().launch(&with_script(spec, script)).expect("launched");
        let exit = self.runtime().reap(&spec.id).expect("reaped").exit;
        let log = self.log(spec);
        assert_eq!(exit, ContainerExit::Code(0), "{log:?}");
        self.runtime().forget(&spec.id).expect("forgotten");
        log
    }

    fn log(&self, spec: &ContainerSpec) -> Vec<String> {
        crate::support::lines(self.runtime(), spec.id.as_str()).into_iter().map(|line| line.text).collect()
    }

    /// Runs a script in a running container, and returns its output.
    fn exec(&self, spec: &ContainerSpec, script: &str) -> String {
        let spec = with_script(spec, &format!("exec 2>&1; {script}"));
        let process = self.runtime().execute(&spec, ExecStdio::Pipes).expect("executed");
        let ExecStreams::Pipes { output, .. } = &process.streams else { panic!("pipes") };
        let output = std::io::read_to_string(File::from(output.try_clone().expect("a descriptor"))).expect("text");
        assert_eq!(process.wait().expect("it ends"), ContainerExit::Code(0), "{output}");
        output
    }

    /// Returns the error of a launch with its cause.
    fn refusal(&self, spec: &ContainerSpec) -> String {
        let error = self.runtime().launch(&with_script(spec, ":")).expect_err("refused");
        format!("{error}: {}", std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default())
    }

    /// Returns the folders in sysfs of the loop devices whose file is in the state directory.
    fn loop_devices(&self) -> Vec<PathBuf> {
        let devices = fs::read_dir("/sys/block").expect("sysfs").map(|entry| entry.expect("a device").path());
        let is_own = |file: String| PathBuf::from(file).starts_with(&self.node.config().state);
        devices.filter(|device| fs::read_to_string(device.join("loop/backing_file")).is_ok_and(is_own)).collect()
    }

    fn await_no_loop_devices(&self) {
        wait_until("the loop devices are gone", || self.loop_devices().is_empty());
    }
}

impl Drop for ShellNode {
    fn drop(&mut self) {
        let ended = self.runtime.take().map(Runtime::shutdown).transpose();
        if !std::thread::panicking() {
            ended.expect("shut down");
            self.node.assert_clean();
            self.await_no_loop_devices();
        }
    }
}

fn with_script(spec: &ContainerSpec, script: &str) -> ContainerSpec {
    ContainerSpec { args: ["sh", "-ec", script].map(str::to_owned).into(), ..spec.clone() }
}

fn mount(target: &str, source: MountSource) -> ContainerMount {
    ContainerMount { target: target.into(), source }
}
