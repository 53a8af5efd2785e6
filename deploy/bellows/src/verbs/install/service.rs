//! The files and the systemd unit of an installed controller or agent.

use std::path::Path;
use std::process::Command;

use crate::failure::Failure;

/// Like all paths here, relative to the root.
pub const EXECUTABLE: &str = "usr/local/bin/bellows";
pub const FLAGS_SETTING: &str = "BELLOWS_FLAGS=";

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceRole {
    Controller,
    Agent,
}

impl ServiceRole {
    pub fn command(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Agent => "agent",
        }
    }

    pub fn unit(self) -> &'static str {
        match self {
            Self::Controller => include_str!("../../../../systemd/bellows-controller.service"),
            Self::Agent => include_str!("../../../../systemd/bellows-agent.service"),
        }
    }

    pub fn service(self) -> String {
        format!("bellows-{}", self.command())
    }

    pub fn unit_path(self) -> String {
        format!("etc/systemd/system/{}.service", self.service())
    }

    pub fn settings_path(self) -> String {
        format!("etc/{}.env", self.service())
    }

    pub fn is_packaged(self, root: &Path) -> bool {
        root.join(format!("usr/lib/systemd/system/{}.service", self.service())).exists()
    }

    /// Returns an empty text before the first installation.
    pub fn read_settings(self, root: &Path) -> Result<String, Failure> {
        let path = root.join(self.settings_path());
        match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
            read => read.map_err(|error| file_failure("read", &path, &error)),
        }
    }

    pub fn systemctl(self, arguments: &[&str]) -> Result<(), Failure> {
        let output = Command::new("systemctl").args(arguments).output()?;
        if output.status.success() {
            return Ok(());
        }
        let cause = String::from_utf8_lossy(&output.stderr);
        let cause = cause.lines().next().unwrap_or_default();
        Err(Failure::failed(format!("`systemctl {}` failed: {cause}", arguments.join(" ")))
            .hint(format!("`journalctl -e -u {}` shows why", self.service())))
    }
}

pub fn require_systemd(alternative: String) -> Result<(), Failure> {
    match Path::new("/run/systemd/system").exists() {
        true => Ok(()),
        false => Err(Failure::failed("this server does not run systemd").hint(alternative)),
    }
}

pub fn file_failure(operation: &str, path: &Path, error: &std::io::Error) -> Failure {
    let failure = Failure::failed(format!("cannot {operation} {}: {error}", path.display()));
    if error.kind() == std::io::ErrorKind::PermissionDenied { failure.hint("run it as root") } else { failure }
}
