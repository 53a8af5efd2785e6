//! A reader's terminal: a home folder, the executable on the path, and variables that last from command to command.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::page::{ShellCommand, Step};
use crate::eventually;
use crate::support::cli::{BELLOWS, text};

/// A reader repeats these until they show the result of the previous step. Other commands must succeed at once.
const STATUS_COMMANDS: [&str; 5] =
    ["bellows apps", "bellows nodes", "bellows replicas", "bellows logs", "bellows member ls"];

/// The shell keeps its variables in a file between commands.
const PRELUDE: &str = "exec 2>&1; source ~/variables; trap 'export -p >~/variables' EXIT; set -ao pipefail";

pub struct Terminal {
    home: tempfile::TempDir,
    pub environment: Vec<(&'static str, OsString)>,
}

impl Terminal {
    pub fn new() -> Self {
        let home = tempfile::tempdir().expect("a temporary folder");
        let mut path = home.path().join("bin").into_os_string();
        path.push(":/usr/sbin:/usr/bin:/sbin:/bin");
        let terminal = Self { environment: vec![("HOME", home.path().into()), ("PATH", path)], home };
        fs::write(terminal.home.path().join("variables"), "").expect("writable");
        fs::create_dir(terminal.folder()).expect("writable");
        terminal
    }

    /// Returns a terminal on whose path `bellows` is already.
    pub fn with_bellows() -> Self {
        let terminal = Self::new();
        terminal.link("bin/bellows", Path::new(BELLOWS));
        terminal
    }

    /// Returns the folder in which commands run.
    pub fn folder(&self) -> PathBuf {
        self.home.path().join("work")
    }

    /// Creates a symbolic link below the home folder.
    pub fn link(&self, name: &str, target: &Path) {
        let link = self.home.path().join(name);
        fs::create_dir_all(link.parent().expect("it is in the home folder")).expect("writable");
        symlink(target, link).expect("the name is free");
    }

    /// Makes this the credential that commands use by default. Unlike a variable, it lets a context take precedence.
    pub fn use_credential(&self, credential: &Path) {
        self.link(".config/bellows/credential.json", credential);
    }

    pub fn perform(&self, step: &Step) {
        match step {
            Step::Save { name, content } => fs::write(self.folder().join(name), content).expect("writable"),
            Step::Run(command) if STATUS_COMMANDS.iter().any(|start| command.line.starts_with(start)) => {
                eventually(|| self.run(command));
            }
            Step::Run(command) => self.run(command).unwrap_or_else(|error| panic!("{error}")),
        }
    }

    pub fn must_run(&self, line: &str) {
        self.perform(&Step::Run(ShellCommand { line: line.to_owned(), expected: Vec::new() }));
    }

    fn run(&self, command: &ShellCommand) -> Result<(), String> {
        let output = Command::new("timeout")
            .args(["300", "bash", "-c", &format!("{PRELUDE}\n{}", command.line)])
            .env_clear()
            .envs(self.environment.clone())
            .current_dir(self.folder())
            .stdin(Stdio::null())
            .output()
            .expect("bash is installed");
        let transcript = format!("$ {}\n{}", command.line, text(&output.stdout));
        if output.status.success() == command.must_fail() {
            return Err(format!("{transcript}unexpected {}", output.status));
        }
        match command.missing_in(&text(&output.stdout)) {
            Some(line) => Err(format!("{transcript}this line is missing: {line}")),
            None => {
                println!("{transcript}");
                Ok(())
            }
        }
    }
}
