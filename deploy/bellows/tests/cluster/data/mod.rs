//! Data survives faults and the procedures of the manual, and changes are whole or absent.

mod apply;
mod backup_files;
mod backup_folders;
mod image_volumes;
mod recovery_page;
mod restores;
mod transfers;

use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::support::cli::{BELLOWS, BackgroundProcess, Cli, field, text};
use crate::support::local_cluster::{self, Local};
use crate::support::machine;
use crate::together::shell;
use crate::{app, eventually, load_busybox};

const WAIT: &[&str] = &["--wait", "--timeout", "50s"];
const PASSPHRASE: &str = "correct horse";

/// Hosts with disks of their own, and a folder for backups.
struct DataCluster {
    local: Local,
    cli: Cli,
    work: tempfile::TempDir,
}

/// Returns an app file with the volume `data`. Its process exits on SIGTERM.
fn database(more: &str) -> String {
    let volume = format!("volumes: [{{name: data, path: /data, size: 16Mi}}]\n{more}");
    app("db", "[sleep, '100000']", &volume).replace("memory: 16Mi", "memory: 64Mi")
}

fn utf8(path: &Path) -> &str {
    path.to_str().expect("temporary paths are text")
}

impl DataCluster {
    #[track_caller]
    fn up(arguments: &[&str]) -> Self {
        machine(&["busybox", "nft", "mkfs.ext4"]);
        let local = Local::up(arguments);
        load_busybox(&local.cli);
        Self { cli: local.cli.clone(), local, work: tempfile::tempdir().expect("a temporary folder") }
    }

    /// Starts n1 and n2, and the app `db` on n1 with the row `first`.
    #[track_caller]
    fn with_database(arguments: &[&str]) -> Self {
        let cluster = Self::up(&[&["--agents", "2"], arguments].concat());
        cluster.apply_on_n1(&database(""));
        cluster.write("first");
        cluster
    }

    fn apply_on_n1(&self, yaml: &str) {
        self.cli.json(&["cordon", "n2"]);
        self.cli.apply(yaml, WAIT);
        self.cli.json(&["uncordon", "n2"]);
    }

    fn write(&self, row: &str) {
        assert_eq!(shell(&self.cli, "db", &format!("echo {row} >>/data/rows; busybox sync -f /data")), "");
    }

    /// Waits until the only reachable replica of `db` runs on this node and has exactly these rows.
    #[track_caller]
    fn until_serves(&self, node: &str, rows: &str) {
        eventually(|| {
            let nodes: Vec<_> = self
                .cli
                .replicas("db")
                .iter()
                .filter(|row| row["unknown"] == false)
                .map(|row| field(row, "node"))
                .collect();
            let found = shell(&self.cli, "db", "cat /data/rows").split_whitespace().collect::<Vec<_>>().join(" ");
            if nodes == [node] && found == rows { Ok(()) } else { Err(format!("{nodes:?} serve {found}")) }
        });
    }

    /// Waits until the ids of the orphans begin like these, in this order.
    #[track_caller]
    fn until_orphans(&self, expected: &[&str]) {
        eventually(|| {
            let ids: Vec<_> = self.cli.rows(&["orphan", "ls"]).iter().map(|row| field(row, "orphan")).collect();
            let same = ids.len() == expected.len() && ids.iter().zip(expected).all(|(id, start)| id.starts_with(start));
            if same { Ok(()) } else { Err(format!("the orphans are {ids:?}")) }
        });
    }

    #[track_caller]
    fn until_node_is(&self, node: &str, liveness: &str) {
        eventually(|| {
            let rows = self.cli.rows(&["nodes"]);
            let found = rows.iter().any(|row| row["node"] == node && row["liveness"] == liveness);
            if found { Ok(()) } else { Err(format!("{rows:?}")) }
        });
    }

    fn file(&self, name: &str) -> String {
        utf8(&self.work.path().join(name)).to_owned()
    }

    /// Returns a path in a host's folder.
    fn on_host(&self, host: &str, path: &str) -> PathBuf {
        Path::new(&field(&self.local.up, "credential")).with_file_name("hosts").join(host).join(path)
    }

    fn with_passphrase(&self, arguments: &[&str]) {
        let output = self.cli.run_with_input(&[arguments, &["--passphrase-stdin"]].concat(), PASSPHRASE);
        assert!(output.status.success(), "{}", text(&output.stderr));
    }

    fn back_up(&self) {
        self.with_passphrase(&["backup", &self.file("cluster.backup")]);
    }

    fn lose_controller(&self) {
        self.local.json("kill", &["m1", "-9"]);
        std::fs::remove_dir_all(self.on_host("m1", "controller")).expect("removable");
    }

    /// Returns the command line of its agent.
    fn stop_server(&self, host: &str) -> String {
        let command_line = std::fs::read(format!("/proc/{}/cmdline", self.local.host(host)["pid"])).expect("it runs");
        self.local.json("kill", &[host, "-9"]);
        text(&command_line)
    }

    /// Starts the agent of a removed node with a new identity.
    fn join_again(&self, host: &str, command_line: &str) -> BackgroundProcess {
        std::fs::remove_dir_all(self.on_host(host, "agent/identity")).expect("removable");
        let (flags, token) = (command_line.split_terminator('\0').skip(1), field(&self.cli.json(&["token"]), "token"));
        let words: Vec<_> = [host, "--", BELLOWS].into_iter().chain(flags).chain(["--token", &token]).collect();
        let mut agent = local_cluster::command(&self.local.name, "exec", &words);
        BackgroundProcess::start(agent.stdout(Stdio::null()).stderr(Stdio::inherit()))
    }

    fn restore(&self) {
        self.restore_controller();
        ["n1", "n2"].into_iter().for_each(|node| self.until_node_is(node, "up"));
    }

    fn restore_controller(&self) {
        self.lose_controller();
        self.with_passphrase(&[
            "restore",
            &self.file("cluster.backup"),
            "--state",
            utf8(&self.on_host("m1", "controller")),
        ]);
        self.local.json("restart", &["m1"]);
    }
}
