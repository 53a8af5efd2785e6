//! Runs commands of the executable as a script would.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

pub const BELLOWS: &str = env!("CARGO_BIN_EXE_bellows");

/// Runs commands with one credential.
#[derive(Debug, Clone)]
pub struct Cli {
    credential: PathBuf,
    program: PathBuf,
}

impl Cli {
    pub fn new(credential: &Path) -> Self {
        Self { credential: credential.to_owned(), program: BELLOWS.into() }
    }

    /// Returns the same client with another executable.
    pub fn using(&self, program: &Path) -> Self {
        Self { program: program.to_owned(), ..self.clone() }
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        self.command_for_tables(&[arguments, &["--output", "json"]].concat())
    }

    pub fn command_for_tables(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(arguments).env("BELLOWS_CREDENTIAL", &self.credential);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("the executable was built")
    }

    /// Runs a command that must succeed and returns its JSON, or null without output.
    pub fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(arguments);
        let (message, stderr) = (text(&output.stdout), text(&output.stderr));
        assert!(output.status.success(), "bellows {}: {}\n{message}{stderr}", arguments.join(" "), output.status);
        if message.trim().is_empty() {
            return Value::Null;
        }
        serde_json::from_str(&message).unwrap_or_else(|e| panic!("bellows {}: {e}\n{message}", arguments.join(" ")))
    }

    /// Runs a command that prints a credential, and returns a client with it.
    pub fn new_account(&self, arguments: &[&str], file: &Path) -> Self {
        std::fs::write(file, self.json(arguments).to_string()).expect("writable");
        Self::new(file).using(&self.program)
    }

    /// Runs a command that must fail with this message.
    pub fn fails(&self, arguments: &[&str], message: &str) {
        let output = self.run(arguments);
        assert!(
            !output.status.success() && text(&output.stderr).contains(message),
            "bellows {arguments:?}: {output:?}"
        );
    }

    /// Runs a command that prints one JSON document per line.
    pub fn json_lines(&self, arguments: &[&str]) -> Vec<Value> {
        let output = self.run(arguments);
        assert!(output.status.success(), "bellows {}: {}", arguments.join(" "), text(&output.stderr));
        text(&output.stdout).lines().map(|line| serde_json::from_str(line).expect("every line is JSON")).collect()
    }

    /// Runs a command that prints a list, or an object with one list.
    pub fn rows(&self, arguments: &[&str]) -> Vec<Value> {
        let document = self.json(arguments);
        let list = document.as_array().or_else(|| document.as_object()?.values().find_map(Value::as_array));
        list.unwrap_or_else(|| panic!("bellows {} printed no list: {document}", arguments.join(" "))).clone()
    }

    /// Runs a program in a replica. Unlike [`Self::run`], it adds no words at the end.
    pub fn exec(&self, app: &str, program: &[&str]) -> Output {
        let mut command = Command::new(&self.program);
        command.args(["exec", app, "--"]).args(program).env("BELLOWS_CREDENTIAL", &self.credential);
        command.stdin(Stdio::null()).output().expect("the executable was built")
    }

    pub fn replicas(&self, app: &str) -> Vec<Value> {
        self.rows(&["replicas", app])
    }

    /// Runs a command with this standard input.
    pub fn run_with_input(&self, arguments: &[&str], input: &str) -> Output {
        let mut child = self.command(arguments).stdin(Stdio::piped()).spawn().expect("the executable was built");
        std::io::Write::write_all(&mut child.stdin.take().expect("it is piped"), input.as_bytes()).expect("it reads");
        child.wait_with_output().expect("it is our child")
    }

    pub fn apply(&self, yaml: &str, more: &[&str]) -> Value {
        let file = tempfile::NamedTempFile::with_suffix(".yaml").expect("a temporary file");
        std::fs::write(file.path(), yaml).expect("writable");
        let path = file.path().to_str().expect("temporary paths are text");
        self.json(&[&["apply", "-f", path], more].concat())
    }
}

/// A process that is killed when dropped.
pub struct BackgroundProcess(pub std::process::Child);

impl BackgroundProcess {
    pub fn start(command: &mut Command) -> Self {
        Self(command.spawn().expect("it is installed"))
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("it is our child");
    }
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns a field of a row as text.
pub fn field(row: &Value, name: &str) -> String {
    match row.get(name) {
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
        None => panic!("no field {name} in {row}"),
    }
}
