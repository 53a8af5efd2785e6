//! The image store: damaged images, concurrent use, garbage collection.

mod damage;
mod large_ids;

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::image_support::{Compression, Layer, TestImage, TestResult, TestStore, blob_in, descriptor};
use bellows_image::build::{BuildConfig, Content, FileSpec, executable_with_libraries};
use bellows_image::{BlobKind, Digest, Error, GcPolicy, ImageLimits, Store};
use bellows_testkit::needs;

fn small() -> TestImage {
    TestImage::new(&[Layer::default().file("bin/app", b"#!/bin/sh\n").finish()], Compression::Gzip)
}

#[test]
fn unknown_versions_and_other_folders_are_refused() -> TestResult {
    let place = TestStore::new()?;
    Store::open(place.store.folder())?;
    fs::write(place.store.folder().join("version"), "7\n")?;
    let error = Store::open(place.store.folder()).expect_err("a newer version");
    assert!(matches!(error, Error::NewerStore { found: 7, known: 1, .. }), "{error}");
    let error = Store::open(place.folder.path()).expect_err("a folder with other files");
    assert!(matches!(error, Error::NotAStore { .. }), "{error}");
    Ok(())
}

#[test]
fn missing_blobs_are_listed_until_the_image_is_complete() -> TestResult {
    let place = TestStore::new()?;
    let (store, blobs) = (&place.store, small());
    let digest = blobs.digest();
    let kinds = |wanted: &[BlobKind]| -> TestResult {
        let missing: Vec<BlobKind> = store.missing_blobs(&digest)?.iter().map(|blob| blob.kind).collect();
        assert_eq!(missing, wanted);
        Ok(())
    };
    kinds(&[BlobKind::Manifest])?;
    assert!(matches!(store.register("web", &digest), Err(Error::MissingBlob { .. })));
    store.put_blob(&digest, &mut &blobs.manifest[..])?;
    kinds(&[BlobKind::Config, BlobKind::Layer])?;
    store.put_blob(&Digest::of(&blobs.layers[0]), &mut &blobs.layers[0][..])?;
    kinds(&[BlobKind::Config])?;
    assert!(matches!(store.register("web", &digest), Err(Error::MissingBlob { .. })));
    store.put_blob(&Digest::of(&blobs.config), &mut &blobs.config[..])?;
    kinds(&[])?;
    store.register("web:latest", &digest)?;
    let order: Vec<BlobKind> = store.manifest_blobs(&digest)?.iter().map(|blob| blob.kind).collect();
    assert_eq!(order, [BlobKind::Manifest, BlobKind::Config, BlobKind::Layer]);
    let mut content = Vec::new();
    store.open_blob(&Digest::of(&blobs.config))?.read_to_end(&mut content)?;
    assert_eq!(content, blobs.config);
    for reference in ["web", "web:latest", &digest.to_string(), &digest.hex()[..6], &digest.to_string()[..20]] {
        assert_eq!(store.resolve(reference)?, digest, "{reference}");
    }
    assert!(matches!(store.resolve("wab"), Err(Error::UnknownImage { .. })));
    Ok(())
}

#[test]
fn wrong_content_is_not_stored() -> TestResult {
    let place = TestStore::new()?;
    let digest = Digest::of(b"right");
    let error = place.store.put_blob(&digest, &mut &b"wrong"[..]).expect_err("wrong content");
    assert!(matches!(error, Error::WrongDigest { expected, .. } if expected == digest), "{error}");
    assert!(!place.store.has_blob(&digest)?);
    place.assert_untouched("wrong blob")
}

#[test]
fn invalid_names_are_refused() -> TestResult {
    let place = TestStore::new()?;
    let digest = small().put(&place.store)?;
    for name in ["", "-a", "a b", "a\nb", "../x", "sha256:00", &"a".repeat(256)] {
        assert!(matches!(place.store.register(name, &digest), Err(Error::BadName { .. })), "{name}");
    }
    place.store.register("shop/web:1", &digest)?;
    place.store.register("other", &digest)?;
    assert_eq!(place.store.list()?.iter().map(|image| &image.name[..]).collect::<Vec<_>>(), ["other", "shop/web:1"]);
    assert_eq!(place.store.remove("other")?, digest);
    assert!(matches!(place.store.remove("other"), Err(Error::UnknownImage { .. })));
    assert_eq!(place.store.list()?.len(), 1);
    Ok(())
}

#[test]
fn selects_the_image_for_this_platform() -> TestResult {
    let place = TestStore::new()?;
    let (layout, blobs) = (place.path("layout"), small());
    blobs.write_layout(&layout, "x")?;
    let mut ours = descriptor("application/vnd.oci.image.manifest.v1+json", &blobs.manifest);
    ours["platform"] = serde_json::json!({ "os": "linux", "architecture": crate::image_support::architecture() });
    let mut other = descriptor("application/vnd.oci.image.manifest.v1+json", b"absent");
    other["platform"] = serde_json::json!({ "os": "linux", "architecture": "s390x" });
    let write = |manifests: serde_json::Value, top: &str| -> TestResult {
        let inner = serde_json::json!({ "schemaVersion": 2, "manifests": manifests }).to_string().into_bytes();
        fs::write(blob_in(&layout, &inner), &inner)?;
        let entry = descriptor("application/vnd.oci.image.index.v1+json", &inner);
        Ok(fs::write(
            layout.join("index.json"),
            serde_json::json!({ "schemaVersion": 2, "manifests": [entry], "annotations": { "top": top } }).to_string(),
        )?)
    };
    write(serde_json::json!([other, ours]), "both")?;
    assert_eq!(place.store.load(&layout, None, &ImageLimits::default())?.digest, blobs.digest());
    let mut second = other.clone();
    second["platform"] = ours["platform"].clone();
    let mut newer = second.clone();
    newer["platform"]["variant"] = "v9".into();
    write(serde_json::json!([newer, ours, second]), "the first of the lowest variant")?;
    assert_eq!(place.store.load(&layout, None, &ImageLimits::default())?.digest, blobs.digest());
    write(serde_json::json!([other]), "other only")?;
    let error = place.store.load(&layout, None, &ImageLimits::default()).expect_err("no platform");
    assert!(matches!(&error, Error::NoPlatform { offered, .. } if offered == "linux/s390x"), "{error}");
    Ok(())
}

#[test]
fn several_images_need_a_name() -> TestResult {
    let place = TestStore::new()?;
    let layout = place.path("layout");
    let (one, two) = (small(), TestImage::new(&[Layer::default().file("two", b"").finish()], Compression::Plain));
    one.write_layout(&layout, "1")?;
    two.write_layout(&layout, "2")?;
    let tagged = |blobs: &TestImage, tag: &str| {
        let mut image = descriptor("application/vnd.oci.image.manifest.v1+json", &blobs.manifest);
        image["annotations"] = serde_json::json!({ "org.opencontainers.image.ref.name": tag });
        image
    };
    let index = serde_json::json!({ "schemaVersion": 2, "manifests": [tagged(&one, "1"), tagged(&two, "2")] });
    fs::write(layout.join("index.json"), index.to_string())?;
    let error = place.store.load(&layout, None, &ImageLimits::default()).expect_err("which one?");
    assert!(matches!(&error, Error::SeveralImages { names, .. } if names == "1, 2"), "{error}");
    assert_eq!(place.store.load(&layout, Some("shop:2"), &ImageLimits::default())?.digest, two.digest());
    assert_eq!(place.store.resolve("shop:2")?, two.digest());
    Ok(())
}

#[test]
fn concurrent_unpacks_share_one_tree() -> TestResult {
    let place = TestStore::new()?;
    let layer =
        (0..300).fold(Layer::default(), |layer, number| layer.file(&format!("d{}/f{number}", number % 7), &[7; 3000]));
    let digest = TestImage::new(&[layer.finish()], Compression::Gzip).put(&place.store)?;
    let images = std::thread::scope(|scope| {
        let unpack = || Store::open(place.store.folder()).and_then(|store| store.unpack(&digest));
        let threads: Vec<_> = (0..8).map(|_| scope.spawn(unpack)).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect::<Result<Vec<_>, _>>()
    })?;
    assert!(images.iter().all(|image| *image == images[0]));
    assert_eq!(place.names_in("trees")?, [digest.hex()]);
    assert_eq!(place.names_in("tmp")?, [""; 0]);
    assert_eq!(fs::read(images[0].root.join("d3/f3"))?, [7; 3000]);
    Ok(())
}

const CHILD_STORE: &str = "BELLOWS_TEST_CHILD_STORE";

/// `a_killed_unpack_leaves_nothing` runs this in another process and kills it.
fn unpack_in_child(folder: &str) -> TestResult {
    let store = Store::open(folder)?;
    let digest: Digest = std::env::var("BELLOWS_TEST_CHILD_DIGEST")?.parse()?;
    println!("ready");
    store.unpack(&digest)?;
    Err("not killed".into())
}

#[test]
fn a_killed_unpack_leaves_nothing() -> TestResult {
    if let Ok(folder) = std::env::var(CHILD_STORE) {
        return unpack_in_child(&folder);
    }
    let place = TestStore::new()?;
    let blobs = TestImage::new(
        &[Layer::default().file("a", &[1; 2 << 20]).file("b", &[2; 2 << 20]).finish()],
        Compression::Plain,
    );
    let digest = blobs.put(&place.store)?;
    let layer = place.store.folder().join("blobs/sha256").join(Digest::of(&blobs.layers[0]).hex());
    // The layer is replaced by a pipe, so that the test controls how far the child gets.
    fs::remove_file(&layer)?;
    nix::unistd::mkfifo(&layer, nix::sys::stat::Mode::S_IRWXU)?;
    let mut child = Command::new(std::env::current_exe()?)
        .args(["--exact", "store::a_killed_unpack_leaves_nothing"])
        .env(CHILD_STORE, place.store.folder())
        .env("BELLOWS_TEST_CHILD_DIGEST", digest.to_string())
        .stdout(Stdio::piped())
        .spawn()?;
    let ready = BufReader::new(child.stdout.take().ok_or("piped")?)
        .lines()
        .find(|line| line.as_ref().is_ok_and(|line| line.contains("ready")));
    assert!(ready.is_some());
    // A pipe buffers 64 KiB. So after writing 3 MiB, more than 2 MiB have been unpacked.
    fs::OpenOptions::new().write(true).open(&layer)?.write_all(&blobs.layers[0][..3 << 20])?;
    let during_unpack = place.store.collect_garbage(NOTHING_EXPIRES)?;
    assert_eq!(during_unpack.leftovers, 0, "folders of running processes are kept");
    assert_eq!(place.names_in("tmp")?.len(), 1);
    child.kill()?;
    child.wait()?;
    assert!(!place.store.is_unpacked(&digest)?);
    assert_eq!(place.names_in("trees")?, [""; 0]);
    assert_eq!(place.names_in("tmp")?.len(), 1, "the dead process left its folder");
    fs::remove_file(&layer)?;
    fs::write(&layer, &blobs.layers[0])?;
    let image = place.store.unpack(&digest)?;
    assert_eq!(fs::read(image.root.join("b"))?.len(), 2 << 20);
    let collected = place.store.collect_garbage(NOTHING_EXPIRES)?;
    assert_eq!((collected.leftovers, collected.trees, collected.blobs), (1, 0, 0));
    assert_eq!(place.names_in("tmp")?, [""; 0]);
    Ok(())
}

const NOTHING_EXPIRES: GcPolicy = GcPolicy { trees: None, downloads: Duration::MAX, blobs: Some(Duration::MAX) };

#[test]
fn config_and_user_are_resolved() -> TestResult {
    let place = TestStore::new()?;
    let layer =
        Layer::default().file("etc/passwd", b"web:x:33:34::/srv:/bin/sh\n").file("etc/group", b"logs:x:4:web\n");
    let run = serde_json::json!({
        "User": "web", "Entrypoint": ["/app"], "Cmd": ["-v"], "Env": ["A=1", "A=2"], "WorkingDir": "srv",
        "StopSignal": "SIGQUIT", "ExposedPorts": { "80/tcp": {} }, "Labels": { "a": "b" },
    });
    let digest = TestImage::with_config(&[layer.finish()], Compression::Gzip, run).put(&place.store)?;
    let config = place.store.unpack(&digest)?.config;
    assert_eq!(
        (config.user.uid, config.user.gid, &config.user.groups[..], &config.user.home[..]),
        (33, 34, &[4][..], "/srv")
    );
    assert_eq!(
        (config.entrypoint, config.cmd, config.env),
        (vec!["/app".to_owned()], vec!["-v".to_owned()], vec!["A=2".to_owned()])
    );
    assert_eq!((&config.working_dir[..], config.stop_signal, config.exposed_ports[0].number), ("/srv", Some(3), 80));
    assert_eq!(place.store.unpack(&digest)?.config.labels["a"], "b");
    Ok(())
}

#[test]
fn passwd_must_be_a_regular_file_in_the_image() -> TestResult {
    let run = || serde_json::json!({ "User": "web" });
    for (title, layer) in [
        ("a FIFO", Layer::default().raw(b"etc/passwd", b'6', 0o644, b"", 0, b"")),
        ("a link to a host file", Layer::default().symlink("etc/passwd", "/etc/hostname")),
        ("a folder", Layer::default().folder("etc/passwd", 0o755)),
        ("a loop", Layer::default().symlink("etc/passwd", "passwd")),
    ] {
        let place = TestStore::new()?;
        let digest = TestImage::with_config(&[layer.finish()], Compression::Gzip, run()).put(&place.store)?;
        let error = place.store.unpack(&digest).expect_err(title);
        assert!(matches!(error, Error::UnknownUser { .. }), "{title}: {error:?}");
        place.assert_untouched(title)?;
    }
    Ok(())
}

#[test]
fn build_is_deterministic() -> TestResult {
    let program = std::env::current_exe()?;
    let mut files = executable_with_libraries(&program)?;
    assert!(files.len() > 1, "the test program is linked dynamically: {files:?}");
    files[0].path = "/app".into();
    files.push(FileSpec { path: "/etc/motd".into(), mode: 0o600, content: Content::Bytes(b"hello".to_vec()) });
    files.push(FileSpec { path: "/tmp".into(), mode: 0o1777, content: Content::Folder });
    files.push(FileSpec { path: "/bin/app".into(), mode: 0, content: Content::Link("/app".into()) });
    let config = BuildConfig {
        entrypoint: vec!["/app".to_owned()],
        user: "1000:1000".to_owned(),
        exposed_ports: (8000..8020).map(|port| format!("{port}/tcp")).collect(),
        labels: (0..20).map(|number| (format!("label{number}"), "x".to_owned())).collect(),
        ..BuildConfig::default()
    };
    let (one, two) = (TestStore::new()?, TestStore::new()?);
    let digest = one.store.build("app", &files, &config)?;
    files.reverse();
    assert_eq!(two.store.build("app", &files, &config)?, digest);
    let image = one.store.unpack(&digest)?;
    assert_eq!(fs::read(image.root.join("app"))?, fs::read(&program)?);
    assert_eq!((image.config.user.uid, image.config.exposed_ports.len()), (1000, 20));
    let outside = FileSpec { path: "/../x".into(), mode: 0, content: Content::Folder };
    assert!(matches!(one.store.build("bad", &[outside], &config), Err(Error::CannotPack { .. })));
    if nix::unistd::geteuid().is_root() {
        let status =
            Command::new("chroot").arg(&image.root).args(["/bin/app", "--list"]).stdout(Stdio::null()).status()?;
        assert!(status.success(), "the packed program runs with the packed libraries alone");
    }
    Ok(())
}

/// A file system of 4 MiB, unmounted on drop.
struct SmallDisk(std::path::PathBuf);

impl SmallDisk {
    fn mount(path: std::path::PathBuf) -> Result<Self, Box<dyn std::error::Error>> {
        fs::create_dir(&path)?;
        let none: Option<&str> = None;
        nix::mount::mount(none, &path, Some("tmpfs"), nix::mount::MsFlags::empty(), Some("size=4m"))?;
        Ok(Self(path))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH).expect("what was mounted can be unmounted");
    }
}

#[test]
fn full_disk_is_reported() -> TestResult {
    needs::root();
    let folder = tempfile::tempdir()?;
    let disk = SmallDisk::mount(folder.path().join("disk"))?;
    let store = Store::open(disk.0.join("store"))?;
    let blobs = TestImage::new(&[Layer::default().file("big", &[1; 6 << 20]).finish()], Compression::Gzip);
    blobs.write_layout(&folder.path().join("layout"), "big")?;
    store.load(&folder.path().join("layout"), Some("big"), &ImageLimits::default())?;
    let plain = TestImage::new(&[Layer::default().file("big", &[1; 6 << 20]).finish()], Compression::Plain);
    plain.write_layout(&folder.path().join("plain"), "big")?;
    let loading =
        store.load(&folder.path().join("plain"), Some("plain"), &ImageLimits::default()).expect_err("no room to load");
    let unpacking = store.unpack(&blobs.digest()).expect_err("no room to unpack");
    for error in [loading, unpacking] {
        assert!(error.to_string().contains("the disk is full"), "{error}");
        assert!(matches!(error, Error::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull));
    }
    assert!(!store.is_unpacked(&blobs.digest())?);
    assert_eq!(store.list()?.len(), 1);
    assert_eq!(fs::read_dir(store.folder().join("tmp"))?.count(), 0, "temporary files are removed");
    Ok(())
}

#[test]
fn verify_returns_the_same_as_load() -> TestResult {
    let place = TestStore::new()?;
    let blobs = small();
    blobs.write_layout(&place.path("layout"), "1")?;
    let loaded = place.store.load(&place.path("layout"), Some("web"), &ImageLimits::default())?;
    let verified = place.store.verify(&blobs.digest())?;
    assert_eq!((verified.layers, verified.bytes, verified.inodes), (loaded.layers, loaded.bytes, loaded.inodes));
    assert_eq!(verified.bytes, blobs.all().map(|blob| blob.len() as u64).sum::<u64>());
    assert_eq!(verified.unpacked_bytes, 10);
    let bad = TestImage::new(&[Layer::default().file("../x", b"").finish()], Compression::Gzip).put(&place.store)?;
    assert!(matches!(place.store.verify(&bad), Err(Error::Refused(_))));
    Ok(())
}
