//! Reads and runs the files in `cases`.
//!
//! ```text
//! === NAME               begins a case; it is also the name of the project
//! --- compose.yaml       any file of the project
//! --- script             Bash with the functions of common.sh; each line that it prints is an observation, `NAME: VALUE`
//! --- docker             what it has printed under Docker
//! --- bellows            the observations that differ on purpose, each followed by an indented `TOPIC: NOTE`
//! ```
//!
//! TOPIC begins a row of the table in `docs/reference/compose.md`. NOTE is a part of what `apply` must say about it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::cli::text;

pub const CASE_FILES: [&str; 6] = ["process", "variables", "files", "network", "lifecycle", "dockerfile"];
const RESULTS: [&str; 2] = ["docker", "bellows"];

pub struct DockerCase {
    pub name: String,
    /// Names and texts.
    sections: Vec<(String, String)>,
}

pub struct IntendedDifference<'c> {
    pub observation: &'c str,
    pub topic: &'c str,
    pub note: &'c str,
}

pub struct CaseOutcome {
    pub observations: String,
    pub errors: String,
    /// What `bellows apply` has printed.
    pub notes: String,
}

pub fn suite_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/docker").join(name)
}

pub fn read_cases(file: &str) -> Vec<DockerCase> {
    let mut cases: Vec<DockerCase> = Vec::new();
    for line in fs::read_to_string(suite_path(&format!("cases/{file}.txt"))).expect("readable").lines() {
        if let Some(name) = line.strip_prefix("=== ") {
            cases.push(DockerCase { name: name.to_owned(), sections: Vec::new() });
            continue;
        }
        let sections = &mut cases.last_mut().expect("the file begins with a case").sections;
        match line.strip_prefix("--- ") {
            Some(name) => sections.push((name.to_owned(), String::new())),
            None if line.is_empty() => {}
            None => sections.last_mut().expect("a case begins with a section").1 += &format!("{line}\n"),
        }
    }
    cases
}

pub fn write_cases(file: &str, cases: &[DockerCase]) {
    let text_of = |case: &DockerCase| {
        let sections = case.sections.iter().map(|(name, text)| format!("--- {name}\n{text}"));
        format!("=== {}\n{}", case.name, sections.collect::<String>())
    };
    let text = cases.iter().map(text_of).collect::<Vec<_>>().join("\n");
    fs::write(suite_path(&format!("cases/{file}.txt")), text).expect("writable");
}

/// Builds the image `box`, on which all cases are based. `shell` returns Bash with the variables of the engine.
pub fn build_base(engine: &str, folder: &Path, shell: &impl Fn() -> Command) {
    fs::create_dir(folder).expect("writable");
    fs::copy(suite_path("base/Dockerfile"), folder.join("Dockerfile")).expect("writable");
    fs::copy("/bin/busybox", folder.join("busybox")).expect("busybox is installed");
    let built = run_script(engine, folder, shell(), "build_base .");
    assert!(built.status.success(), "{}", text(&built.stderr));
}

fn run_script(engine: &str, folder: &Path, mut shell: Command, script: &str) -> std::process::Output {
    let script = format!("FLAGS=; . \"$0/common.sh\"; . \"$0/{engine}.sh\"\n{script}");
    shell.args(["-c", &script]).arg(suite_path(".")).current_dir(folder).output().expect("bash is installed")
}

/// Runs the cases side by side, each in a folder below `root`.
pub fn run_all(
    cases: &[DockerCase],
    engine: &str,
    root: &Path,
    shell: &(impl Fn() -> Command + Sync),
) -> Vec<CaseOutcome> {
    std::thread::scope(|scope| {
        let runs: Vec<_> =
            cases.iter().map(|case| scope.spawn(|| case.run(engine, &root.join(&case.name), shell))).collect();
        runs.into_iter().map(|run| run.join().expect("the case has run")).collect()
    })
}

impl DockerCase {
    pub fn section(&self, name: &str) -> &str {
        self.sections.iter().find(|(own, _)| own == name).map_or("", |(_, text)| text)
    }

    pub fn files(&self) -> impl Iterator<Item = &(String, String)> {
        self.sections.iter().filter(|(name, _)| name != "script" && !RESULTS.contains(&&**name))
    }

    pub fn record(&mut self, observations: String) {
        self.sections.retain(|(name, _)| name != "docker");
        let script = self.sections.iter().position(|(name, _)| name == "script").expect("a case has a script");
        self.sections.insert(script + 1, ("docker".to_owned(), observations));
    }

    pub fn intended_differences(&self) -> Vec<IntendedDifference<'_>> {
        let lines: Vec<&str> = self.section("bellows").lines().collect();
        let pairs = lines.chunks(2).map(|pair| (pair[0], pair[1].trim().split_once(": ").expect("`TOPIC: NOTE`")));
        pairs.map(|(observation, (topic, note))| IntendedDifference { observation, topic, note }).collect()
    }

    /// Returns Docker's observations, with the intended differences.
    pub fn expected_of_bellows(&self) -> String {
        let mut lines: Vec<&str> = self.section("docker").lines().collect();
        for IntendedDifference { observation, .. } in self.intended_differences() {
            let line = lines.iter_mut().find(|line| line.split(':').next() == observation.split(':').next());
            let line = line.filter(|line| **line != observation);
            *line.unwrap_or_else(|| panic!("{}: `{observation}` is no difference from Docker", self.name)) =
                observation;
        }
        lines.iter().map(|line| format!("{line}\n")).collect()
    }

    fn run(&self, engine: &str, folder: &Path, shell: &impl Fn() -> Command) -> CaseOutcome {
        for (name, content) in self.files() {
            fs::create_dir_all(folder.join(name).parent().expect("it is in the folder")).expect("writable");
            fs::write(folder.join(name), content).expect("writable");
        }
        let output = run_script(engine, folder, shell(), self.section("script"));
        run_script(engine, folder, shell(), "clean_up");
        let observations = text(&output.stdout).lines().map(|line| format!("{}\n", line.trim_end())).collect();
        CaseOutcome {
            observations,
            errors: text(&output.stderr),
            notes: fs::read_to_string(folder.join("notes")).unwrap_or_default(),
        }
    }
}
