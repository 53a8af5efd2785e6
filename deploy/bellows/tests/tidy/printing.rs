//! Finds code that prints without `bellows_cli::output`, which keeps text from apps and files from acting on a terminal.

use proc_macro2::{TokenStream, TokenTree};

use crate::source::Source;

/// Starts of paths that may print by themselves, each with its reason.
const ALLOWED: &[(&str, &str)] = &[
    ("deploy/cli/src/escape.rs", "escapes for all others"),
    ("deploy/cli/src/output/", "escapes for all others"),
    ("deploy/bellows/src/logging.rs", "escapes the fields of log entries"),
    ("deploy/bellows/src/builds/process.rs", "escapes the builder's output as a stream"),
    ("deploy/bellows/src/verbs/exec/", "a terminal session passes bytes"),
    ("deploy/cli/src/log_stream.rs", "escapes logs for a terminal, and keeps them exact in pipes and files"),
    ("deploy/bellows/src/verbs/oci/", "answers podman and containerd in the formats of runc"),
    ("deploy/bellows/src/demo/mod.rs", "runs in a replica, and writes to its log"),
];

pub fn violations(name: &str, source: &Source) -> Vec<String> {
    if ALLOWED.iter().any(|(start, _)| name.starts_with(start)) {
        return Vec::new();
    }
    let mut words = Vec::new();
    flatten(source.text.parse().expect("the file has been parsed before"), &mut words);
    let texts: Vec<&str> = words.iter().map(|(_, text)| text.as_str()).collect();
    let found = words.iter().enumerate().filter(|(at, (line, _))| prints(&texts[*at..]) && !source.in_tests(*line));
    found.map(|(_, (line, _))| format!("{name}:{line}")).collect()
}

/// Whether these tokens begin a way to print.
fn prints(tokens: &[&str]) -> bool {
    match tokens {
        ["stdout" | "stderr", "()", ".", "is_terminal", ..] => false,
        ["stdout" | "stderr", "()", ..] => true,
        ["print" | "println" | "eprint" | "eprintln", "!", ..] => true,
        ["output", ":", ":", "bytes", ..] => true,
        [
            ".",
            "set_message" | "set_prefix" | "with_message" | "with_prefix" | "finish_with_message" | "println",
            ..,
        ] => true,
        _ => false,
    }
}

/// Lists tokens with their lines, also those in macros. Brackets are left out unless they are empty.
fn flatten(tokens: TokenStream, words: &mut Vec<(usize, String)>) {
    for token in tokens {
        match token {
            TokenTree::Group(group) if !group.stream().is_empty() => flatten(group.stream(), words),
            other => words.push((other.span().start().line, other.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn count(body: &str) -> usize {
        violations("x.rs", &Source::new(Path::new("x.rs"), format!("fn a() {{ {body} }}"))).len()
    }

    #[test]
    fn other_ways_to_print_are_found() {
        for body in ["eprintln!(\"{a}\")", "writeln!(io::stdout(), \"{a}\")", "output::bytes(a)", "bar.set_message(a)"]
        {
            assert_eq!(count(body), 1, "{body}");
        }
        for body in ["output::message!(\"{a}\")", "io::stdout().is_terminal()", "command.stdout(Stdio::null())"] {
            assert_eq!(count(body), 0, "{body}");
        }
    }
}
