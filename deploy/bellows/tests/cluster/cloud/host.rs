//! A new server: a host with its own network, processes and file systems, and a stand-in for systemd. Nothing is installed on this machine.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use super::{CONTROLLER_HOST, own_file};
use crate::guides::succeed;
use crate::support::cli::{BackgroundProcess, text};
use crate::support::dev_cluster::first_line;

pub struct NewServer {
    /// The first process of its namespaces. All others end with it.
    init: String,
    _holder: BackgroundProcess,
    folder: tempfile::TempDir,
}

impl NewServer {
    /// Has a route only to the controllers. `number` tells the hosts of one test apart.
    pub fn boot(number: u8) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "--mount", "--pid", "--mount-proc", "--kill-child", "sh"]);
        let mut holder =
            BackgroundProcess::start(unshare.arg(own_file("host.sh")).arg(folder.path()).stdout(Stdio::piped()));
        first_line(&mut holder.0).expect("the host is prepared");
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", holder.0.id()));
        let host = Self { init: children.expect("it runs").trim().to_owned(), _holder: holder, folder };

        let (link, address) = (format!("host{number}"), format!("203.0.113.{}", 10 + number));
        let near = format!(
            "ip link add {link} up type veth peer name eth0 netns {} && ip route add {address} dev {link}",
            host.init
        );
        succeed(Command::new("sh").args(["-c", &near]));
        host.must_run(&format!("ip address add {address} peer {CONTROLLER_HOST} dev eth0 && ip link set eth0 up"));
        host
    }

    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.init, "--net", "--mount", "--pid", program]).env_clear();
        command.env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command.env("BELLOWS_IGNORE_MACHINE_LOAD", "true").stdin(Stdio::null());
        command
    }

    pub fn must_run(&self, line: &str) {
        succeed(self.command("sh").args(["-c", line]));
    }

    /// Returns the path under which this machine sees a file of the host.
    pub fn path(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.init))
    }

    /// Puts a script in front of the program with that name.
    pub fn replace_program(&self, name: &str, script: &str) {
        fs::write(self.path(&format!("/usr/local/sbin/{name}")), format!("#!/bin/sh\n{script}\n")).expect("writable");
        self.must_run(&format!("chmod +x /usr/local/sbin/{name}"));
    }

    /// Gives the script to a shell as its input, as `ssh HOST sh` does.
    pub fn run_script(&self, script: &str) -> Output {
        let path = self.folder.path().join("script");
        fs::write(&path, script).expect("writable");
        self.command("sh").stdin(File::open(path).expect("it was written")).output().expect("nsenter is installed")
    }

    pub fn join(&self, script: &str) {
        let output = self.run_script(script);
        assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    }

    /// Checks that the script fails with this message, and leaves no download behind.
    pub fn cannot_join(&self, script: &str, message: &str) {
        let output = self.run_script(script);
        assert!(!output.status.success() && text(&output.stderr).contains(message), "{}", text(&output.stderr));
        self.must_run("! ls -d /var/lib/bellows/download.*");
    }
}

impl Drop for NewServer {
    /// The agent's cgroups would outlast the namespaces.
    fn drop(&mut self) {
        if self.path("/etc/bellows-agent.env").exists() {
            let output = self.command("/usr/local/bin/bellows").args(["uninstall", "agent"]).output();
            let output = output.expect("nsenter is installed");
            assert!(output.status.success() || std::thread::panicking(), "{output:?}");
        }
    }
}
