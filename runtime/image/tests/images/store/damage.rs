//! Images that are damaged, or that cannot be used.

use super::*;

/// Damages a valid layout and checks that loading it fails as expected and leaves no trace.
fn check_damage(title: &str, damage: fn(&Path, &TestImage) -> TestResult, expected: fn(&Error) -> bool) -> TestResult {
    let place = TestStore::new()?;
    let (layout, blobs) = (place.path("layout"), small());
    blobs.write_layout(&layout, "damaged")?;
    damage(&layout, &blobs)?;
    let error = place.store.load(&layout, Some("damaged"), &ImageLimits::default()).expect_err(title);
    assert!(expected(&error), "{title}: {error:?}");
    assert_eq!(place.names_in("blobs/sha256")?, [""; 0], "{title}");
    place.assert_untouched(title)
}

fn rewrite(layout: &Path, name: &str, from: &str, to: &str) -> TestResult {
    let text = fs::read_to_string(layout.join(name))?;
    assert!(text.contains(from), "{name} has no {from}: {text}");
    Ok(fs::write(layout.join(name), text.replace(from, to))?)
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn damaged_layouts_are_refused() -> TestResult {
    check_damage(
        "truncated layer",
        |layout, blobs| Ok(fs::write(blob_in(layout, &blobs.layers[0]), &blobs.layers[0][..50])?),
        |error| matches!(error, Error::WrongSize { actual: 50, .. }),
    )?;
    check_damage(
        "longer layer",
        |layout, blobs| Ok(fs::write(blob_in(layout, &blobs.layers[0]), [&blobs.layers[0][..], b"x"].concat())?),
        |error| matches!(error, Error::WrongSize { .. } | Error::TooLarge { .. }),
    )?;
    check_damage(
        "flipped bit",
        |layout, blobs| {
            let mut layer = blobs.layers[0].clone();
            layer[40] ^= 1;
            Ok(fs::write(blob_in(layout, &blobs.layers[0]), layer)?)
        },
        |error| matches!(error, Error::WrongDigest { .. }),
    )?;
    check_damage(
        "exchanged manifest",
        |layout, blobs| {
            let exchanged = String::from_utf8(blobs.manifest.clone())?.replacen("layers", "lavers", 1);
            Ok(fs::write(blob_in(layout, &blobs.manifest), exchanged)?)
        },
        |error| matches!(error, Error::WrongDigest { .. }),
    )?;
    check_damage(
        "no layer",
        |layout, blobs| Ok(fs::remove_file(blob_in(layout, &blobs.layers[0]))?),
        |error| matches!(error, Error::MissingMember { .. }),
    )?;
    check_damage(
        "a layer that leads out",
        |layout, blobs| {
            let blob = blob_in(layout, &blobs.layers[0]);
            fs::remove_file(&blob)?;
            Ok(symlink("/etc/passwd", blob)?)
        },
        |error| matches!(error, Error::NotAnImage { .. }),
    )?;
    check_damage(
        "no index",
        |layout, _| Ok(fs::remove_file(layout.join("index.json"))?),
        |error| matches!(error, Error::NotAnImage { .. }),
    )?;
    check_damage(
        "no layout",
        |layout, _| Ok(fs::remove_file(layout.join("oci-layout"))?),
        |error| matches!(error, Error::NotAnImage { .. }),
    )?;
    check_damage(
        "newer layout",
        |layout, _| rewrite(layout, "oci-layout", "1.0.0", "2.0.0"),
        |error| matches!(error, Error::NotAnImage { .. }),
    )?;
    check_damage(
        "no JSON",
        |layout, _| rewrite(layout, "index.json", "{", "["),
        |error| matches!(error, Error::Metadata { what: "index", .. }),
    )?;
    check_damage(
        "other digest",
        |layout, _| rewrite(layout, "index.json", "sha256:", "sha512:"),
        |error| matches!(error, Error::Metadata { .. } | Error::InvalidDigest(_)),
    )?;
    check_damage(
        "escaping digest",
        |layout, blobs| {
            rewrite(layout, "index.json", &Digest::of(&blobs.manifest).hex(), &format!("{:.>64}", "/../../x"))
        },
        |error| matches!(error, Error::Metadata { .. } | Error::InvalidDigest(_)),
    )?;
    check_damage(
        "empty folder",
        |layout, _| {
            fs::remove_dir_all(layout)?;
            Ok(fs::create_dir(layout)?)
        },
        |error| matches!(error, Error::NotAnImage { .. }),
    )?;
    check_damage(
        "a text",
        |layout, _| {
            fs::remove_dir_all(layout)?;
            Ok(fs::write(layout, "not an image at all ".repeat(100))?)
        },
        |error| matches!(error, Error::NotAnImage { .. }),
    )?;
    check_damage(
        "an empty file",
        |layout, _| {
            fs::remove_dir_all(layout)?;
            Ok(fs::write(layout, "")?)
        },
        |error| matches!(error, Error::NotAnImage { .. }),
    )?;
    check_damage("nothing", |layout, _| Ok(fs::remove_dir_all(layout)?), |error| matches!(error, Error::Io { .. }))
}

/// Checks that an image with correct digests but unusable metadata is refused.
fn check_metadata(title: &str, change: fn(&mut TestImage) -> TestResult, expected: fn(&Error) -> bool) -> TestResult {
    let place = TestStore::new()?;
    let mut blobs = small();
    change(&mut blobs)?;
    blobs.write_layout(&place.path("layout"), "odd")?;
    let error = place.store.load(&place.path("layout"), None, &ImageLimits::default()).expect_err(title);
    assert!(expected(&error), "{title}: {error:?}");
    place.assert_untouched(title)
}

fn in_manifest(blobs: &mut TestImage, from: &str, to: &str) -> TestResult {
    let text = String::from_utf8(blobs.manifest.clone())?;
    assert!(text.contains(from), "{text}");
    blobs.manifest = text.replace(from, to).into_bytes();
    Ok(())
}

/// Changes the config, and its descriptor in the manifest.
fn in_config(blobs: &mut TestImage, from: &str, to: &str) -> TestResult {
    let old = descriptor("application/vnd.oci.image.config.v1+json", &blobs.config).to_string();
    let text = String::from_utf8(blobs.config.clone())?;
    assert!(text.contains(from), "{text}");
    blobs.config = text.replace(from, to).into_bytes();
    let new = descriptor("application/vnd.oci.image.config.v1+json", &blobs.config).to_string();
    in_manifest(blobs, &old, &new)
}

#[test]
fn unusable_metadata_is_refused() -> TestResult {
    let unusable = |error: &Error| matches!(error, Error::Unusable { .. });
    check_metadata("schema 1", |blobs| in_manifest(blobs, r#""schemaVersion":2"#, r#""schemaVersion":1"#), unusable)?;
    check_metadata("unknown layer", |blobs| in_manifest(blobs, "tar+gzip", "tar+lzma"), unusable)?;
    check_metadata("artifact", |blobs| in_manifest(blobs, "image.config.v1", "image.cake.v1"), unusable)?;
    check_metadata(
        "negative size",
        |blobs| in_manifest(blobs, r#""size":"#, r#""size":-"#),
        |error| matches!(error, Error::Metadata { .. }),
    )?;
    check_metadata(
        "another machine",
        |blobs| in_config(blobs, crate::image_support::architecture(), "s390x"),
        unusable,
    )?;
    check_metadata("another system", |blobs| in_config(blobs, "linux", "windows"), unusable)?;
    check_metadata(
        "another content",
        |blobs| {
            let layer = Digest::of(&Layer::default().file("bin/app", b"#!/bin/sh\n").finish()).hex();
            in_config(blobs, &layer, &"0".repeat(64))
        },
        |error| matches!(error, Error::WrongDiffId { .. }),
    )?;
    check_metadata(
        "too few contents",
        |blobs| {
            let layer = Digest::of(&Layer::default().file("bin/app", b"#!/bin/sh\n").finish());
            in_config(blobs, &format!("\"{layer}\""), "")
        },
        unusable,
    )?;
    let unknown_user = |error: &Error| matches!(error, Error::UnknownUser { .. });
    check_metadata("unknown user", |blobs| in_config(blobs, r#""Cmd""#, r#""User":"web","Cmd""#), unknown_user)?;
    check_metadata("stop signal", |blobs| in_config(blobs, r#""Cmd""#, r#""StopSignal":"SIGNONE","Cmd""#), unusable)
}

#[test]
fn too_many_layers_are_refused() -> TestResult {
    let place = TestStore::new()?;
    let layers: Vec<Vec<u8>> =
        (0..128).map(|number| Layer::default().file(&format!("f{number}"), b"").finish()).collect();
    let error = TestImage::new(&layers, Compression::Gzip).put(&place.store).map(|digest| place.store.unpack(&digest));
    assert!(matches!(error, Ok(Err(Error::Unusable { .. }))));
    Ok(())
}
