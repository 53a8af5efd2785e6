//! `bellows completions`.

use clap::{Args, ValueEnum};
use clap_complete::generate;

use crate::failure::Failure;
use crate::output;

const AFTER: &str = "\
Examples:
  bellows completions bash > /usr/share/bash-completion/completions/bellows
  bellows completions zsh  > \"${fpath[1]}/_bellows\"
  bellows completions fish > ~/.config/fish/completions/bellows.fish";

/// Print shell completions
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct CompletionsArgs {
    /// The shell
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// `command` is the definition of the whole command line.
pub fn run(arguments: CompletionsArgs, command: &mut clap::Command) -> Result<(), Failure> {
    let shell = match arguments.shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Zsh => clap_complete::Shell::Zsh,
        Shell::Fish => clap_complete::Shell::Fish,
    };
    let mut script = Vec::new();
    generate(shell, command, "bellows", &mut script);
    output::text(&String::from_utf8_lossy(&script))
}
