//! App files: YAML documents that describe apps. Parsing reports all mistakes at once, each with its line and column.
//!
//! ```text
//! text ──yaml──▶ values with positions ──app──▶ AppSpec, or a list of problems
//! ```
//!
//! To add a field: add it to the shared spec, then to the parser and the schema of its block, which are in one file (for example `policy`).
//! Tests compare the parser with the JSON Schema on thousands of changed files.

mod app;
mod app_file;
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
mod traffic;
pub mod units;
mod yaml;

#[cfg(test)]
mod mutations;
#[cfg(test)]
mod tests;

use bellows_proto::types::AppSpec;

pub use app_file::to_app_file;
pub use block::Problem;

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
