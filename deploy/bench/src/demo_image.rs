//! The image of the demo app. It is built from the running executable.

use std::path::{Path, PathBuf};

use bellows_image::build::{BuildConfig, executable_with_libraries};
use bellows_image::{Digest, Store};

/// Name of the app and its image.
pub const NAME: &str = "demo";

pub const PORT: u16 = 8080;

pub fn build_image(store: &Store, program: &Path) -> bellows_image::Result<Digest> {
    let mut files = executable_with_libraries(program)?;
    if let Some(own) = files.first_mut() {
        own.path = PathBuf::from("/bellows");
    }
    let config = BuildConfig {
        entrypoint: vec!["/bellows".to_owned(), "demo-app".to_owned()],
        env: vec![format!("PORT={PORT}")],
        user: "1000:1000".to_owned(),
        exposed_ports: vec![format!("{PORT}/tcp")],
        ..BuildConfig::default()
    };
    store.build(NAME, &files, &config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_image_runs_this_program() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let store = Store::open(folder.path()).expect("an empty folder");
        let program = std::env::current_exe().expect("this test runs");
        let digest = build_image(&store, &program).expect("an executable with libraries is an image");
        assert_eq!(store.resolve(NAME).expect("the image has its name"), digest);
    }
}
