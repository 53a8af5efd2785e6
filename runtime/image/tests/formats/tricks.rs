//! Malicious and unusual layers. Malicious ones are refused with an error that names layer and entry, both by `load` and by `unpack`, and leave no trace.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};

use crate::image_support::{Compression, Layer, TestImage, TestResult, TestStore};
use bellows_image::{EntryRule, Error, ImageLimits};

/// Small limits, so that small layers exceed them.
fn limits() -> ImageLimits {
    ImageLimits {
        unpacked_bytes: 8 << 20,
        ratio: 20,
        ratio_free_bytes: 1 << 20,
        inodes: 50,
        layers: 5,
        header_bytes: 64 << 10,
        ..ImageLimits::default()
    }
}

/// Checks that loading and unpacking the layers fail at `entry` with the expected rule.
fn check(
    title: &str,
    layers: Vec<Vec<u8>>,
    stored: Compression,
    entry: &str,
    expected: fn(&EntryRule) -> bool,
) -> TestResult {
    let place = TestStore::with(limits())?;
    let blobs = TestImage::new(&layers, stored);
    blobs.write_layout(&place.path("layout"), "malicious")?;
    let loaded = place.store.load(&place.path("layout"), Some("malicious"), &limits());
    let error = loaded.expect_err(title);
    assert_refused(title, &error, entry, expected);
    assert_eq!(place.names_in("blobs/sha256")?, [""; 0], "{title}: blobs of a refused image");
    place.assert_untouched(title)?;

    let digest = blobs.put(&place.store)?;
    let error = place.store.unpack(&digest).expect_err(title);
    assert_refused(title, &error, entry, expected);
    place.assert_untouched(title)
}

fn assert_refused(title: &str, error: &Error, entry: &str, expected: fn(&EntryRule) -> bool) {
    let Error::Refused(refusal) = error else { panic!("{title}: {error:?}") };
    assert!(expected(&refusal.rule), "{title}: {refusal}");
    assert!(refusal.entry.contains(entry), "{title}: {refusal}");
    assert!(refusal.to_string().contains(". "), "{title}: no advice: {refusal}");
}

fn one(layer: Layer) -> Vec<Vec<u8>> {
    vec![layer.finish()]
}

#[test]
fn invalid_names() -> TestResult {
    let layer = Layer::default;
    let outside = |rule: &EntryRule| *rule == EntryRule::OutsideRoot;
    check("parent", one(layer().file("../canary", b"x")), Compression::Gzip, "../canary", outside)?;
    check("parent within", one(layer().file("a/../../canary", b"x")), Compression::Zstd, "canary", outside)?;
    let pax = layer().pax(&[("path", b"../canary")]).file("harmless", b"x");
    check("parent in a PAX path", one(pax), Compression::Plain, "../canary", outside)?;
    let pax = layer().pax(&[("path", b"a\0b")]).file("a", b"x");
    check("NUL in a PAX path", one(pax), Compression::Plain, "a\\x00b", |rule| *rule == EntryRule::NulInName)?;
    let long = layer().long_name(&[b'a'; 300]).file("harmless", b"x");
    check("long name", one(long), Compression::Plain, "aaa", |rule| {
        matches!(rule, EntryRule::NameTooLong { found: 300, .. })
    })?;
    let long = layer().long_name(&b"ab/".repeat(2_000)).file("harmless", b"x");
    check("long path", one(long), Compression::Plain, "ab/", |rule| matches!(rule, EntryRule::PathTooLong { .. }))?;
    let deep = layer().long_name(&b"d/".repeat(300)).folder("harmless", 0o755);
    check("deep", one(deep), Compression::Plain, "d/", |rule| matches!(rule, EntryRule::TooDeep { .. }))?;
    check("whiteout of a parent", one(layer().file("a/.wh...", b"")), Compression::Plain, ".wh...", |rule| {
        *rule == EntryRule::BadWhiteout
    })?;
    check("whiteout of nothing", one(layer().file(".wh.", b"")), Compression::Plain, ".wh.", |rule| {
        *rule == EntryRule::BadWhiteout
    })?;
    check("the root as a link", one(layer().symlink("./", "/etc")), Compression::Plain, "./", |rule| {
        *rule == EntryRule::RootNotAFolder
    })
}

#[test]
fn invalid_links() -> TestResult {
    let layer = Layer::default;
    let nothing = |rule: &EntryRule| matches!(rule, EntryRule::HardLinkToNothing { .. });
    check("hard link to nothing", one(layer().hardlink("a", "b")), Compression::Gzip, "a", nothing)?;
    check("hard link to a host file", one(layer().hardlink("a", "/etc/passwd")), Compression::Gzip, "a", nothing)?;
    let named = |rule: &EntryRule| matches!(rule, EntryRule::HardLinkName { .. });
    check("hard link out", one(layer().hardlink("a", "../canary")), Compression::Gzip, "a", named)?;
    let through = layer().symlink("out", "/etc").hardlink("a", "out/passwd");
    check("hard link through a link", one(through), Compression::Gzip, "a", nothing)?;
    let folder = layer().folder("d", 0o755).hardlink("a", "d");
    check("hard link to a folder", one(folder), Compression::Gzip, "a", |rule| {
        matches!(rule, EntryRule::HardLinkToFolder { .. })
    })?;
    let replaced = layer().file("d/f", b"x").hardlink("d", "d/f");
    check("hard link over its target", one(replaced), Compression::Gzip, "d", nothing)?;
    let looped = layer().symlink("a", "b").symlink("b", "a").file("a/x", b"x");
    check("loop", one(looped), Compression::Gzip, "a/x", |rule| *rule == EntryRule::LinkLoop)?;
    let file = layer().file("a", b"x").file("a/b", b"x");
    check("through a file", one(file), Compression::Gzip, "a/b", |rule| {
        matches!(rule, EntryRule::ParentNotAFolder { .. })
    })?;
    check("empty target", one(layer().symlink("a", "")), Compression::Gzip, "a", |rule| {
        *rule == EntryRule::BadLinkTarget
    })
}

#[test]
fn invalid_headers() -> TestResult {
    let part = Layer::default().raw(b"part", b'M', 0o644, b"", 0, b"");
    check("a part of another archive", one(part), Compression::Gzip, "part", |rule| {
        matches!(rule, EntryRule::UnknownKind { .. })
    })?;
    let invalid = |rule: &EntryRule| matches!(rule, EntryRule::BadHeader { .. });
    let sparse = Layer::default().pax(&[("GNU.sparse.major", b"1"), ("GNU.sparse.minor", b"0")]).file("s", b"x");
    check("a sparse file without a map", one(sparse), Compression::Gzip, "(first)", invalid)?;
    let owner = Layer::default().pax(&[("uid", b"4294967296")]).file("f", b"x");
    check("invalid owner", one(owner), Compression::Gzip, "f", invalid)
}

#[test]
fn excessive_sizes() -> TestResult {
    let layer = Layer::default;
    let too_many_bytes = |rule: &EntryRule| matches!(rule, EntryRule::TooManyBytes { .. });
    check("huge sparse file", one(layer().sparse("s", 7 << 30)), Compression::Plain, "s", too_many_bytes)?;
    let announced = layer().pax(&[("size", b"9000000000")]).file("p", b"x");
    check("huge size in PAX", one(announced), Compression::Plain, "p", too_many_bytes)?;
    let cut = layer().raw(b"cut", b'0', 0o644, b"", 10_000, b"only this").unfinished();
    check("wrong size", vec![cut], Compression::Plain, "cut", |rule| {
        matches!(rule, EntryRule::WrongSize { expected: 10_000, .. })
    })?;
    let bomb = |rule: &EntryRule| matches!(rule, EntryRule::Bomb { .. });
    let repeated = vec![b'x'; 4 << 20];
    check("gzip bomb", one(layer().file("big", &repeated)), Compression::Gzip, "big", bomb)?;
    check("zstd bomb", one(layer().file("big", &repeated)), Compression::Zstd, "big", bomb)?;
    let mut tail = layer().file("a", b"x").finish();
    tail.extend(&repeated);
    check("bomb after the end", vec![tail], Compression::Gzip, "after a", bomb)?;
    let zeros = layer().file("zeros", &vec![0; 9 << 20]);
    check("more zeros than the limit", one(zeros), Compression::Gzip, "zeros", too_many_bytes)?;
    let many = |number: u8| layer().file("big", &vec![number; 3 << 20]).finish();
    check("many layers", vec![many(1), many(2), many(3)], Compression::Plain, "big", too_many_bytes)?;
    let too_many_inodes = |rule: &EntryRule| matches!(rule, EntryRule::TooManyInodes { .. });
    let inodes = (0..60).fold(layer(), |layer, number| layer.file(&format!("f{number}"), b""));
    check("inodes", one(inodes), Compression::Gzip, "f", too_many_inodes)?;
    let implied = layer().long_name(&b"d/".repeat(60)).folder("harmless", 0o755);
    check("implied inodes", one(implied), Compression::Gzip, "d/", too_many_inodes)?;
    let again = (0..60).fold(layer(), |layer, _| layer.file("same", b""));
    check("the same again", one(again), Compression::Gzip, "same", too_many_inodes)?;
    let header = layer().long_name(&vec![b'a'; 100_000]).file("harmless", b"x");
    check("header", one(header), Compression::Plain, "(first)", |rule| {
        matches!(rule, EntryRule::HeaderTooLarge { .. })
    })?;
    let attributes = layer().pax(&[("SCHILY.xattr.user.a", &vec![b'x'; 40_000]), ("SCHILY.xattr.user.b", &[b'x'; 10])]);
    let attributes = attributes.file("f", b"");
    let limits = ImageLimits { xattr_bytes: 30_000, ..limits() };
    let place = TestStore::with(limits)?;
    let digest = TestImage::new(&one(attributes), Compression::Gzip).put(&place.store)?;
    let error = place.store.unpack(&digest).expect_err("attributes");
    assert_refused("attributes", &error, "f", |rule| matches!(rule, EntryRule::TooManyAttributes { .. }));
    Ok(())
}

/// Docker, containerd and Podman accept all of these.
#[test]
fn harmless_oddities_are_accepted() -> TestResult {
    let place = TestStore::with(limits())?;
    let lower = Layer::default().file("old", b"x").file("removed", b"x");
    let upper = Layer::default()
        .raw(b"backup of Monday", b'V', 0o644, b"", 0, b"")
        .file("/absolute", b"a")
        .file("d/../b", b"b")
        .file("new\nline", b"c")
        .symlink("up", "../../../old")
        .device("var/lib/disk", b'4', 8, 0)
        .device("removed", b'3', 0, 0)
        .folder(".wh..wh.plnk", 0o700)
        .file(".wh..wh.aufs", b"")
        .file(".wh..wh.plnk/12.34", b"linked")
        .hardlink("one", ".wh..wh.plnk/12.34")
        .hardlink("two", "/.wh..wh.plnk/12.34")
        .pax(&[("SCHILY.xattr.user.note", b"two\nlines")])
        .file("noted", b"")
        .file("zeros", &[&vec![0; 4 << 20][..], b"end"].concat())
        .sparse("sparse", 3 << 20);
    let blobs = TestImage::new(&[lower.finish(), upper.finish()], Compression::Zstd);
    blobs.write_layout(&place.path("layout"), "odd")?;
    let digest = place.store.load(&place.path("layout"), Some("odd"), &limits())?.digest;
    let image = place.store.unpack(&digest)?;
    let mut names: Vec<_> =
        fs::read_dir(&image.root)?.map(|entry| entry.map(|entry| entry.file_name())).collect::<Result<_, _>>()?;
    names.sort();
    assert_eq!(names, ["absolute", "b", "new\nline", "noted", "old", "one", "sparse", "two", "up", "zeros"]);
    assert_eq!(fs::read_to_string(image.root.join("two"))?, "linked");
    assert_eq!(fs::metadata(image.root.join("one"))?.ino(), fs::metadata(image.root.join("two"))?.ino());
    for (name, length, end) in [("zeros", (4 << 20) + 3, &b"end"[..]), ("sparse", 3 << 20, b"x")] {
        let content = fs::read(image.root.join(name))?;
        assert!(content.len() == length && content.ends_with(end), "{name}");
        assert!(fs::metadata(image.root.join(name))?.blocks() * 512 < 64 << 10, "{name} takes little space");
    }
    let skipped: Vec<&str> = image.skipped.iter().map(|skipped| &*skipped.entry).collect();
    assert!(skipped.contains(&"var/lib/disk"), "{skipped:?}");
    let mut note = [0; 20];
    if let Ok(length) = rustix::fs::getxattr(image.root.join("noted"), "user.note", &mut note[..]) {
        assert_eq!(&note[..length], b"two\nlines");
    }
    Ok(())
}

#[test]
fn last_file_without_padding_is_accepted() -> TestResult {
    let place = TestStore::new()?;
    let layer = |bytes: usize| {
        let mut archive = Layer::default().file("f", b"four").unfinished();
        archive.truncate(512 + bytes);
        archive
    };
    let digest = TestImage::new(&[layer(4)], Compression::Gzip).put(&place.store)?;
    assert_eq!(fs::read_to_string(place.store.unpack(&digest)?.root.join("f"))?, "four");
    let short = |rule: &EntryRule| matches!(rule, EntryRule::WrongSize { expected: 4, actual: 3 });
    check("one byte short", vec![layer(3)], Compression::Gzip, "f", short)
}

#[test]
fn path_resolution_is_bounded() -> TestResult {
    let place = TestStore::with(ImageLimits { tree_steps: 1_000, ..ImageLimits::default() })?;
    let refused = |title: &str, layers: &[Vec<u8>]| -> TestResult {
        let digest = TestImage::new(layers, Compression::Gzip).put(&place.store)?;
        let error = place.store.unpack(&digest).expect_err(title);
        assert_refused(title, &error, "f", |rule| *rule == EntryRule::TooMuchWork { limit: 1_000 });
        Ok(())
    };
    // Each file costs 7 links of 20 steps.
    let chain = (1..8).fold(Layer::default().folder("d", 0o755), |layer, link| {
        let before = if link == 1 { "d".to_owned() } else { format!("l{}", link - 1) };
        layer.symlink(&format!("l{link}"), &format!("{}{before}", "d/../".repeat(10)))
    });
    let files = (0..20).fold(chain, |layer, number| layer.file(&format!("l7/f{number}"), b""));
    refused("links to links", &one(files))?;
    // 100 opaque marks on a directory with 100 files would need 10,000 steps without a shortcut.
    let lower = (0..100).fold(Layer::default(), |layer, number| layer.file(&format!("d/old{number}"), b""));
    let upper = (0..100).fold(Layer::default(), |layer, number| layer.file(&format!("d/new{number}"), b""));
    let upper = (0..100).fold(upper, |layer, _| layer.file("d/.wh..wh..opq", b""));
    let digest = TestImage::new(&[lower.finish(), upper.finish()], Compression::Gzip).put(&place.store)?;
    let image = place.store.unpack(&digest)?;
    assert_eq!(fs::read_dir(image.root.join("d"))?.count(), 100);
    Ok(())
}

#[test]
fn depth_through_links_is_bounded() -> TestResult {
    // Each link adds 30 levels to the real path.
    let down = "d/".repeat(30);
    let limits = ImageLimits { path_depth: 64, ..ImageLimits::default() };
    let layer = Layer::default().file(&format!("{down}f"), b"").symlink("l", down.trim_end_matches('/'));
    let layer = layer
        .file(&format!("l/{down}f"), b"")
        .symlink("m", &format!("l/{}", down.trim_end_matches('/')))
        .file(&format!("m/{down}f"), b"");
    let place = TestStore::with(limits)?;
    let digest = TestImage::new(&one(layer), Compression::Gzip).put(&place.store)?;
    let error = place.store.unpack(&digest).expect_err("too deep");
    assert_refused("depth by links", &error, "m/", |rule| matches!(rule, EntryRule::TooDeep { found: 65, .. }));
    Ok(())
}

#[test]
fn links_are_resolved_inside_the_image() -> TestResult {
    let place = TestStore::new()?;
    let outside = place.folder.path().to_str().ok_or("a text path")?.to_owned();
    let lower = Layer::default()
        .folder("usr/lib", 0o755)
        .symlink("lib", "usr/lib")
        .symlink("out", &outside)
        .symlink("etc", "/usr");
    let upper = Layer::default()
        .file("lib/a.so", b"library")
        .file("out/canary", b"dead")
        .file("etc/passwd", b"inside")
        .file("out/canary", b"dead again");
    let digest = TestImage::new(&[lower.finish(), upper.finish()], Compression::Gzip).put(&place.store)?;
    let image = place.store.unpack(&digest)?;
    assert_eq!(fs::read_to_string(image.root.join("usr/lib/a.so"))?, "library");
    assert_eq!(fs::read_to_string(image.root.join("usr/passwd"))?, "inside");
    assert_eq!(fs::read_to_string(place.path("canary"))?, "alive");
    let inside = image.root.join(outside.trim_start_matches('/')).join("canary");
    assert_eq!(fs::read_to_string(inside)?, "dead again");
    Ok(())
}

#[test]
fn metadata_is_preserved() -> TestResult {
    let place = TestStore::new()?;
    let layer = Layer::default()
        .folder("./", 0o751)
        .raw(b"su", b'0', 0o4755, b"", 3, b"#!x")
        .folder("closed", 0o500)
        .file("closed/f", b"x")
        .hardlink("same", "su")
        .hardlink("same", "same")
        .symlink("link", "nowhere")
        .hardlink("link2", "link")
        .raw(b"pipe", b'6', 0o620, b"", 0, b"")
        .device("dev/null", b'3', 1, 3)
        .pax(&[
            ("mtime", b"1234.5"),
            ("SCHILY.xattr.user.note", b"hello"),
            ("SCHILY.xattr.user.overlay.opaque", b"y"),
            ("SCHILY.xattr.trusted.x", b"y"),
        ])
        .file("timed", b"");
    let digest = TestImage::new(&one(layer), Compression::Zstd).put(&place.store)?;
    let image = place.store.unpack(&digest)?;
    let look = |name: &str| fs::symlink_metadata(image.root.join(name));
    assert_eq!(look(".")?.mode() & 0o7777, 0o751);
    assert_eq!(look("su")?.mode() & 0o7777, 0o4755);
    assert_eq!(look("closed")?.mode() & 0o7777, 0o500);
    assert_eq!(look("same")?.ino(), look("su")?.ino());
    assert_eq!(look("link2")?.ino(), look("link")?.ino());
    assert!(look("pipe")?.file_type().is_fifo());
    assert_eq!(look("pipe")?.mode() & 0o7777, 0o620);
    assert_eq!((look("timed")?.mtime(), look("timed")?.mtime_nsec()), (1234, 500_000_000));
    assert_eq!(look("su")?.mtime(), 1_000_000_000);
    assert_eq!(look("closed")?.mtime(), 1_000_000_000);
    assert!(look("dev/null").is_err());
    let attributes: Vec<&str> =
        image.skipped.iter().map(|skipped| &skipped.why[..]).filter(|why| why.contains("attributes")).collect();
    if attributes.is_empty() {
        let mut names = vec![0; 1024];
        let length = rustix::fs::listxattr(image.root.join("timed"), &mut names[..])?;
        let own: Vec<&[u8]> = names[..length]
            .split(|b| *b == 0)
            .filter(|name| name.starts_with(b"user.") || name.starts_with(b"trusted."))
            .collect();
        assert_eq!(own, [b"user.note"], "overlayfs marks are dropped");
    }
    fs::set_permissions(image.root.join("closed"), fs::Permissions::from_mode(0o700))?; // Allows the test to clean up.
    assert_eq!(image.skipped[0].entry, "dev/null");
    Ok(())
}
