//! Runs the `bellows` executable.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

#[derive(Debug)]
pub struct Outcome {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl Outcome {
    /// Formats exit code, stdout and stderr for snapshots.
    pub fn full_output(&self) -> String {
        format!("exit code {}\n--- stdout\n{}--- stderr\n{}", self.code, self.out, self.err)
    }

    /// Returns the error as text, also if it was printed as JSON.
    pub fn error_text(&self) -> String {
        let document = self.err.lines().find_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let Some(error) = document.map(|document| document["error"].clone()) else { return self.err.clone() };
        let hints = error["mend"].as_array().into_iter().flatten().filter_map(|hint| hint.as_str());
        let hints: String = hints.map(|hint| format!(" hint: {hint}\n")).collect();
        format!("error: {}\n{hints}", error["message"].as_str().unwrap_or_default())
    }

    /// Formats exit code and stderr for snapshots. Replaces the given paths, and everything else that differs between runs.
    pub fn error_snapshot(&self, paths: &[(&str, &str)]) -> String {
        let mut err = self.err.clone();
        for (path, name) in paths {
            err = err.replace(path, name);
        }
        format!("exit code {}\n{}\n", self.code, without_variable_parts(&err).trim_end())
    }

    /// Parses stdout as a JSON document.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Parses the JSON error on stderr.
    pub fn error(&self) -> serde_json::Value {
        let document: serde_json::Value =
            serde_json::from_str(&self.err).unwrap_or_else(|error| panic!("{error}: {self:?}"));
        document["error"].clone()
    }
}

/// A prefix, the replacement for the characters after it, and which characters those are.
type VariablePart = (&'static str, &'static str, fn(char) -> bool);

/// Replaces digests, ports, process ids and temporary names.
fn without_variable_parts(text: &str) -> String {
    let mut output = String::new();
    let mut rest = text;
    let marks: [VariablePart; 5] = [
        ("blobs/sha256/", "...", |c| c.is_ascii_hexdigit()),
        ("sha256:", "...", |c| c.is_ascii_hexdigit()),
        ("127.0.0.1:", "PORT", |c| c.is_ascii_digit()),
        ("process ", "PID", |c| c.is_ascii_digit()),
        ("/.tmp", "XXXXXX", |c| c.is_ascii_alphanumeric()),
    ];
    while let Some((at, mark, name, of)) =
        marks.iter().filter_map(|(mark, name, of)| Some((rest.find(mark)?, *mark, *name, *of))).min_by_key(|hit| hit.0)
    {
        let end = at + mark.len();
        output.push_str(&rest[..end]);
        rest = &rest[end..];
        let after = rest.find(|c| !of(c)).unwrap_or(rest.len());
        output.push_str(if after > 0 { name } else { "" });
        rest = &rest[after..];
    }
    output + rest
}

/// Runs with an empty environment.
pub fn command(home: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bellows"));
    command.args(words).env_clear().env("HOME", home).env("TZ", "UTC").stdin(Stdio::null());
    command
}

pub fn bellows(home: &Path, words: &[&str]) -> Outcome {
    outcome(command(home, words))
}

pub fn bellows_with_stdin(home: &Path, words: &[&str], input: &str) -> Outcome {
    let mut command = command(home, words);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the executable starts");
    let mut stdin = child.stdin.take().expect("stdin is piped");
    stdin.write_all(input.as_bytes()).expect("the executable reads its stdin");
    drop(stdin);
    read(child.wait_with_output().expect("the executable ends"))
}

pub fn outcome(mut command: Command) -> Outcome {
    read(command.output().expect("the executable starts"))
}

fn read(output: std::process::Output) -> Outcome {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("the executable writes UTF-8");
    Outcome { code: output.status.code().unwrap_or(-1), out: text(output.stdout), err: text(output.stderr) }
}
