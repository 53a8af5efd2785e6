//! State folders and backups of a release, opened by today's executable. Its `make.sh` stored the expected values.

use serde_json::Value;

use super::super::support::cli::{field, text};
use super::cluster::ReleasedCluster;
use super::json::changed_values;
use super::{Release, after_upgrade_steps, utf8, words};
use crate::eventually;
use crate::support::cli::Cli;

/// These fields depend on which controller leads, or on how long the node has been silent. `file` may be formatted anew.
const VARIES: [&str; 12] = [
    "controller",
    "dashboard",
    "leader",
    "leading",
    "role",
    "term",
    "behind",
    "feature_level",
    "liveness",
    "load_age_ms",
    "unplaced",
    "file",
];

/// A restore starts a new incarnation with one member, and skips the generations that may have been used.
const CHANGED_BY_A_RESTORE: [&str; 4] = ["generation", "incarnation", "members", "members_up"];

pub fn three_controllers_form_a_quorum_and_give_the_same_answers(release: Release) {
    let cluster = ReleasedCluster::from_state(release);
    check_answers(&cluster, &VARIES);
    let level = |members: &Value| members["feature_level"].as_u64().expect("a number");
    assert!(level(&cluster.cli.json(&["member", "list"])) >= level(&release.json("data/answers/member-list.json")));
    check_events(&cluster);
    check_audit_log(&cluster);
    check_that_applying_changes_nothing(&cluster);

    // This needs every member to answer, and the leader to open every secret.
    cluster.cli.json(&["member", "rotate-key"]);
    cluster.end();
}

pub fn replicas_get_their_secrets_and_volumes_and_a_volume_backup_restores(release: Release) {
    let mut cluster = ReleasedCluster::from_state(release);
    cluster.start_agent();
    check_mounts(&cluster, "on the node");
    check_app_log(&cluster);

    cluster.cli.json(&["volume", "restore", "data", utf8(&release.path("data/volume.ext4.zst"))]);
    until_store_prints(&cluster, "print /data/row", "in the backup");
    cluster.end();
}

pub fn a_backup_restores_the_cluster(release: Release) {
    let mut cluster = ReleasedCluster::from_backup(release);
    check_answers(&cluster, &[&VARIES[..], &CHANGED_BY_A_RESTORE].concat());
    assert_eq!(cluster.cli.json(&["image", "inspect", "app"])["stored"], true);
    check_that_applying_changes_nothing(&cluster);

    // The node's certificate is accepted only if the backup had the cluster's authority.
    cluster.start_agent();
    check_mounts(&cluster, "on the node");
    cluster.end();
}

fn check_answers(cluster: &ReleasedCluster, ignored: &[&str]) {
    let mut differences = Vec::new();
    for (command, released) in cluster.release.outputs("data/answers") {
        differences.extend(changed_values(&command, &released, &cluster.cli.json(&words(&command)), ignored));
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

/// The history is bounded by the number of events, not by their age.
fn check_events(cluster: &ReleasedCluster) {
    let lines = cluster.release.text("data/events.jsonl.zst");
    let released: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).expect("a line is JSON")).collect();
    assert!(released.len() > 100);
    let mut today = cluster.cli.json_lines(&["events"]);
    today.truncate(released.len());
    assert_eq!(changed_values("events", &released.into(), &today.into(), &[]), Vec::<String>::new());
}

fn check_audit_log(cluster: &ReleasedCluster) {
    let Some(lines) = cluster.release.optional_text("data/audit.jsonl.zst") else { return };
    assert_eq!(lines.lines().count(), 100);
    let today = cluster.cli.json_lines(&["audit"]);
    for line in lines.lines() {
        let released: Value = serde_json::from_str(line).expect("a line is JSON");
        assert!(today.iter().rev().any(|record| changed_values("audit", &released, record, &[]).is_empty()), "{line}");
    }
}

fn check_app_log(cluster: &ReleasedCluster) {
    let Some(released) = cluster.release.optional_text("data/store.log") else { return };
    let today = text(&cluster.cli.run(&words("logs store --all --timestamps")).stdout);
    assert!(released.contains("started") && today.starts_with(&released), "{released}\nis now\n{today}");
}

/// The digest of a spec decides whether replicas are replaced: one that changes with an upgrade would restart every app.
///
/// Apps of releases before the previous one get today's defaults with their first `apply`.
pub fn check_that_applying_changes_nothing(cluster: &ReleasedCluster) {
    let printed =
        cluster.release.outputs("data/answers").into_iter().filter(|(command, _)| command.starts_with("get "));
    let files = printed.map(|(_, output)| field(&output, "file")).chain([cluster.release.text("apps.yaml")]);
    for file in files {
        if cluster.release != Release::PREVIOUS {
            cluster.cli.apply(&after_upgrade_steps(&cluster.cli, &file), &[]);
        }
        check_that_file_changes_nothing(cluster, &cluster.cli, &file);
    }
}

pub fn check_that_file_changes_nothing(cluster: &ReleasedCluster, user: &Cli, file: &str) {
    let upgraded = after_upgrade_steps(&cluster.cli, file);
    let applied = user.apply(&upgraded, &[]);
    // If the feature level has risen meanwhile, the file was written for the earlier one.
    let is_outdated = upgraded != after_upgrade_steps(&cluster.cli, file);
    let rows = applied.as_array().expect("a list");
    let is_as_expected =
        |row: &serde_json::Value| row["changed"] == false || (is_outdated && row["app"] == "everything");
    assert!(!rows.is_empty() && rows.iter().all(is_as_expected), "{applied}");
}

/// `row` is the text in the volume of the app `store`.
pub fn check_mounts(cluster: &ReleasedCluster, row: &str) {
    until_store_prints(cluster, "print /data/row", row);
    until_store_prints(cluster, "print /run/secrets/key", "the key");
    until_store_prints(cluster, "variables", "PASSWORD=password 2");
    until_store_prints(cluster, "print /etc/store.conf", "size = 3");
}

fn until_store_prints(cluster: &ReleasedCluster, arguments: &str, expected: &str) {
    until_prints(cluster, "default", "store", arguments, expected);
}

/// Runs the program of `app.c` in a replica of the app, until it prints this line.
pub fn until_prints(cluster: &ReleasedCluster, tenant: &str, app: &str, arguments: &str, expected: &str) {
    eventually(|| {
        let replicas = cluster.cli.rows(&["replicas", app, "--tenant", tenant]);
        let replica = replicas.iter().find(|row| row["ready"] == true).ok_or(format!("{replicas:?}"))?;
        let command = format!("exec {} --tenant {tenant} -- /app {arguments}", field(replica, "id"));
        let output = cluster.cli.run(&words(&command));
        let is_printed = text(&output.stdout).lines().any(|line| line == expected);
        if is_printed { Ok(()) } else { Err(format!("`{arguments}` did not print {expected}: {output:?}")) }
    });
}
