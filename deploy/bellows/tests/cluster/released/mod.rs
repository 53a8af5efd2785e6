//! What earlier releases offered and stored still works. `tests/released` has the data and the script that made it.

mod offered;
mod stored;
pub mod upgrade;

use std::path::{Path, PathBuf};

use serde_json::Value;

/// A file or folder of the released data.
fn data(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(path)
}

fn read(path: &str) -> String {
    let path = data(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn read_json(path: &str) -> Value {
    serde_json::from_str(&read(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Unpacks `data/NAME.tar.zst` into `folder`.
fn unpack(name: &str, folder: &Path) {
    let path = data(&format!("data/{name}.tar.zst"));
    let compressed = std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let archive = zstd::decode_all(&*compressed).expect("the data is compressed with zstd");
    tar::Archive::new(&*archive).unpack(folder).expect("the data is a tar archive");
}
