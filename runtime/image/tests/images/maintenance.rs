//! Downloads, pins, garbage collection and the search for damage.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::image_support::{Compression, Layer, TestImage, TestResult, TestStore, blob_in};
use bellows_image::{Blob, BlobKind, Digest, GcPolicy, Result, Store};
use bellows_testkit::needs;

const HOUR: Duration = Duration::from_secs(3_600);
const EVERYTHING: GcPolicy =
    GcPolicy { trees: Some(Duration::ZERO), downloads: Duration::ZERO, blobs: Some(Duration::ZERO) };
const NODE: GcPolicy = GcPolicy { blobs: None, ..EVERYTHING };
const CONTROLLER: GcPolicy = GcPolicy { trees: None, downloads: HOUR, blobs: Some(HOUR) };

fn image(file: &str) -> TestImage {
    TestImage::new(&[Layer::default().file(file, b"content").finish()], Compression::Gzip)
}

fn blob(data: &[u8]) -> Blob {
    Blob { digest: Digest::of(data), bytes: Some(data.len() as u64), kind: BlobKind::Layer }
}

fn download(store: &Store, image: &TestImage) -> Result<Digest> {
    for data in image.all() {
        let mut partial = store.begin_download(blob(data))?.expect("it is new");
        partial.append(data).and_then(|()| partial.finish())?;
    }
    Ok(image.digest())
}

fn flip_a_bit(path: &Path) -> std::io::Result<()> {
    let mut bytes = fs::read(path)?;
    bytes[0] ^= 1;
    fs::write(path, bytes)
}

#[test]
fn a_node_keeps_pinned_images_and_drops_their_packed_layers() -> TestResult {
    let test = TestStore::new()?;
    let store = test.store.clone().for_node();
    let [running, arriving, unused] = ["a", "b", "c"].map(|file| download(&store, &image(file)).expect("stored"));
    store.pins(test.folder.path())?.replace(&[running, arriving].into())?;
    store.unpack(&running).and(store.unpack(&unused))?;
    let removed = store.collect_garbage(NODE)?;
    assert_eq!((removed.trees, removed.blobs), (1, 6));
    assert_eq!(store.unpacked_images()?, [running].into());
    assert_eq!(fs::read(store.unpack(&running)?.root.join("a"))?, b"content");
    assert_eq!(fs::read(store.unpack(&arriving)?.root.join("b"))?, b"content");
    Ok(())
}

#[test]
fn processes_that_share_a_store_keep_each_others_images() -> TestResult {
    let (test, other_state) = (TestStore::new()?, tempfile::tempdir()?);
    let (controller, node) = (&test.store, test.store.clone().for_node());
    let loaded = image("a").put(controller)?;
    node.pins(other_state.path())?.add(&loaded)?;
    node.unpack(&loaded)?;
    node.pins(test.folder.path())?.replace(&BTreeSet::new())?;
    assert_eq!(node.collect_garbage(NODE)?, Default::default());
    let pulled = image("b");
    download(&node, &pulled)?;
    assert!(controller.begin_download(blob(&pulled.layers[0]))?.is_none(), "one download serves both");
    node.collect_garbage(NODE)?;
    assert!(controller.has_blob(&Digest::of(&pulled.layers[0]))?);
    Ok(())
}

#[test]
fn a_controller_keeps_uploads_and_pinned_images() -> TestResult {
    let test = TestStore::new()?;
    let (store, pins) = (&test.store, test.store.pins(test.folder.path())?);
    let digest = image("a").put(store)?;
    assert_eq!(store.collect_garbage(CONTROLLER)?.blobs, 0, "the upload may go on");
    pins.add(&digest).and_then(|()| store.end_grace(&digest))?;
    assert_eq!(store.collect_garbage(CONTROLLER)?.blobs, 0, "pinned");
    pins.replace(&BTreeSet::new())?;
    assert!(store.reserve_blob(&digest)?);
    assert_eq!(store.collect_garbage(CONTROLLER)?.blobs, 2, "another upload relies on one blob");
    Ok(())
}

#[test]
fn named_images_stay() -> TestResult {
    let test = TestStore::new()?;
    let digest = image("a").put(&test.store)?;
    test.store.register("named", &digest).and_then(|()| test.store.unpack(&digest))?;
    assert_eq!(test.store.collect_garbage(EVERYTHING)?, Default::default());
    Ok(())
}

#[test]
fn a_download_survives_its_process_and_a_collection() -> TestResult {
    let test = TestStore::new()?;
    let mut first = test.store.begin_download(blob(b"abcdef"))?.ok_or("it is new")?;
    first.append(b"abc")?;
    assert_eq!(test.store.collect_garbage(EVERYTHING)?.blobs, 0);
    drop(first);
    let mut second = test.store.begin_download(blob(b"abcdef"))?.ok_or("it is incomplete")?;
    assert_eq!(second.received(), 3);
    second.append(b"def").and_then(|()| second.finish())?;
    assert!(test.store.has_blob(&Digest::of(b"abcdef"))?);
    Ok(())
}

#[test]
fn a_collection_that_was_killed_is_completed_by_the_next() -> TestResult {
    let test = TestStore::new()?;
    let digest = image("a").put(&test.store)?;
    let root = test.store.unpack(&digest)?.root;
    fs::rename(root.parent().ok_or("the tree")?, test.store.folder().join("tmp/removed-1"))?;
    assert_eq!(test.store.collect_garbage(NODE)?.leftovers, 1);
    assert_eq!(fs::read(test.store.unpack(&digest)?.root.join("a"))?, b"content");
    Ok(())
}

#[test]
fn disk_pressure_removes_the_oldest_unused_images_until_it_ends() -> TestResult {
    use nix::mount::{MsFlags, mount};
    needs::root();
    // The mount ends with this namespace.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)?;
    let disk = std::env::temp_dir();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
    mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::empty(), Some("size=4m"))?;
    let store = Store::open(disk.join("store"))?.for_node();
    let large = |name| TestImage::new(&[Layer::default().file(name, &vec![1; 1 << 20]).finish()], Compression::Gzip);
    let [pinned, old, new] = [("a", 3), ("b", 2), ("c", 1)].map(|(name, minutes)| {
        let image = download(&store, &large(name)).and_then(|digest| store.unpack(&digest)).expect("it fits");
        let used = std::time::SystemTime::now() - Duration::from_secs(60 * minutes);
        fs::File::open(image.root.join("..")).and_then(|tree| tree.set_modified(used)).expect("writable");
        image.digest
    });
    store.pins(&disk)?.add(&pinned)?;
    let policy = GcPolicy { trees: Some(HOUR), downloads: HOUR, blobs: None };
    assert_eq!(store.collect_garbage(policy)?, Default::default());
    let too_large = vec![2; 2 << 20];
    assert!(
        store
            .begin_download(blob(&too_large))?
            .ok_or("it is new")?
            .append(&too_large)
            .is_err_and(|error| error.is_disk_full())
    );
    assert!(!store.has_disk_pressure()?, "the failed download has freed its space");
    assert!(fs::write(disk.join("filler"), too_large).is_err());
    store.collect_garbage(policy)?;
    assert_eq!(store.unpacked_images()?, [pinned, new].into(), "without {old}");
    Ok(())
}

#[test]
fn a_flipped_bit_is_found_in_blobs_and_in_unpacked_files() -> TestResult {
    let test = TestStore::new()?;
    let lower = Layer::default().file("d/gone", b"1").file("d0", b"2").hardlink("link", "d0").file("f", b"3").finish();
    let upper = Layer::default().file(".wh.d", b"").file("d0", b"4").symlink("f", "d0").finish();
    let (image, node) = (TestImage::new(&[lower, upper], Compression::Zstd), test.store.clone().for_node());
    let root = node.unpack(&image.put(&test.store)?)?.root;
    assert_eq!(node.check_integrity()?.damaged_trees, []);
    flip_a_bit(&root.join("link"))?;
    assert_eq!(node.check_integrity()?.damaged_trees, [(image.digest(), "/link has changed".to_owned())]);
    flip_a_bit(&blob_in(test.store.folder(), &image.layers[1]))?;
    assert_eq!(test.store.check_integrity()?.damaged_blobs, [Digest::of(&image.layers[1])]);
    assert_eq!(test.store.missing_blobs(&image.digest())?.len(), 1);
    Ok(())
}
