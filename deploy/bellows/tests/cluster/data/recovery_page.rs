//! Creates each situation of `docs/backup.md` and `docs/reference/recovery.md`, and runs the commands of its section.

use std::process::Command;

use super::*;
use crate::sleeper;

const PAGES: [&str; 2] =
    [include_str!("../../../../../docs/backup.md"), include_str!("../../../../../docs/reference/recovery.md")];

const BACKUP_UNIT: &str = include_str!("../../../../systemd/bellows-backup.service");

/// Makes m1 look like an installed server, and answers the prompts.
const PRELUDE: &str = r#"
bellows() {
    case "$1 ${2-}" in
    'backup '*) echo "$PASSPHRASE" | "$BELLOWS" "$@" --passphrase-stdin ;;
    'restore --volumes') echo "$PASSPHRASE" | "$BELLOWS" "$@" --passphrase-stdin ;;
    'install controller') systemctl start bellows-controller ;;
    'restore '*) echo "$PASSPHRASE" | "$BELLOWS" "$@" --passphrase-stdin --state "$STATE" ;;
    'member recover') "$BELLOWS" "$@" --state "$STATE" ;;
    *) "$BELLOWS" "$@" ;;
    esac
}
systemctl() {
    case "$*" in
    'stop bellows-controller') "$BELLOWS" local --name "$CLUSTER" kill m1 -9 ;;
    'start bellows-controller') "$BELLOWS" local --name "$CLUSTER" restart m1 ;;
    'start bellows-backup') run_backup_unit ;;
    'enable --now bellows-backup.timer' | daemon-reload) ;;
    *) false ;;
    esac
}
setting() { echo "$UNIT" | cat - etc/systemd/system/bellows-backup.service.d/* 2>/dev/null | sed -n "s/^$1=//p"; }
run_backup_unit() (
    set -a
    eval "$(setting Environment | grep -v CREDENTIAL)"
    [ ! -e etc/bellows-backup.env ] || . ./etc/bellows-backup.env
    eval "$(setting ExecStart)" <"$(setting StandardInput | cut -d: -f2)"
    afterwards=$(setting ExecStopPost)
    cd "$(setting WorkingDirectory)"
    eval "$afterwards"
)
"#;

fn sections() -> impl Iterator<Item = (&'static str, Vec<&'static str>)> {
    PAGES.into_iter().flat_map(|page| page.split("\n## ").skip(1)).map(|section| {
        let blocks = section.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
        (section.lines().next().expect("a heading"), blocks.collect())
    })
}

impl DataCluster {
    /// Runs one block of commands of a section, and returns all that they print.
    pub(super) fn follow(&self, heading: &str, block: usize) -> String {
        let (_, blocks) = sections().find(|(found, _)| *found == heading).expect("the page has this section");
        let passphrase = std::fs::read_to_string(self.file("etc/bellows-backup.passphrase"));
        let passphrase = passphrase.as_deref().map_or(PASSPHRASE, str::trim);
        std::fs::create_dir_all(self.file("etc")).expect("writable");
        let output = Command::new("sh")
            .args(["-ec", &format!("exec 2>&1{PRELUDE}{}", self.with_own_paths(blocks[block]))])
            .envs([("BELLOWS", BELLOWS), ("PASSPHRASE", passphrase), ("CLUSTER", &self.local.name)])
            .envs([("RESTIC_PASSWORD", passphrase), ("RESTIC_CACHE_DIR", &self.file("cache"))])
            .env("UNIT", self.with_own_paths(BACKUP_UNIT))
            .env("BELLOWS_CREDENTIAL", field(&self.local.up, "credential"))
            .env("STATE", self.on_host("m1", "controller"))
            .current_dir(self.work.path())
            .stdin(Stdio::null())
            .output()
            .expect("a shell");
        assert!(output.status.success(), "{}{}", blocks[block], text(&output.stdout));
        text(&output.stdout)
    }

    /// Moves the server's folders and the remote repository into the test's folder.
    fn with_own_paths(&self, commands: &str) -> String {
        commands
            .replace("/etc/", &self.file("etc/"))
            .replace("/var/backups/bellows", &self.file("backups"))
            .replace("sftp:backup@vault.example.com:/srv/restic", &self.file("repository"))
            .replace("/usr/local/bin/bellows", BELLOWS)
    }
}

#[test]
fn every_block_of_the_page_is_run() {
    let source = concat!(include_str!("recovery_page.rs"), include_str!("backup_folders.rs"));
    // The test of the quickstart runs the section that needs its cluster.
    for (heading, blocks) in sections().filter(|(heading, _)| *heading != "Practise a restore") {
        for block in 0..blocks.len() {
            assert!(
                source.contains(&format!("follow({heading:?}, {block})")),
                "no test runs block {block} of {heading:?}"
            );
        }
    }
}

#[test]
fn a_volume_is_restored_repaired_and_moved() {
    let cluster = DataCluster::with_database(&[]);
    cluster.follow("Save only the cluster or one volume", 0);
    cluster.write("second");
    cluster.follow("Restore a volume", 0);
    cluster.until_serves("n1", "first");
    cluster.until_orphans(&["replaced/default/data/n1"]);
    cluster.follow("Restore a volume", 1);
    cluster.until_serves("n1", "first second");
    cluster.until_orphans(&["replaced/default/data/n1"]);
    cluster.cli.json(&["orphan", "rm", "replaced/default/data"]);
    cluster.until_orphans(&[]);

    cluster.follow("A volume is read-only", 0);
    cluster.until_serves("n1", "first second");

    cluster.follow("A node's disk is full", 0);
    cluster.until_serves("n2", "first second");
    cluster.until_orphans(&[]);
    let left = std::fs::read_dir(cluster.on_host("n1", "agent/volumes")).expect("it exists").flatten();
    assert_eq!(left.filter(|entry| entry.metadata().is_ok_and(|file| file.len() > 1 << 20)).count(), 0);
    cluster.local.down();
}

#[test]
fn a_lost_node_returns_with_outdated_data() {
    let cluster = DataCluster::with_database(&[]);
    cluster.follow("Save only the cluster or one volume", 0);
    cluster.local.json("kill", &["n1", "-9", "--what", "agent"]);
    cluster.until_node_is("n1", "down");
    let printed = cluster.follow("Restore a volume whose node is lost", 0);
    assert!(printed.contains("warning") && printed.contains("n1"), "{printed}");
    cluster.until_serves("n2", "first");
    cluster.write("second");

    cluster.local.json("restart", &["n1"]);
    cluster.until_orphans(&["replaced/default/data/n1"]);
    assert!(cluster.cli.rows(&["orphan", "ls"])[0]["expires_unix_ms"].is_null());
    eventually(|| cluster.local.replica_processes("n1").first().cloned().map_or(Ok(()), Err));
    cluster.until_serves("n2", "first second");

    for (adopted, left, rows) in [("n1", "n2", "first"), ("n2", "n1", "first second")] {
        cluster.cli.json(&["orphan", "adopt", &format!("replaced/default/data/{adopted}")]);
        cluster.until_serves(adopted, rows);
        cluster.until_orphans(&[&format!("replaced/default/data/{left}")]);
        assert!(cluster.cli.rows(&["orphan", "ls"])[0]["expires_unix_ms"].is_null());
    }
    cluster.follow("Restore a volume whose node is lost", 1);
    cluster.until_orphans(&[]);
    cluster.local.down();
}

#[test]
fn a_removed_server_brings_back_its_volume() {
    let cluster = DataCluster::with_database(&[]);
    let command_line = cluster.stop_server("n1");
    let printed = cluster.follow("A server is removed and comes back", 0);
    assert_eq!(printed.matches("default/data").count(), 2, "{printed}");

    let _agent = cluster.join_again("n1", &command_line);
    cluster.until_serves("n1", "first");
    cluster.local.down();
}

#[test]
fn a_move_over_a_slow_link_is_cancelled() {
    let cluster = DataCluster::with_database(&[]);
    assert_eq!(shell(&cluster.cli, "db", "dd if=/dev/urandom of=/data/large bs=1M count=8 2>/dev/null"), "");
    cluster.local.json("slow", &["n2", "--rate", "500kbit"]);
    assert_eq!(cluster.cli.json(&["volume", "move", "data", "n2", "--detach"])["operation"], 1);
    cluster.cli.fails(&["volume", "move", "data", "n2"], "bellows operation cancel 1");
    cluster.follow("A move or a restore does not end", 0);
    cluster.local.json("heal", &[]);
    cluster.until_serves("n1", "first");
    cluster.until_orphans(&[]);
    cluster.local.down();
}

#[test]
fn a_surviving_controller_is_recovered() {
    let cluster = DataCluster::with_database(&["--controllers", "3"]);
    for lost in ["m2", "m3"] {
        cluster.local.json("kill", &[lost, "-9"]);
    }
    cluster.follow("Most controllers are lost", 0);
    ["n1", "n2"].into_iter().for_each(|node| cluster.until_node_is(node, "up"));
    cluster.cli.json(&["volume", "move", "data", "n2"]);
    cluster.until_serves("n2", "first");
    cluster.local.down();
}

#[test]
fn apps_from_after_the_backup_are_adopted_and_removed() {
    let cluster = DataCluster::up(&["--agents", "2"]);
    cluster.back_up();
    cluster.apply_on_n1(&database(""));
    cluster.write("first");
    cluster.cli.apply(&sleeper("test", 1), WAIT);
    let replica = field(&cluster.cli.replicas("db")[0], "id");
    cluster.lose_controller();

    cluster.follow("Restore the cluster", 0);
    cluster.until_orphans(&["app/default/db", "app/default/test", "volume/default/data/n1"]);
    let backup = ["backup", "--all", &cluster.file("backups"), "--passphrase-stdin"];
    let incomplete = cluster.cli.run_with_input(&backup, PASSPHRASE);
    let message = text(&incomplete.stderr);
    assert!(!incomplete.status.success() && message.contains("default/data: it is the orphan"), "{message}");
    cluster.follow("Check the restored cluster", 0);
    cluster.until_orphans(&[]);
    cluster.until_serves("n1", "first");
    assert_eq!(field(&cluster.cli.replicas("db")[0], "id"), replica);
    cluster.cli.json(&["restart", "db", "--wait"]);
    cluster.until_serves("n1", "first");
    cluster.local.down();
}
