//! The manual in `docs/` agrees with the product: the app file reference, the links between pages, the commands of "getting started".

#[macro_use]
extern crate bellows_testkit;

mod getting_started;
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
