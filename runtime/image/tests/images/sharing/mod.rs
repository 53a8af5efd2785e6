//! Images share the files of their common layers.

mod encodings;
mod equivalence;
mod uploads;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::image_support::{Compression, Layer, TestImage, TestResult, TestStore};
use bellows_image::{BlobKind, Digest, Error, GcPolicy, ImageLimits, Result, Store};

const PACKED_LAYERS: GcPolicy = GcPolicy { trees: None, downloads: Duration::ZERO, blobs: None };
const UNUSED: GcPolicy = GcPolicy { trees: Some(Duration::ZERO), ..PACKED_LAYERS };
const LIBRARY_BYTES: usize = 1 << 20;
const CHECKED_FILES: [&str; 5] = ["etc/crontab", "var/spool/a/root", "var/log/a", "app/crontab", "opt/etc/a"];

fn base() -> Vec<u8> {
    let layer = Layer::default().file("lib/a", &vec![7; LIBRARY_BYTES]).file("app/page", b"base");
    let layer = layer.file("etc/passwd", b"web:x:33:33::/:\n");
    CHECKED_FILES.iter().fold(layer, |layer, path| layer.file(path, b"x")).finish()
}

fn on_base(top: Layer) -> TestImage {
    TestImage::new(&[base(), top.finish()], Compression::Plain)
}

fn release(version: &str) -> TestImage {
    on_base(Layer::default().file("version", version.as_bytes()))
}

/// Downloads what a node asks for, and returns the number of layers among it.
fn download(node: &Store, image: &TestImage) -> Result<usize> {
    let mut layers = 0;
    while let Some(blob) = node.blobs_to_download(&image.digest())?.pop() {
        let data = image.all().find(|data| Digest::of(data) == blob.digest).expect("a blob of the image");
        let mut partial = node.begin_download(blob)?.expect("it is missing");
        partial.append(data).and_then(|()| partial.finish())?;
        layers += usize::from(blob.kind == BlobKind::Layer);
    }
    Ok(layers)
}

/// Unpacks an image for which this many layers must be downloaded, and leaves no packed layer behind.
#[track_caller]
fn pull(test: &TestStore, image: &TestImage, downloads: usize) -> Result<PathBuf> {
    let node = test.store.clone().for_node();
    assert_eq!(download(&node, image)?, downloads);
    let unpacked = node.unpack(&image.digest());
    node.collect_garbage(PACKED_LAYERS)?;
    Ok(unpacked?.root)
}

fn links(root: &Path, path: &str) -> u64 {
    root.join(path).metadata().expect(path).nlink()
}

fn folder_of_base(root: &Path) -> PathBuf {
    let mut folders = fs::read_dir(root.with_file_name("layers")).expect("a folder").flatten();
    folders.find(|entry| entry.file_name().to_string_lossy().starts_with("0-")).expect("a layer").path()
}

/// Changes the content as a failing disk does, with the same size and time.
fn flip_a_bit(path: &Path) -> std::io::Result<()> {
    let time = path.metadata()?.modified()?;
    let mut bytes = fs::read(path)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes)?;
    fs::File::open(path)?.set_modified(time)
}

#[test]
fn a_release_downloads_one_layer_and_links_the_rest() -> TestResult {
    let test = TestStore::new()?;
    let first = pull(&test, &release("1"), 2)?;
    assert_eq!(links(&first, "lib/a"), 1);
    let second = pull(&test, &release("2"), 1)?;
    assert_eq!(links(&second, "lib/a"), 2);
    for path in CHECKED_FILES {
        assert_eq!([links(&first, path), links(&second, path)], [1, 1], "{path}");
    }
    Ok(())
}

#[test]
fn a_higher_layer_changes_no_other_image() -> TestResult {
    let test = TestStore::new()?;
    let replaced = pull(&test, &on_base(Layer::default().file("app/page", b"one").file(".wh.lib", b"")), 2)?;
    let plain = pull(&test, &release("2"), 1)?;
    let top = Layer::default().raw(b"link", b'1', 0o4777, b"lib/a", 0, b"").file("app/page", b"three");
    pull(&test, &on_base(top), 1)?;
    assert_eq!(fs::read(replaced.join("app/page"))?, b"one");
    assert_eq!(fs::read(plain.join("app/page"))?, b"base");
    assert_eq!(plain.join("lib/a").metadata()?.mode() & 0o7777, 0o644);
    assert_eq!(test.store.for_node().check_integrity()?.damaged_trees, []);
    Ok(())
}

#[test]
fn a_claimed_diff_id_neither_reads_nor_replaces_a_layer() -> TestResult {
    let test = TestStore::new()?;
    let other = Layer::default().file("lib/a", b"other").finish();
    let lying = |content: &[u8], claimed: &[u8]| {
        let [real, named] = [content, claimed].map(|layer| TestImage::new(&[layer.to_vec()], Compression::Plain));
        let manifest = String::from_utf8_lossy(&real.manifest)
            .replace(&Digest::of(&real.config).hex(), &Digest::of(&named.config).hex());
        TestImage { manifest: manifest.into_bytes(), config: named.config, layers: real.layers }
    };
    assert!(matches!(pull(&test, &lying(&other, &base()), 1), Err(Error::WrongDiffId { .. })));
    pull(&test, &release("1"), 2)?;
    assert!(matches!(pull(&test, &lying(&other, &base()), 1), Err(Error::WrongDiffId { .. })));
    assert!(matches!(pull(&test, &lying(&base(), &other), 1), Err(Error::WrongDiffId { .. })));
    Ok(())
}

#[test]
fn shared_layers_count_towards_the_limits() -> TestResult {
    let test = TestStore::with(ImageLimits { unpacked_bytes: 2 << 20, ..ImageLimits::default() })?;
    pull(&test, &release("1"), 2)?;
    assert!(matches!(pull(&test, &TestImage::new(&[base(), base()], Compression::Plain), 0), Err(Error::Refused(_))));
    assert_eq!(test.names_in("tmp")?, [""; 0]);
    Ok(())
}

#[test]
fn only_the_last_image_of_a_base_frees_it() -> TestResult {
    let test = TestStore::new()?;
    let node = test.store.clone().for_node();
    pull(&test, &release("1"), 2)?;
    pull(&test, &release("2"), 1)?;
    let pins = node.pins(test.folder.path())?;
    pins.add(&release("2").digest())?;
    let removed = node.collect_garbage(UNUSED)?;
    assert!(removed.trees == 1 && removed.bytes < LIBRARY_BYTES as u64 / 4, "{removed:?}");
    assert_eq!(links(&pull(&test, &release("3"), 1)?, "lib/a"), 2);
    pins.replace(&Default::default())?;
    assert_eq!(node.collect_garbage(UNUSED)?.bytes / LIBRARY_BYTES as u64, 1);
    Ok(())
}

#[test]
fn a_collection_skips_the_image_that_an_unpack_reuses() -> TestResult {
    use std::io::Write;
    let test = TestStore::new()?;
    pull(&test, &release("1"), 2)?;
    let layers = [Layer::default().finish(), Layer::default().file("slow", b"").finish(), base()];
    let digest = TestImage::new(&layers, Compression::Plain).put(&test.store)?;
    // A pipe in place of a layer holds the unpack before it reaches the base.
    let slow = crate::image_support::blob_in(test.store.folder(), &layers[1]);
    fs::remove_file(&slow)?;
    nix::unistd::mkfifo(&slow, nix::sys::stat::Mode::S_IRWXU)?;
    let store = test.store.clone();
    let unpack = std::thread::spawn(move || store.unpack(&digest));
    let mut pipe = fs::OpenOptions::new().write(true).open(&slow)?;
    assert_eq!(test.store.collect_garbage(UNUSED)?.trees, 0);
    pipe.write_all(&layers[1])?;
    drop(pipe);
    assert_eq!(links(&unpack.join().expect("no panic")?.root, "lib/a"), 2);
    Ok(())
}

#[test]
fn images_that_arrive_together_unpack_their_base_once() -> TestResult {
    let test = TestStore::new()?;
    let digests = ["1", "2", "3", "4"].map(|version| release(version).put(&test.store).expect("stored"));
    let threads = digests.map(|digest| {
        let store = test.store.clone();
        std::thread::spawn(move || store.unpack(&digest))
    });
    for image in threads.map(|thread| thread.join().expect("no panic")) {
        assert_eq!(links(&image?.root, "lib/a"), 4);
    }
    Ok(())
}

#[test]
fn damage_that_an_unpack_notices_leads_to_a_download() -> TestResult {
    let damages: [fn(&Path) -> std::io::Result<()>; 4] = [
        |root| fs::remove_file(root.join("lib/a")),
        |root| fs::remove_dir_all(root),
        |root| fs::write(root.join("app/page"), "BASE"),
        |root| flip_a_bit(&root.join("etc/crontab")),
    ];
    for damage in damages {
        let test = TestStore::new()?;
        damage(&pull(&test, &release("1"), 2)?)?;
        assert!(matches!(pull(&test, &release("2"), 1), Err(Error::MissingBlob { .. })));
        assert_eq!(fs::read(pull(&test, &release("2"), 2)?.join("app/page"))?, b"base");
    }
    Ok(())
}

#[test]
fn damage_that_a_check_has_found_is_not_shared_again() -> TestResult {
    let test = TestStore::new()?;
    pull(&test, &on_base(Layer::default().file(".wh.lib", b"")), 2)?;
    flip_a_bit(&pull(&test, &release("2"), 1)?.join("lib/a"))?;
    assert_eq!(test.store.clone().for_node().check_integrity()?.damaged_trees.len(), 2);
    let third = pull(&test, &release("3"), 2)?;
    flip_a_bit(&folder_of_base(&third).join("index"))?;
    pull(&test, &release("4"), 2)?;
    Ok(())
}

#[test]
fn a_tree_without_layers_stays_usable() -> TestResult {
    let test = TestStore::new()?;
    let root = pull(&test, &release("1"), 2)?;
    fs::remove_dir_all(root.with_file_name("layers"))?;
    assert_eq!(test.store.unpack(&release("1").digest())?.root, root);
    pull(&test, &release("2"), 2)?;
    let report = test.store.for_node().check_integrity()?;
    assert_eq!((report.trees, report.damaged_trees), (2, vec![]));
    Ok(())
}

#[test]
fn a_file_without_room_for_links_is_copied() -> TestResult {
    let test = TestStore::new()?;
    let with_links =
        |count| on_base((0..count).fold(Layer::default(), |top, at| top.hardlink(&format!("{at}"), "lib/a")));
    pull(&test, &with_links(9_000), 2)?;
    // Together they exceed the 65,000 links of ext4.
    pull(&test, &with_links(57_000), 1)?;
    assert_eq!(links(&pull(&test, &release("3"), 1)?, "lib/a"), 1);
    Ok(())
}
