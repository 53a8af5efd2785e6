//! Seeded mutations of valid manifests and layers. `PROPTEST_CASES=100000` makes a longer run.

use crate::image_support::{Compression, Layer, TestImage, TestStore, architecture, descriptor};
use bellows_image::{ImageLimits, RemoteManifest};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::json;

const BLOCK: usize = 512;

/// Positions, and bytes that mostly have a meaning in JSON or in tar headers.
fn mutations() -> impl Strategy<Value = Vec<(Index, u8)>> {
    let byte = prop_oneof![3 => select(&b"\0\"-./0123456789:=KLSgx[]{}"[..]), 1 => any::<u8>()];
    prop::collection::vec((any::<Index>(), byte), 1..5)
}

/// Changes bytes that are in use; most of an archive is padding.
fn mutate(mut bytes: Vec<u8>, mutations: &[(Index, u8)]) -> Vec<u8> {
    let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    mutations.iter().for_each(|(at, byte)| bytes[*at.get(&used)] = *byte);
    bytes
}

/// Without correct checksums, the first check would reject every mutation.
fn with_checksums(mut archive: Vec<u8>) -> Vec<u8> {
    for header in archive.as_chunks_mut::<BLOCK>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar")) {
        header[148..156].fill(b' ');
        let sum: u32 = header.iter().copied().map(u32::from).sum();
        header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    }
    archive
}

fn layer() -> Vec<u8> {
    let links =
        Layer::default().folder("aa", 0o755).file("aa/bb", b"text").symlink("up", "../..").hardlink("cc", "aa/bb");
    links
        .file("up/dd", b"text")
        .pax(&[("path", b"aa/long")])
        .file("ee", b"")
        .sparse("ff", 9_000)
        .file("aa/.wh.bb", b"")
        .finish()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn an_accepted_manifest_names_a_digest_that_it_contains(mutations in mutations()) {
        let manifest = TestImage::new(&[layer()], Compression::Plain).manifest;
        let mut entry = descriptor("application/vnd.oci.image.manifest.v1+json", &manifest);
        entry["platform"] = json!({"os": "linux", "architecture": architecture()});
        let index = json!({"schemaVersion": 2, "manifests": [entry]}).to_string().into_bytes();
        for valid in [manifest, index] {
            prop_assert!(RemoteManifest::parse(&valid, &ImageLimits::default()).is_ok());
            let bytes = mutate(valid, &mutations);
            let digest = match RemoteManifest::parse(&bytes, &ImageLimits::default()) {
                Ok(RemoteManifest::Index(entries)) => entries[0].digest,
                Ok(RemoteManifest::Image { config }) => config.digest,
                Err(_) => continue,
            };
            prop_assert!(String::from_utf8_lossy(&bytes).contains(&digest.to_string()));
        }
    }

    #[test]
    fn a_layer_is_unpacked_completely_or_not_at_all(mutations in mutations()) {
        let test = TestStore::in_memory().expect("a store");
        let limits = ImageLimits { unpacked_bytes: 1 << 20, ..ImageLimits::default() };
        let store = bellows_image::Store::open_with(test.store.folder(), limits)?.for_node();
        let digest = TestImage::new(&[with_checksums(mutate(layer(), &mutations))], Compression::Plain).put(&store)?;
        let (predicted, unpacked) = (store.verify(&digest), store.unpack(&digest));
        prop_assert_eq!(predicted.is_ok(), unpacked.is_ok(), "{:?}, {:?}", predicted, unpacked);
        prop_assert_eq!(store.is_unpacked(&digest)?, unpacked.is_ok());
        prop_assert_eq!(test.names_in("tmp").expect("readable"), [""; 0]);
        prop_assert!(!store.folder().join("dd").exists());
        // Only root can read files of every mode.
        prop_assert!(!nix::unistd::geteuid().is_root() || store.check_integrity()?.damaged_trees.is_empty());
    }
}
