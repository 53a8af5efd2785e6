//! `bellows import`.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use crate::appfile::{self, ComposeFlags};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

const AFTER: &str = "\
Examples:
  bellows import compose.yaml > apps.yaml
  bellows import compose.yaml compose.prod.yaml --profile workers

JSON: {app_file, secrets, notes: [{file, line, column, field, message}]}";

/// Print a Compose project as an app file
///
/// Needs no cluster. Paths in the result are relative to the current folder. Comments show how to store the project's secrets.
/// `bellows apply` also takes Compose files directly.
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ImportArgs {
    /// Compose files to merge, or the project's folder; `-` reads standard input
    #[arg(value_name = "FILE", default_value = ".")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    compose: ComposeFlags,
}

pub fn run(arguments: &ImportArgs, globals: &Globals) -> Result<(), Failure> {
    let project = appfile::load_project(&arguments.files, &arguments.compose, globals)?;
    if !globals.json() {
        return output::text(&project.app_file);
    }
    let secrets: Vec<_> = project.secrets.iter().map(|secret| &secret.name).collect();
    output::json(&json!({ "app_file": project.app_file, "secrets": secrets, "notes": project.notes }))
}
