//! A tree from shared layers equals the one from packed layers, whatever surrounded those layers before.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::TestRunner;

use super::*;

fn layer() -> impl Strategy<Value = Vec<u8>> {
    let folder = prop::sample::select(vec!["", "d/", "d/e/", "etc/", "link/"]);
    let entry = (0..10_u8, folder, prop::sample::select(vec!["f", "passwd"]), any::<u8>());
    let add = |layer: Layer, (kind, folder, name, byte): (u8, &str, &str, u8)| {
        let path = format!("{folder}{name}");
        match kind {
            0 => layer.file(&format!("{folder}.wh.{name}"), b""),
            1 => layer.file(&format!("{folder}.wh..wh..opq"), b""),
            2 => layer.symlink("link", ["d", "etc"][usize::from(byte % 2)]),
            3 => layer.folder(&path, 0o750),
            4 => layer.file("d/f", &[byte]).hardlink(&path, "d/f"),
            5 => layer.device(&path, b'4', 1, 1),
            6 => layer.raw(path.as_bytes(), b'6', 0o640, b"", 0, b""),
            7 => layer.pax(&[("uid", b"7"), ("mtime", b"5.25"), ("SCHILY.xattr.user.a", &[byte])]).file(&path, &[byte]),
            _ => layer.file(&path, &[byte]),
        }
    };
    prop::collection::vec(entry, 0..8).prop_map(move |entries| entries.into_iter().fold(Layer::default(), add).finish())
}

fn describe(path: &Path) -> std::io::Result<String> {
    let found = path.symlink_metadata()?;
    let content = match found.file_type() {
        kind if kind.is_symlink() => path.read_link()?.display().to_string(),
        kind if kind.is_file() => format!("{:?}", fs::read(path)?),
        kind if kind.is_dir() => {
            let child = |entry: fs::DirEntry| Ok((entry.file_name(), describe(&entry.path())?));
            format!(
                "{:?}",
                fs::read_dir(path)?.map(|entry| child(entry?)).collect::<std::io::Result<BTreeMap<_, _>>>()?
            )
        }
        _ => String::new(),
    };
    let mut value = [0];
    let attribute = rustix::fs::lgetxattr(path, "user.a", &mut value).map(|_| value);
    Ok(format!("{:o} {} {:?} {attribute:?} {content}", found.mode(), found.uid(), found.modified()?))
}

#[test]
fn shared_and_packed_layers_give_the_same_tree() -> TestResult {
    let images = prop::collection::vec(prop::collection::vec(0..4_usize, 1..5), 4);
    let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(150) };
    TestRunner::new(config).run(&(prop::collection::vec(layer(), 4), images), |(layers, images)| {
        let test = TestStore::in_memory().expect("a temporary store");
        let node = test.store.clone().for_node();
        for order in images {
            let image = TestImage::new(&Vec::from_iter(order.iter().map(|at| layers[*at].clone())), Compression::Plain);
            let alone = TestStore::in_memory().expect("a temporary store");
            let expected = alone.store.unpack(&image.put(&alone.store)?)?;
            download(&node, &image)?;
            let shared = node.unpack(&image.digest())?;
            node.collect_garbage(PACKED_LAYERS)?;
            prop_assert_eq!(describe(&shared.root)?, describe(&expected.root)?);
            prop_assert_eq!(shared.skipped, expected.skipped);
        }
        prop_assert_eq!(node.check_integrity()?.damaged_trees, []);
        Ok(())
    })?;
    Ok(())
}
