//! `bellows schema`.

use clap::Args;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

const AFTER: &str = "\
Example, for editors with a YAML language server:
  bellows schema > bellows-app.schema.json
  and in web.yaml:  # yaml-language-server: $schema=./bellows-app.schema.json";

/// Print the JSON Schema of app files
///
/// For editors and validators. `bellows apply --dry-run` also finds fields that contradict each other.
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct SchemaArgs {}

pub fn run(_arguments: SchemaArgs, _globals: &Globals) -> Result<(), Failure> {
    let text = serde_json::to_string_pretty(&bellows_appfile::schema()).map_err(|error| Failure::from_error(&error))?;
    output::line(&text)
}
