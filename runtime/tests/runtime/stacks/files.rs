//! Mounted files, secrets and folders.

use std::path::Path;

use bellows_runtime::ContainerSpec;
use bellows_runtime::mount_spec::{MountSource, MountedEntry, MountedEntryKind, MountedFile, MountedFolder};

use super::{MIB, ShellNode, mount};

fn file(content: &[u8]) -> MountedFile {
    MountedFile { content: content.into(), mode: 0o750, owner: (33, 44) }
}

fn file_entry(path: &str, content: &[u8]) -> MountedEntry {
    MountedEntry { path: path.into(), kind: MountedEntryKind::File { content: content.into(), mode: 0o750 } }
}

fn link_entry(path: &str, target: &Path) -> MountedEntry {
    MountedEntry { path: path.into(), kind: MountedEntryKind::Link { target: target.into() } }
}

fn folder(entries: Vec<MountedEntry>) -> MountSource {
    MountSource::Folder(MountedFolder { entries, owner: (33, 44) })
}

#[test]
fn files_and_secrets_have_one_link_and_any_content() {
    let shell = ShellNode::start();
    let mounts = vec![
        mount("/etc/cron.d/job", MountSource::File(file(b"\0\xff"))),
        mount("/tool", MountSource::File(file(bellows_runtime::launch::PAYLOAD))),
        mount("/run/secrets", MountSource::Secrets(vec![("key".into(), file(b"old"))])),
    ];
    let spec = ContainerSpec { mounts, idle: true, ..shell.spec("app", 33) };
    shell.runtime().launch(&spec).expect("launched");
    let look = "stat -c '%h %a %u %g' /etc/cron.d/job /run/secrets/key";
    assert_eq!(shell.exec(&spec, look), "1 750 33 44\n".repeat(2));
    shell.runtime().replace_secret(&spec.id, (Path::new("/run/secrets"), "key"), &file(b"new")).expect("replaced");
    assert_eq!(shell.exec(&spec, look), "1 750 33 44\n".repeat(2));
    assert_eq!(shell.exec(&spec, "/tool exit 0; od -An -tx1 /etc/cron.d/job; ls /dev/mqueue"), " 00 ff\n");
    assert!(shell.exec(&spec, "! touch /tool").contains("Read-only"));
}

#[test]
fn a_folder_is_read_only_and_has_other_mounts_below_it() {
    let shell = ShellNode::start();
    let mut entries = vec![
        file_entry("bin/run", b"#!/bin/sh\necho ran"),
        MountedEntry { path: "bin".into(), kind: MountedEntryKind::Folder { mode: 0o500 } },
        link_entry("start", Path::new("bin/run")),
    ];
    entries.extend((0..1024).map(|number| file_entry(&format!("many/{number}"), &[7; 1024])));
    let mounts = vec![
        mount("/app", folder(entries)),
        mount("/app/bin/new", MountSource::File(file(b"below\n"))),
        mount("/app/var/cache", MountSource::Tmpfs { size_bytes: MIB }),
    ];
    let spec = ContainerSpec { mounts, working_dir: "/app".into(), ..shell.spec("app", 33) };
    let log = shell.run(&spec, "./start; cat bin/new; cat many/* | wc -c; touch var/cache/x; ! touch x 2>&1");
    assert_eq!(log, ["ran", "below", "1048576", "touch: x: Read-only file system"]);
    let log = shell.run(&spec, "stat -c '%a %u %g' . many bin bin/run start");
    assert_eq!(log, ["755 33 44", "755 33 44", "500 33 44", "750 33 44", "777 33 44"]);
}

#[test]
fn entries_outside_of_the_folder_are_refused() {
    let shell = ShellNode::start();
    let outside = shell.image.join("outside");
    for entries in [
        vec![file_entry("../x", b"")],
        vec![file_entry("", b"")],
        vec![file_entry(&outside.to_string_lossy(), b"")],
        vec![link_entry("link", &shell.image), file_entry("link/outside", b"")],
        vec![link_entry("link", &outside), file_entry("link", b"")],
    ] {
        let spec = ContainerSpec { mounts: vec![mount("/app", folder(entries))], ..shell.spec("app", 0) };
        assert!(shell.refusal(&spec).contains("cannot create its entry"));
        assert!(!outside.exists());
    }
}
