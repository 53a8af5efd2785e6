//! The manual in `docs/` agrees with the product: the generated references and the links between pages.
//! `tests/cluster/guides` runs the examples of the guides.

#[macro_use]
extern crate bellows_testkit;

mod links;
mod reference;

use std::path::{Path, PathBuf};

bellows_testkit::main!();

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().expect("the workspace holds this crate")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
