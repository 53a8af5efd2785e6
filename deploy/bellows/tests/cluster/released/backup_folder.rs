//! The folder that `bellows backup --all` of a release has written. From version 0.4 on.

use super::cluster::ReleasedCluster;
use super::stored::{check_mounts, check_that_applying_changes_nothing};
use super::{Release, compose, utf8};

pub fn everything_is_restored_onto_a_new_server(release: Release) {
    let backups = tempfile::tempdir().expect("a temporary folder");
    release.unpack("backups", backups.path());
    let mut cluster = ReleasedCluster::restore(release, &["--new-servers", utf8(backups.path())]);
    check_that_applying_changes_nothing(&cluster);

    // The new node has nothing, so its images and volumes come from the backup.
    cluster.join_new_agent();
    let restored = cluster.cli.json(&["restore", "--volumes", utf8(backups.path())]);
    assert_eq!(restored["restored"].as_array().map(Vec::len), Some(4), "{restored}");
    check_mounts(&cluster, "in the folder");
    compose::check_services(&cluster, "in the folder");

    // The release has recorded this request before the backup.
    let audit = cluster.cli.json_lines(&["audit"]);
    assert!(audit.iter().any(|record| record.to_string().contains("revoked-1")), "{audit:?}");
    cluster.end();
}
