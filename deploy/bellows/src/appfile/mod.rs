//! App files: YAML documents that describe apps. Parsing reports all mistakes at once, each with its line and column.
//!
//! ```text
//! text ──yaml──▶ values with positions ──app──▶ AppSpec, or a list of problems
//! ```
//!
//! To add a field: add it to the shared spec, then to the parser and the schema of its block, which are in one file (for example `policy`).
//! Tests compare the parser with the JSON Schema on thousands of changed files.

mod app;
mod block;
mod container;
mod defaults;
mod foreign;
mod health;
pub mod limits;
mod mounts;
mod placement;
mod policy;
mod ports;
mod resources;
mod scalars;
pub mod schema;
mod security;
mod syntax_hints;
mod text;
mod traffic;
mod yaml;

#[cfg(test)]
mod mutations;
#[cfg(test)]
mod tests;

use std::path::Path;

use bellows_proto::types::AppSpec;

use crate::failure::{Failure, Problem};

/// Reads all apps of a file; `-` is standard input. Apps without a tenant get `tenant`.
pub fn load(path: &Path, tenant: &str) -> Result<Vec<AppSpec>, Failure> {
    let name = if path == Path::new("-") { "stdin".to_owned() } else { path.display().to_string() };
    let text = text::read(path, &name)?;
    parse(&name, &text, tenant).map_err(|problems| invalid_file(&name, problems))
}

/// Parses all apps of a text. Paths in it are relative to `file`.
pub fn parse(file: &str, text: &str, tenant: &str) -> Result<Vec<AppSpec>, Vec<Problem>> {
    let mut problems = block::Problems::new(file);
    let specs = match yaml::documents(text) {
        Ok(documents) => match foreign::document_advice(&documents).or_else(|| foreign::text_advice(text)) {
            Some((position, message)) => {
                problems.add(position, "", message);
                Vec::new()
            }
            None => app::apps(&documents, tenant, &mut problems),
        },
        Err(error) => {
            let (position, message) = foreign::text_advice(text).unwrap_or((error.position, error.message));
            problems.add(position, "", message);
            if let Some((position, message)) = syntax_hints::unusual_space(text) {
                problems.add(position, "", message);
            }
            Vec::new()
        }
    };
    problems.finish().map(|()| specs)
}

fn invalid_file(name: &str, problems: Vec<Problem>) -> Failure {
    let message = match problems.len() {
        1 => format!("{name} has a mistake; nothing was sent"),
        count => format!("{name} has {count} mistakes; nothing was sent"),
    };
    Failure::usage(message)
        .problems(problems)
        .hint("`bellows apply --help` shows a complete app file, `bellows schema` describes all fields")
}
