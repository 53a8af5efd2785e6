//! App files: YAML documents that describe apps. This crate parses them, prints them, and provides their JSON Schema.
//! Parsing reports all mistakes at once, each with its line and column.
//!
//! Each field is described once. [`parse`], [`to_app_file`] and [`schema()`] all work from these descriptions.
//!
//! | modules | content |
//! | --- | --- |
//! | `app`, and one module for each part, such as `resources` | the descriptions of the fields |
//! | `block_format`, `value_format` | the types of these descriptions |
//! | `scalars`, `collections` | formats for texts, numbers, quantities, lists and mappings |
//! | `yaml`, `block`, `print`, `schema` | reading YAML with positions, writing YAML, assembling the schema |
//! | `compose` | translating Compose files to app files |
//! | `dockerfile` | reading the instructions of a Dockerfile |
//! | `foreign`, `syntax_hints` | advice for files of other tools and for syntax errors |
//!
//! # Adding a field
//!
//! 1. Add it to its message in `proto/bellows/types.proto`. Its default must encode to nothing, so that existing apps keep their digest.
//! 2. Add it to its part in `proto/types/src/app`. The part's file has the type, its validation and its wire conversion.
//!    A part of `ReplicaTemplate` starts a rollout when it changes, and no other part does.
//!    The range of a number goes into `bounds.rs` there.
//! 3. Describe it here, in the module of its block:
//!
//!    ```text
//!    block
//!        .field("processes", integer(bounds::PROCESSES, "256"), |app| &mut app.processes)
//!        .default(256)
//!        .describe("Number of processes and threads [default: {}]");
//!    ```
//!
//!    The arguments are its name, its format with bounds and an example for error messages, and its place in the spec.
//!    Use `.optional()` on the format for an `Option`, `.required(..)` for a field without a default, and `rule` to compare fields.
//! 4. Use it, in the agent or the controller.
//! 5. Add it to `deploy/config/everything.yaml`; the tests fail for a field that no example has.
//!    Update the snapshots with `INSTA_UPDATE=always cargo test -p bellows-appfile`.
//!    Update `docs/reference/app-file.md` with `BELLOWS_UPDATE=1 cargo test -p bellows --test manual`.

mod app;
mod block;
mod block_format;
mod canary;
mod collections;
pub mod compose;
mod container;
mod docker;
pub mod dockerfile;
mod file_sources;
mod files;
mod foreign;
mod health;
mod image_build;
mod jobs;
mod metrics;
mod mounts;
mod observability;
mod placement;
mod policy;
mod pools;
mod ports;
mod print;
mod resources;
mod routes;
pub mod saved_text;
mod scalars;
mod schedule;
mod schema;
mod security;
mod syntax_hints;
mod traffic;
pub mod units;
mod value_format;
mod yaml;

#[cfg(test)]
mod mutations;
#[cfg(test)]
mod round_trip;
#[cfg(test)]
mod tests;

use bellows_proto::types::AppSpec;

pub use block::Problem;
pub use file_sources::{FileSource, LocalContent, LocalEntry};
pub use image_build::{BuildNetwork, BuildSecret, ImageBuild};
pub use pools::parse_pools;
pub use print::changed_fields;
pub use print::is_terminal_control;
pub use schema::AppSchema;

/// One document of an app file: the spec for the controller, and what only the command line uses.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DeclaredApp {
    pub spec: AppSpec,
    pub build: Option<ImageBuild>,
    /// The sources of the `files` that are too large for the spec.
    pub large_files: Vec<FileSource>,
}

impl DeclaredApp {
    /// Prints an app file that means the same in the working directory. What the controller has added is in comments.
    pub fn to_app_file(&self) -> String {
        let mut app = self.clone();
        let spec = &mut app.spec;
        for port in spec.ports.iter_mut().filter(|port| spec.ports_without_protocol.contains(&port.port)) {
            port.set_protocol(bellows_proto::types::port::Protocol::Unspecified);
        }
        if app.build.is_some() && spec.image == ImageBuild::default_image(&spec.tenant, &spec.name) {
            spec.image.clear();
        }
        app::FORMAT.with(|format| format.print(&app))
    }
}

/// As [`parse_declared`], for callers that build no images.
pub fn parse(file: &str, text: &str, tenant: &str) -> Result<Vec<AppSpec>, Vec<Problem>> {
    Ok(parse_declared(file, text, tenant)?.into_iter().map(|app| app.spec).collect())
}

/// Parses all apps of a text. Paths in it are relative to `file`.
pub fn parse_declared(file: &str, text: &str, tenant: &str) -> Result<Vec<DeclaredApp>, Vec<Problem>> {
    parse_with(block::Problems::new(file), text, tenant)
}

/// As [`parse`], for a text from the network. It reads no file, and bounds what aliases may add by the text's length.
pub fn parse_received(name: &str, text: &str, tenant: &str) -> Result<Vec<AppSpec>, Vec<Problem>> {
    let mut problems = block::Problems::new(name);
    problems.is_received = true;
    Ok(parse_with(problems, text, tenant)?.into_iter().map(|app| app.spec).collect())
}

fn parse_with(mut problems: block::Problems<'_>, text: &str, tenant: &str) -> Result<Vec<DeclaredApp>, Vec<Problem>> {
    let documents = if problems.is_received { yaml::received_documents(text) } else { yaml::documents(text) };
    let apps = match documents {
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
    problems.finish().map(|()| apps)
}

/// Prints a spec as an app file that means the same. What the controller has added is in comments.
pub fn to_app_file(spec: &AppSpec) -> String {
    DeclaredApp { spec: spec.clone(), ..DeclaredApp::default() }.to_app_file()
}

/// Returns the JSON Schema of one document of an app file.
pub fn schema() -> AppSchema {
    AppSchema::new(app::FORMAT.with(|format| format.schema()))
}
