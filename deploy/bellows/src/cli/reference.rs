//! Writes the manual's command reference in Markdown, from the definitions that `--help` prints.

use clap::{Arg, Command};

use super::help::{CommandGroup, members, visible_subcommands};

const HEAD: &str = "\
# Commands

<!-- Generated from the help texts: BELLOWS_UPDATE=1 cargo test -p bellows --test manual -->

`bellows COMMAND --help` and the man pages have the same texts.

| task | commands |
| --- | --- |
";

pub fn page(mut root: Command, groups: &[CommandGroup]) -> String {
    root.build();
    let mut page = HEAD.to_owned();
    for (heading, names) in groups {
        let links: Vec<_> = names.iter().map(|name| format!("[{name}](#bellows-{name})")).collect();
        page += &format!("| {heading} | {} |\n", links.join(", "));
    }
    page += "\n## Every command\n";
    page += &table(root.get_arguments().filter(|argument| argument.is_global_set()));
    page += &notes(&root);
    for (heading, names) in groups {
        page += &format!("\n## {heading}\n");
        page.extend(members(&root, names).map(|command| section(command, &root, "###")));
    }
    page
}

/// Describes a command, and then its subcommands.
fn section(command: &Command, parent: &Command, level: &str) -> String {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
    let mut text = format!("\n{level} `{name}`\n\n{}\n", prose(&about));
    if !command.is_subcommand_required_set() {
        let usage = command.clone().render_usage().to_string();
        text += &code_block(&usage.replace("Usage: ", "").replace("\n       ", "\n"));
    }
    let is_inherited = |argument: &Arg| {
        argument.is_global_set() && parent.get_arguments().any(|other| other.get_id() == argument.get_id())
    };
    text += &table(command.get_arguments().filter(|argument| !is_inherited(argument)));
    text += &notes(command);
    text.extend(visible_subcommands(command).map(|subcommand| section(subcommand, command, "####")));
    text
}

/// Examples, JSON fields and exit codes are laid out for a terminal.
fn notes(command: &Command) -> String {
    let notes = command.get_after_long_help().or(command.get_after_help());
    notes.map(|notes| code_block(&notes.to_string())).unwrap_or_default()
}

fn code_block(text: &str) -> String {
    format!("\n```text\n{}\n```\n", text.trim_end())
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let shown = arguments.filter(|argument| !argument.is_hide_set() && argument.get_id() != "help");
    let cell = |text: String| text.replace('|', "\\|").replace("\n\n", ". ").replace('\n', " ");
    let rows: String =
        shown.map(|argument| format!("| `{}` | {} |\n", cell(spelling(argument)), cell(meaning(argument)))).collect();
    if rows.is_empty() { rows } else { format!("\n| argument | meaning |\n| --- | --- |\n{rows}") }
}

fn spelling(argument: &Arg) -> String {
    match argument.get_short().filter(|_| argument.get_long().is_some()) {
        Some(short) => format!("-{short}, {argument}"),
        None => argument.to_string(),
    }
}

fn meaning(argument: &Arg) -> String {
    let mut text = argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values = values.iter().filter(|value| !value.is_hide_set()).map(|value| match value.get_help() {
            Some(help) => format!("`{}` ({help})", value.get_name()),
            None => format!("`{}`", value.get_name()),
        });
        text += &remark("values", values);
        let defaults = argument.get_default_values().iter().filter(|_| !argument.is_hide_default_value_set());
        text += &remark("default", defaults.map(|value| format!("`{}`", value.display())));
    }
    text += &remark("variable", argument.get_env().map(|name| format!("`{}`", name.display())));
    prose(text.trim_start())
}

fn remark(label: &str, items: impl IntoIterator<Item = String>) -> String {
    let items: Vec<_> = items.into_iter().collect();
    if items.is_empty() { String::new() } else { format!(" [{label}: {}]", items.join(", ")) }
}

/// Escapes what Markdown would take as markup, outside code spans.
fn prose(text: &str) -> String {
    let escaped = |part: &str| part.replace('<', "\\<").replace('*', "\\*").replace('~', "\\~");
    let parts = text.split('`').enumerate().map(|(at, part)| if at % 2 == 0 { escaped(part) } else { part.to_owned() });
    parts.collect::<Vec<_>>().join("`")
}
