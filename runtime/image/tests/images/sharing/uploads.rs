//! An upload does not read the layers that an earlier one has checked.

use bellows_image::{ImageSelector, ImageUpload};
use serde_json::json;

use super::*;

/// Checks `source` with a new store and the test's cache.
fn check(test: &TestStore) -> Result<ImageUpload> {
    fs::remove_dir_all(test.store.folder()).expect("removable");
    Store::open(test.store.folder())?.prepare_upload(
        &test.path("source"),
        &ImageSelector::default(),
        Some(&test.path("cache")),
    )
}

pub(super) fn check_layout(test: &TestStore, image: &TestImage) -> Result<ImageUpload> {
    image.write_layout(&test.path("source"), "1").expect("writable");
    check(test)
}

fn check_docker_archive(test: &TestStore, image: &TestImage) -> Result<ImageUpload> {
    let list = json!([{"Config": "config", "Layers": ["base", "top"]}]).to_string();
    let archive = Layer::default().file("manifest.json", list.as_bytes()).file("config", &image.config);
    let archive = archive.file("base", &image.layers[0]).file("top", &image.layers[1]).finish();
    fs::write(test.path("source"), Compression::Gzip.encode(&archive)).expect("writable");
    check(test)
}

#[test]
fn a_known_layer_is_read_only_if_the_cluster_lacks_it() -> TestResult {
    for check in [check_layout, check_docker_archive] {
        let test = TestStore::new()?;
        check(&test, &release("1"))?;
        let upload = check(&test, &release("2"))?;
        assert_eq!(upload.images, check(&TestStore::new()?, &release("2"))?.images);
        let unread = upload.store.missing_blobs(&upload.images[0].digest)?;
        assert_eq!(Vec::from_iter(unread.iter().map(|blob| blob.digest)), [Digest::of(&base())]);
        upload.provide(&unread)?;
        upload.store.verify(&upload.images[0].digest)?;
    }
    Ok(())
}

#[test]
fn an_image_on_a_known_base_is_checked_as_a_whole() -> TestResult {
    let test = TestStore::new()?;
    check_layout(&test, &release("1"))?;
    let as_user = |user| TestImage::with_config(&[base()], Compression::Plain, json!({"User": user}));
    check_layout(&test, &as_user("web"))?;
    assert!(matches!(check_layout(&test, &as_user("other")), Err(Error::UnknownUser { .. })));
    assert!(matches!(check_layout(&test, &on_base(Layer::default().file("lib/a/b", b""))), Err(Error::Refused(_))));
    let upload = check_layout(&test, &on_base(Layer::default().hardlink("b", "lib/a")))?;
    flip_a_bit(&crate::image_support::blob_in(&test.path("source"), &base()))?;
    let blobs = upload.store.manifest_blobs(&upload.images[0].digest)?;
    assert!(matches!(upload.provide(&blobs), Err(Error::WrongDigest { .. })));
    Ok(())
}

#[test]
fn a_broken_cache_only_costs_time() -> TestResult {
    let test = TestStore::new()?;
    let reads_base = || check_layout(&test, &release("1"))?.store.has_blob(&Digest::of(&base()));
    fs::write(test.path("cache"), "no folder")?;
    assert!(reads_base()? && reads_base()?);
    fs::remove_file(test.path("cache"))?;
    assert!(reads_base()? && !reads_base()?);
    let index = fs::read_dir(test.path("cache"))?.next().ok_or("an index")??.path();
    let old = index.with_file_name(Digest::of(b"old").hex());
    fs::File::create(&old)?.set_modified(std::time::SystemTime::UNIX_EPOCH)?;
    let whole = fs::read(&index)?;
    for length in [0, 10, whole.len() / 2, whole.len() - 8] {
        fs::write(&index, &whole[..length])?;
        assert!(reads_base()? && !reads_base()?, "{length}");
    }
    assert!(!old.exists());
    Ok(())
}
