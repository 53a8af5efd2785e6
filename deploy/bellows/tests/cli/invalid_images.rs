//! Damaged, malicious and missing images: the error names the cause, nothing is sent, and no temporary file is left.

use std::fmt::Write;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::executable::{Outcome, command, outcome};
use crate::image_support::{Compression, Layer, TestImage, blob_in};
use crate::mock_controller::MockController;

/// A mock controller, and a folder for images.
struct ImageTests {
    mock: MockController,
    folder: tempfile::TempDir,
    output: String,
}

impl ImageTests {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        fs::create_dir(folder.path().join("tmp")).expect("a temporary folder");
        Self { mock: MockController::start(), folder, output: String::new() }
    }

    fn load(&self, path: &Path, more: &[&str]) -> Outcome {
        let path = path.to_str().expect("a temporary path is UTF-8");
        let mut load = command(self.mock.home.path(), &[&["image", "load", path], more].concat());
        load.env("TMPDIR", self.folder.path().join("tmp"));
        outcome(load)
    }

    /// Loads what `make` creates, and checks that nothing was sent or left behind.
    fn rejected(&mut self, title: &str, make: impl FnOnce(&Path)) {
        let path = self.folder.path().join("image");
        make(&path);
        let rejected = self.load(&path, &["--name", "web:1"]);
        assert!(self.mock.requests().is_empty(), "{title}: {:?}", self.mock.requests());
        let left: Vec<_> = fs::read_dir(self.folder.path().join("tmp")).expect("a temporary folder").collect();
        assert!(left.is_empty(), "{title}: {left:?}");
        let folder = self.folder.path().display().to_string();
        writeln!(self.output, "# {title}\n{}", rejected.error_snapshot(&[(&folder, "")]))
            .expect("writing to a String works");
        match path.symlink_metadata() {
            Ok(found) if found.is_dir() => fs::remove_dir_all(&path).expect("a folder of ours"),
            Ok(_) => fs::remove_file(&path).expect("a file of ours"),
            Err(_) => {}
        }
    }

    fn layers(&mut self, title: &str, layers: &[Vec<u8>], stored: Compression) {
        self.rejected(title, |path| {
            TestImage::new(layers, stored).write_layout(path, "1").expect("a temporary folder")
        });
    }

    fn layer(&mut self, title: &str, layer: Layer) {
        self.layers(title, &[layer.finish()], Compression::Gzip);
    }

    /// Changes a valid image with `damage`.
    fn damaged(&mut self, title: &str, damage: impl FnOnce(&Path, &TestImage)) {
        self.rejected(title, |path| {
            let blobs = valid_image();
            blobs.write_layout(path, "1").expect("a temporary folder");
            damage(path, &blobs);
        });
    }

    /// Returns the snapshot after a valid image was loaded.
    fn finish(self) -> String {
        let path = self.folder.path().join("image");
        valid_image().write_layout(&path, "1").expect("a temporary folder");
        let loaded = self.load(&path, &["--name", "web:1"]);
        assert_eq!(loaded.code, 0, "{loaded:?}");
        assert_eq!(self.mock.state.blobs.lock().expect("no panic while held").len(), 3);
        self.output
    }
}

fn valid_image() -> TestImage {
    TestImage::new(&[Layer::default().folder("bin", 0o755).file("bin/app", b"#!/bin/sh\n").finish()], Compression::Gzip)
}

fn write(path: PathBuf, bytes: impl AsRef<[u8]>) {
    fs::write(path, bytes).expect("a temporary file");
}

#[test]
fn not_an_image() {
    let mut tests = ImageTests::new();
    tests.rejected("nothing there", |_| {});
    tests.rejected("an empty folder", |path| fs::create_dir(path).expect("a temporary folder"));
    tests.rejected("an empty file", |path| write(path.to_owned(), ""));
    tests.rejected("a text", |path| write(path.to_owned(), "not an image at all ".repeat(100)));
    tests.rejected("a broken link", |path| symlink("/nonexistent", path).expect("a temporary folder"));
    tests.rejected("a tar archive of something else", |path| {
        write(path.to_owned(), Layer::default().file("notes.txt", b"hello").finish());
    });
    tests.damaged("no index", |path, _| fs::remove_file(path.join("index.json")).expect("it is there"));
    tests.damaged("an index that is no JSON", |path, _| write(path.join("index.json"), "[["));
    tests.damaged("a layout of a later version", |path, _| {
        write(path.join("oci-layout"), r#"{"imageLayoutVersion":"2.0.0"}"#);
    });
    insta::assert_snapshot!("not_an_image", tests.finish());
}

#[test]
fn damaged_images() {
    let mut tests = ImageTests::new();
    tests.damaged("a truncated layer", |path, blobs| {
        write(blob_in(path, &blobs.layers[0]), &blobs.layers[0][..50]);
    });
    tests.damaged("a layer that is longer than it says", |path, blobs| {
        write(blob_in(path, &blobs.layers[0]), [&blobs.layers[0][..], b"more"].concat());
    });
    tests.damaged("a flipped bit", |path, blobs| {
        let mut layer = blobs.layers[0].clone();
        layer[40] ^= 1;
        write(blob_in(path, &blobs.layers[0]), layer);
    });
    tests.damaged("another manifest", |path, blobs| {
        let other = String::from_utf8(blobs.manifest.clone()).expect("JSON").replacen("layers", "lavers", 1);
        write(blob_in(path, &blobs.manifest), other);
    });
    tests.damaged("a layer is missing", |path, blobs| {
        fs::remove_file(blob_in(path, &blobs.layers[0])).expect("it is there");
    });
    tests.damaged("a layer that leads out of the layout", |path, blobs| {
        let blob = blob_in(path, &blobs.layers[0]);
        fs::remove_file(&blob).expect("it is there");
        symlink("/etc/passwd", blob).expect("a temporary folder");
    });
    tests.damaged("a digest with ..", |path, blobs| {
        let index = fs::read_to_string(path.join("index.json")).expect("it is there");
        let hex = bellows_image::Digest::of(&blobs.manifest).hex();
        write(path.join("index.json"), index.replace(&hex, &format!("{:.>64}", "/../../x")));
    });
    tests.rejected("a layer that is no archive", |path| {
        let blobs = TestImage::new(&[b"this is no archive".repeat(100)], Compression::Plain);
        blobs.write_layout(path, "1").expect("a temporary folder");
    });
    let archive = valid_image();
    tests.rejected("a truncated archive", |path| {
        let whole = archived(&archive);
        write(path.to_owned(), &whole[..whole.len() / 2]);
    });
    insta::assert_snapshot!("damaged_images", tests.finish());
}

#[test]
fn a_checked_layer_is_read_again_only_to_send_it() {
    let tests = ImageTests::new();
    let path = tests.folder.path().join("image");
    let image = TestImage::new(&[Layer::default().file("large", &vec![1; 1 << 20]).finish()], Compression::Plain);
    image.write_layout(&path, "1").expect("a temporary folder");
    assert_eq!(tests.load(&path, &[]).code, 0);
    write(blob_in(&path, &image.layers[0]), "damaged");
    assert_eq!(tests.load(&path, &[]).code, 0);
    tests.mock.state.blobs.lock().expect("no panic while held").clear();
    assert_eq!(tests.load(&path, &[]).code, 2);
}

fn archived(blobs: &TestImage) -> Vec<u8> {
    let folder = tempfile::tempdir().expect("a temporary folder");
    blobs.write_layout(folder.path(), "1").expect("a temporary folder");
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_dir_all("", folder.path()).and_then(|()| archive.into_inner()).expect("memory takes everything")
}

#[test]
fn malicious_layers() {
    let mut tests = ImageTests::new();
    let layer = Layer::default;
    tests.layer("a path with ..", layer().file("../canary", b"x"));
    tests.layer("a path with .. later", layer().folder("a", 0o755).file("a/../../canary", b"x"));
    tests.layer("a hard link that climbs", layer().hardlink("out", "../../etc/passwd"));
    tests.layer("a hard link to an absolute path", layer().hardlink("out", "/etc/passwd"));
    tests.layer("links in a circle", layer().symlink("a", "b").symlink("b", "a").file("a/x", b"x"));
    tests.layer("a path through a file", layer().file("a", b"x").file("a/b", b"x"));
    let cut = layer().raw(b"cut", b'0', 0o644, b"", 10_000, b"only this").unfinished();
    tests.layers("a wrong size", &[cut], Compression::Plain);
    insta::assert_snapshot!("malicious_layers", tests.finish());
}

/// Default limits: 127 layers, 200 times the compressed size, 64 GiB. The store's own tests cover the limit of 2,000,000 inodes, which takes
/// long to reach.
#[test]
fn oversized_images() {
    let mut tests = ImageTests::new();
    let layer = Layer::default;
    let one = layer().file("a", b"x").finish();
    tests.layers("too many layers", &vec![one; 128], Compression::Plain);
    tests.layers(
        "a file with a size of 90 GB",
        &[layer().pax(&[("size", b"90000000000")]).file("big", b"x").finish()],
        Compression::Plain,
    );
    tests.layers("a compression bomb", &[layer().file("big", &vec![b'x'; 80 << 20]).finish()], Compression::Zstd);
    insta::assert_snapshot!("oversized_images", tests.finish());
}
