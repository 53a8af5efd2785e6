//! Lists the commands in `--help` under a heading for each task. clap has only one heading for all commands.

use clap::Command;

/// A heading, and the names of its commands.
pub type CommandGroup = (&'static str, &'static [&'static str]);

pub fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

pub fn members<'c>(root: &'c Command, names: &'c [&str]) -> impl Iterator<Item = &'c Command> {
    names.iter().filter_map(|name| root.find_subcommand(name))
}

/// Returns a command line that is only good for printing help: clap leaves its hidden commands out of completions and man pages.
pub fn grouped(root: Command, groups: &[CommandGroup]) -> Command {
    let lists = lists(&root, groups);
    let usage = root.clone().render_usage().to_string();
    root.mut_subcommands(|command| command.hide(true))
        .override_usage(usage.trim_start_matches("Usage: ").to_owned())
        .help_template(format!(
            "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n{lists}\n{{all-args}}{{after-help}}"
        ))
}

/// Lets clap align and wrap one list of all commands, and inserts the headings.
fn lists(root: &Command, groups: &[CommandGroup]) -> String {
    let commands = groups.iter().flat_map(|(_, names)| members(root, names));
    let ordered = commands.enumerate().map(|(position, command)| command.clone().display_order(position));
    let list = Command::new("list").subcommands(ordered).disable_help_subcommand(true).max_term_width(120);
    let list = list.help_template("-\n{subcommands}").render_help().ansi().to_string();
    // One item for each command: its heading if it is the first of its group.
    let mut headings = groups
        .iter()
        .flat_map(|(heading, names)| members(root, names).enumerate().map(move |(at, _)| (at == 0).then_some(heading)));
    let style = root.get_styles().get_header();
    let mut text = String::new();
    // clap would trim the indentation of a first line, so the template begins with one to skip.
    for line in list.lines().skip(1) {
        let begins_command = !line.is_empty() && !line.starts_with("   ");
        if begins_command && let Some(heading) = headings.next().flatten() {
            text += &format!("\n{style}{heading}:{style:#}\n");
        }
        text += &format!("{line}\n");
    }
    text
}
