//! The first bytes of a layer decide how it is read, whatever its media type says.

use super::uploads::check_layout;
use super::*;
use crate::image_support::descriptor;

const MEDIA_TYPES: [&str; 5] = [
    "application/vnd.oci.image.layer.v1.tar",
    "application/vnd.oci.image.layer.v1.tar+gzip",
    "application/vnd.oci.image.layer.v1.tar+zstd",
    "application/vnd.docker.image.rootfs.diff.tar",
    "application/vnd.docker.image.rootfs.diff.tar.gzip",
];

fn archive(content: &[u8]) -> Vec<u8> {
    Layer::default().file("page", content).finish()
}

/// Returns the blobs that an archive can be stored as.
fn blobs(archive: &[u8]) -> [Vec<u8>; 4] {
    let zstd = Compression::Zstd.encode(archive);
    let after_skippable_frame = [b"\x50\x2a\x4d\x18\x02\0\0\0ab", &zstd[..]].concat();
    [archive.to_vec(), Compression::Gzip.encode(archive), zstd, after_skippable_frame]
}

/// Returns an image whose config has the diff id of `archive(b"right")`.
fn image(media_type: &str, blob: &[u8]) -> TestImage {
    let plain = TestImage::new(&[archive(b"right")], Compression::Plain);
    let mut manifest: serde_json::Value = serde_json::from_slice(&plain.manifest).expect("it is JSON");
    manifest["layers"][0] = descriptor(media_type, blob);
    TestImage { manifest: manifest.to_string().into_bytes(), layers: vec![blob.to_vec()], ..plain }
}

#[test]
fn a_layer_is_pulled_loaded_uploaded_and_verified_under_any_media_type() -> TestResult {
    for media_type in MEDIA_TYPES {
        for blob in blobs(&archive(b"right")) {
            let (image, test) = (image(media_type, &blob), TestStore::new()?);
            assert_eq!(fs::read(pull(&test, &image, 1)?.join("page"))?, b"right", "{media_type}");

            let test = TestStore::new()?;
            check_layout(&test, &image)?.store.verify(&image.digest())?;
            test.store.load(&test.path("source"), None, &ImageLimits::default())?;
            test.store.verify(&image.digest())?;
        }
    }
    Ok(())
}

#[test]
fn the_diff_id_is_checked_under_any_media_type() -> TestResult {
    for media_type in MEDIA_TYPES {
        for blob in blobs(&archive(b"wrong")) {
            let (image, test) = (image(media_type, &blob), TestStore::new()?);
            assert!(matches!(pull(&test, &image, 1), Err(Error::WrongDiffId { .. })), "{media_type}");
            assert!(matches!(check_layout(&test, &image), Err(Error::WrongDiffId { .. })), "{media_type}");
        }
    }
    Ok(())
}

#[test]
fn the_error_for_a_damaged_layer_names_its_real_compression() -> TestResult {
    let blob = Compression::Gzip.encode(&archive(b"right"));
    let error =
        pull(&TestStore::new()?, &image(MEDIA_TYPES[2], &blob[..blob.len() - 4]), 1).expect_err("it is cut off");
    assert!(error.to_string().contains("not a gzip-compressed tar archive"), "{error}");
    Ok(())
}
