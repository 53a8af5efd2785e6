//! Checks that every `bellows ...` command in messages, help texts, documentation and example files exists, with its flags.

use std::path::{Path, PathBuf};

use clap::CommandFactory;
use proc_macro2::{TokenStream, TokenTree};

/// Commands that texts name although they do not exist. Remove an entry when it is repaired; never add one.
const MISSING: [&str; 2] = ["controller restore", "resume"];

/// Texts that start like a command: names in certificates and logs, and `cargo test -p bellows`.
const OTHER_TEXTS: [&str; 3] = ["authority of ", "launcher:", "--test "];

/// This test, and the command reference: it has usage lines, and the help texts that are checked at their source.
const SKIPPED_FILES: [&str; 2] = ["command_names.rs", "commands.md"];

/// Folders and files with texts that users read, below the workspace. Tests are left out: they run invalid commands on purpose.
const SOURCES: [&str; 14] = [
    "CHANGELOG.md",
    "README.md",
    "docs",
    "proto",
    "controller",
    "agent",
    "runtime",
    "simulations",
    "deploy/bellows/src",
    "deploy/cli/src",
    "deploy/config",
    "deploy/systemd",
    "deploy/prometheus",
    "deploy/grafana",
];

#[test]
fn all_named_commands_exist() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut files = Vec::new();
    SOURCES.iter().for_each(|source| collect(&workspace.join(source), &mut files));
    let mut root = super::Cli::command();
    root.build();
    let mut errors = Vec::new();
    let mut checked = 0;
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        for command in texts(&file, &text).iter().flat_map(|text| commands(text)) {
            checked += 1;
            let file = file.strip_prefix(&workspace).unwrap_or(&file).display();
            errors.extend(check(&root, &command).err().map(|error| format!("{file}: `bellows {command}`: {error}")));
        }
    }
    assert!(checked > 100, "only {checked} commands were found");
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

fn collect(path: &Path, files: &mut Vec<PathBuf>) {
    if path.is_dir() {
        let is_test = path.file_name().is_some_and(|name| name == "tests" || name == "target");
        let entries = std::fs::read_dir(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        if !is_test {
            entries.for_each(|entry| collect(&entry.expect("a readable entry").path(), files));
        }
    } else if path.file_name().is_none_or(|name| !SKIPPED_FILES.iter().any(|skipped| name == *skipped))
        && path.extension().and_then(|extension| extension.to_str()).is_some_and(is_text)
    {
        files.push(path.to_owned());
    }
}

fn is_text(extension: &str) -> bool {
    ["rs", "md", "yaml", "yml", "json", "service", "html"].contains(&extension)
}

/// Returns the string literals and doc comments of a Rust file, or the whole text of another file.
fn texts(file: &Path, text: &str) -> Vec<String> {
    if file.extension().is_none_or(|extension| extension != "rs") {
        return vec![text.to_owned()];
    }
    let mut literals = Vec::new();
    let tokens = text.parse().unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    collect_literals(tokens, &mut literals);
    literals
}

fn collect_literals(tokens: TokenStream, literals: &mut Vec<String>) {
    for token in tokens {
        match token {
            TokenTree::Group(group) => collect_literals(group.stream(), literals),
            TokenTree::Literal(literal) => {
                literals.extend(syn::parse_str::<syn::LitStr>(&literal.to_string()).ok().map(|text| text.value()));
            }
            _ => {}
        }
    }
}

/// Returns what follows each `bellows ` up to the end of the command.
fn commands(text: &str) -> Vec<String> {
    let starts = text.match_indices("bellows ").filter(|(at, _)| {
        let before = &text[..*at];
        // Excludes names such as `target/release/bellows` in `/proc/self/exe` style paths, and `the bellows executable` in prose.
        before.is_empty() || before.ends_with(['`', '\n', ' ', '(', '/']) && !before.ends_with("the ")
    });
    let commands = starts.map(|(at, name)| until_end(&text[at + name.len()..]));
    let is_command = |command: &String| {
        !command.is_empty() && !OTHER_TEXTS.iter().chain(&MISSING).any(|text| command.starts_with(text))
    };
    commands.filter(is_command).collect()
}

/// A command ends at the closing backtick, at shell syntax, or at the description beside an example.
fn until_end(text: &str) -> String {
    let ends =
        ["`", "\n", "  ", " | ", " > ", " && ", "; ", " #", " ─", ")", " -- ", "\"", " $BELLOWS_FLAGS", " {flag}"];
    let end = ends.iter().filter_map(|end| text.find(end)).min().unwrap_or(text.len());
    text[..end].trim().trim_end_matches(['.', ',', ':', ';']).to_owned()
}

fn check(root: &clap::Command, command: &str) -> Result<(), String> {
    let mut current = root;
    let mut flags: Vec<&clap::Arg> = root.get_arguments().collect();
    let mut words = command.split_whitespace().peekable();
    while let Some(word) = words.next_if(|word| current.has_subcommands() && !word.starts_with('-')) {
        if is_placeholder(word) {
            return Ok(());
        }
        // A format string may continue a word, as in `status{option}`.
        let word = word.split('{').next().unwrap_or(word);
        current = current.find_subcommand(word).ok_or_else(|| format!("there is no command \"{word}\""))?;
        flags.extend(current.get_arguments());
    }
    // The OCI runtime and internal commands parse their own arguments.
    if current.get_name() == "oci" || current.is_hide_set() {
        return Ok(());
    }
    while let Some(word) = words.next() {
        if word.starts_with('-') {
            let flag = find_flag(&flags, word).ok_or_else(|| format!("there is no flag {word}"))?;
            let value_follows = flag.is_some_and(|flag| flag.get_action().takes_values()) && !word.contains('=');
            words.next_if(|_| value_follows);
        } else if current.get_positionals().next().is_none() {
            return Err(format!("there is no argument \"{word}\""));
        }
    }
    Ok(())
}

/// Whether a word stands for any command, as in `bellows COMMAND`.
fn is_placeholder(word: &str) -> bool {
    !word.starts_with(|c: char| c.is_ascii_lowercase())
}

/// Returns `Some(None)` for the flags that clap adds.
fn find_flag<'a>(flags: &[&'a clap::Arg], word: &str) -> Option<Option<&'a clap::Arg>> {
    let name = word.split(['=', ',']).next().unwrap_or(word);
    if matches!(name, "-" | "--" | "--help" | "-h" | "--version" | "-V") {
        return Some(None);
    }
    let found = match name.strip_prefix("--") {
        Some(long) => flags.iter().find(|flag| flag.get_long() == Some(long)),
        // Short flags can be combined, as in `-it`. Only the last one can have a value.
        None => name[1..].chars().map(|short| flags.iter().find(|flag| flag.get_short() == Some(short))).next_back()?,
    };
    found.map(|flag| Some(*flag))
}

#[test]
fn unknown_commands_and_flags_are_found() {
    let mut root = super::Cli::command();
    root.build();
    let text = "run `bellows controller recover`, `bellows apply -f a.yaml --wiat`, `bellows freez 1` or\n  bellows continue n1     take it back\n";
    let errors: Vec<String> = commands(text).iter().filter_map(|command| check(&root, command).err()).collect();
    assert_eq!(
        errors,
        [
            "there is no argument \"recover\"",
            "there is no flag --wiat",
            "there is no command \"freez\"",
            "there is no command \"continue\"",
        ]
    );
    for valid in ["exec -it web", "local kill n1 -9", "COMMAND --help", "apps -o json", "node rm n1"] {
        assert_eq!(check(&root, valid), Ok(()), "{valid}");
    }
}
