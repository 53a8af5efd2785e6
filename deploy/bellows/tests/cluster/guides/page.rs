//! Reads the examples of a page.
//!
//! A code block whose first line is `# NAME` is a file that the reader saves. A `console` block has commands after
//! `$ `, each followed by lines that it must print, in that order. In those lines, `...` stands for any text.

#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Save { name: String, content: String },
    Run(ShellCommand),
}

#[derive(Debug, PartialEq, Eq)]
pub struct ShellCommand {
    pub line: String,
    pub expected: Vec<String>,
}

impl ShellCommand {
    /// Returns whether the page shows that the command fails.
    pub fn must_fail(&self) -> bool {
        self.expected.first().is_some_and(|line| line.starts_with("error:"))
    }

    /// Returns the first expected line that `output` lacks.
    pub fn missing_in(&self, output: &str) -> Option<&String> {
        let mut lines = output.lines();
        self.expected.iter().find(|expected| !lines.any(|line| matches(expected, line)))
    }
}

pub fn steps(page: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        let (language, content) = block.split_once('\n').expect("a block has lines");
        let file_name = content.lines().next().and_then(|line| line.strip_prefix("# "));
        if language == "console" {
            steps.extend(commands(content).into_iter().map(Step::Run));
        } else if let Some(name) = file_name {
            steps.push(Step::Save { name: name.to_owned(), content: content.to_owned() });
        }
    }
    steps
}

fn commands(block: &str) -> Vec<ShellCommand> {
    let mut commands: Vec<ShellCommand> = Vec::new();
    for line in block.lines().map(str::trim).filter(|line| !line.is_empty()) {
        match line.strip_prefix("$ ") {
            Some(command) => commands.push(ShellCommand { line: command.to_owned(), expected: Vec::new() }),
            None => commands.last_mut().expect("a block begins with a command").expected.push(line.to_owned()),
        }
    }
    commands
}

/// Ignores spaces, because the width of a table's columns depends on its rows.
fn matches(pattern: &str, line: &str) -> bool {
    let [pattern, line] = [pattern, line].map(|text| text.replace(' ', ""));
    let parts: Vec<&str> = pattern.split("...").collect();
    let [first, middle @ .., last] = parts.as_slice() else { return pattern == line };
    let after_first = line.strip_prefix(first);
    let rest = middle.iter().fold(after_first, |rest, part| Some(rest?.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(last))
}

/// Returns the first block of this language below a heading.
pub fn block(page: &str, heading: &str, language: &str) -> String {
    let (_, below) = page.split_once(&format!("## {heading}\n")).expect("the page has this heading");
    let (_, rest) = below.split_once(&format!("```{language}\n")).expect("a block follows");
    rest.split_once("```").expect("the block ends").0.to_owned()
}

#[test]
fn expected_lines_must_be_printed_whole_and_in_order() {
    let command = commands("$ bellows apps\nAPP  READY\nweb  2/2 ... nginx\n").remove(0);
    let missing = |output| command.missing_in(output).map(String::as_str);
    assert_eq!(missing("APP    READY\napi 1/1\nweb    2/2  settled  nginx\n"), None);
    assert_eq!(missing("APP READY STATE\nweb 2/2 settled nginx\n"), Some("APP  READY"));
    for wrong in ["web 2/2 nginx\nAPP READY", "APP READY\nweb 1/2 nginx", "APP READY\nweb 2/2 nginx:1"] {
        assert_eq!(missing(wrong), Some("web  2/2 ... nginx"), "{wrong}");
    }
}
