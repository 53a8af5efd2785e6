//! Users and groups with ids above 65535.

use std::os::unix::fs::MetadataExt;

use super::*;

const PASSWD: &[u8] = b"app:x:70000:100000:\xff70000:/srv:\nsmall:x:34045:1::/:\nlarge:x:80000:1::/:\n";

fn image(user: &str) -> TestImage {
    let owned = |layer: Layer, uid: &[u8], gid: &[u8]| layer.pax(&[("uid", uid), ("gid", gid)]);
    let layer = Layer::default().file("etc/passwd", PASSWD).file("etc/group", b"staff:x:90000:app\n");
    let layer = owned(layer, b"70000", b"100000").folder("srv", 0o2700);
    let layer = owned(layer, b"70000", b"100000").raw(b"srv/large", b'0', 0o6700, b"", 0, b"");
    let layer = owned(layer, b"65535", b"100000").raw(b"srv/mixed", b'0', 0o6750, b"", 0, b"");
    TestImage::with_config(&[layer.finish()], Compression::Plain, serde_json::json!({"User": user}))
}

#[test]
fn user_files_and_accounts_get_the_same_ids() -> TestResult {
    needs::root();
    let place = TestStore::new()?;
    for spec in ["app", "70000"] {
        let image = place.store.unpack(&image(spec).put(&place.store)?)?;
        let user = &image.config.user;
        assert_eq!((user.uid, user.gid, &user.groups[..], &*user.home), (40_036, 38_054, &[44_045][..], "/srv"));
        assert_eq!(image.user(spec)?, *user);
        for (path, uid, mode) in [("srv", 40_036, 0o2700), ("srv/large", 40_036, 0o700), ("srv/mixed", 65_535, 0o4750)]
        {
            let found = image.root.join(path).metadata()?;
            assert_eq!((found.uid(), found.gid(), found.mode() & 0o7777), (uid, 38_054, mode), "{path}");
        }
        let mapped = b"app:x:40036:38054:\xff70000:/srv:\nsmall:x:34045:1::/:\nlarge:x:80000:1::/:\n";
        assert_eq!(fs::read(image.root.join("etc/passwd"))?, mapped);
        assert_eq!(fs::read(image.root.join("etc/group"))?, b"staff:x:44045:app\n");
    }
    assert_eq!(place.store.for_node().check_integrity()?.damaged_trees, []);
    Ok(())
}

#[test]
fn a_user_that_would_become_another_account_is_refused_at_load() -> TestResult {
    let place = TestStore::new()?;
    for (user, is_accepted) in
        [("large", false), ("80000", false), ("0:105991", false), ("small", true), ("1000660000", true)]
    {
        image(user).write_layout(&place.path("layout"), "1")?;
        match place.store.load(&place.path("layout"), None, &ImageLimits::default()) {
            Ok(_) => assert!(is_accepted, "{user}"),
            Err(error) => assert!(!is_accepted && error.to_string().contains("up to 65535"), "{user}: {error}"),
        }
    }
    Ok(())
}
