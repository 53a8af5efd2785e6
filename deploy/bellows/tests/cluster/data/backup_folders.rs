//! `bellows backup --all`, and its restore onto new servers as `docs/backup.md` describes it.

use std::fs;
use std::io::Write;
use std::process::{Command, Output};

use bellows_testkit::needs;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::*;
use crate::ordinary::image_of;
use crate::support::http::curl;
use crate::support::images::postgres_home;

const POSTGRES: &str = "name: db
image: postgres
user: postgres
command: [/bin/sh, -c, '[ -e $PGDATA/PG_VERSION ] || initdb -A trust --no-sync; exec postgres -h 0.0.0.0 -k /tmp']
ports: [{port: 5432, protocol: tcp}]
resources: {memory: 256Mi}
volumes: [{name: data, path: /data, size: 128Mi}]
";
const WRITER: &str = "do $$ begin for id in 1..100000 loop
    insert into orders values (id); commit; perform pg_sleep(0.01); end loop; end $$";
/// Takes half a minute over the slow link, so the test acts while it is being transferred.
const WRITE_LARGE_FILE: &str = "dd if=/dev/urandom of=/data/large bs=1M count=8 2>/dev/null";
const SLOW_RATE: &str = "2mbit";
const PARTIAL_FILE: &str = "backups/.partial/volumes/default/cache.ext4.zst";

fn load_postgres(cli: &Cli) {
    let files = "bin/initdb bin/postgres bin/psql lib/plpgsql.so lib/dict_snowball.so /bin/sh /usr/share/postgresql \
        /usr/share/zoneinfo/UTC /usr/bin/locale";
    let paths: Vec<_> = files.split(' ').map(|file| postgres_home().join(file)).collect();
    let texts = [("/etc/passwd", "postgres:x:999:999::/tmp:/bin/sh\n"), ("/etc/group", "root:x:0:\n")];
    let work = tempfile::tempdir().expect("a temporary folder");
    let layout = image_of(&paths.iter().map(PathBuf::as_path).collect::<Vec<_>>(), &texts)(work.path());
    cli.json(&["image", "load", utf8(&layout), "--name", "postgres", "--tenant", "shop"]);
}

fn in_db(cli: &Cli, tenant: &str, script: &str) -> Command {
    cli.command(&["exec", "db", "--tenant", tenant, "--", "/bin/sh", "-c", script])
}

fn psql(cli: &Cli, statement: &str) -> Command {
    in_db(cli, "shop", &format!("psql -h /tmp -Atc '{statement}'"))
}

/// Repeats a command until it succeeds, and returns its output.
#[track_caller]
fn until_succeeds(mut command: Command) -> String {
    eventually(|| match command.output().expect("the executable was built") {
        output if output.status.success() => Ok(text(&output.stdout).trim().to_owned()),
        output => Err(format!("{output:?}")),
    })
}

/// Waits until an order after this one is committed, and returns the last one.
#[track_caller]
fn last_order_after(cli: &Cli, earlier: u64) -> u64 {
    eventually(|| {
        let last = until_succeeds(psql(cli, "select max(id) from orders"));
        last.parse().ok().filter(|last| *last > earlier).ok_or(last)
    })
}

fn signal(process: &BackgroundProcess, signal: Signal) {
    kill(Pid::from_raw(process.0.id().cast_signed()), signal).expect("it is our child");
}

#[track_caller]
pub(super) fn assert_fails(output: &Output, messages: &[&str]) {
    let printed = text(&output.stderr);
    assert!(!output.status.success() && messages.iter().all(|part| printed.contains(part)), "{output:?}");
}

impl DataCluster {
    pub(super) fn fill(&self, tenant: &str, name: &str, node: &str) {
        let source = self.file("source");
        fs::create_dir_all(&source).and_then(|()| fs::write(format!("{source}/rows"), name)).expect("writable");
        self.cli.json(&["volume", "fill", name, &source, "--size", "16Mi", "--node", node, "--tenant", tenant]);
    }

    fn nodes_of_volumes(&self) -> Vec<(String, String)> {
        let rows = ["shop", "blog"].into_iter().flat_map(|tenant| self.cli.rows(&["volume", "ls", "--tenant", tenant]));
        rows.map(|row| (format!("{}/{}", field(&row, "tenant"), field(&row, "volume")), field(&row, "node"))).collect()
    }

    /// Starts a backup, and suspends it when it has saved `cache` but not `data`.
    fn suspended_backup(&self) -> BackgroundProcess {
        self.local.json("slow", &["n1", "--rate", SLOW_RATE]);
        let mut command =
            self.cli.command(&["backup", "--all", &self.file("backups"), "--keep=1", "--passphrase-stdin"]);
        let mut backup = BackgroundProcess::start(command.stdin(Stdio::piped()).stderr(Stdio::inherit()));
        backup.0.stdin.take().expect("it is piped").write_all(PASSPHRASE.as_bytes()).expect("it reads");
        let saved = self.work.path().join(PARTIAL_FILE);
        eventually(|| if saved.exists() { Ok(()) } else { Err(format!("{PARTIAL_FILE} is missing")) });
        signal(&backup, Signal::SIGSTOP);
        self.local.json("heal", &[]);
        backup
    }

    pub(super) fn back_up_all(&self) -> Output {
        self.cli
            .run_with_input(&["backup", "--all", &self.file("backups"), "--keep=1", "--passphrase-stdin"], PASSPHRASE)
    }

    /// Returns the entries of the folder without its lock, oldest backup first.
    pub(super) fn backups(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.file("backups")).expect("it exists").flatten().map(|entry| entry.path());
        let mut paths: Vec<_> = entries.filter(|path| !path.ends_with(".lock")).collect();
        paths.sort();
        paths
    }

    fn restore_into_empty_folder(&self, passphrase: &str) -> Output {
        let arguments = ["restore", &self.file("backups"), "--state", &self.file("state"), "--passphrase-stdin"];
        self.cli.run_with_input(&arguments, passphrase)
    }

    pub(super) fn restore_volumes(&self, passphrase: &str) -> Output {
        self.cli.run_with_input(&["restore", "--volumes", &self.file("backups"), "--passphrase-stdin"], passphrase)
    }

    fn last_success(&self) -> u64 {
        let address = format!("{}:7480/metrics", field(&self.local.host("m1"), "address"));
        eventually(|| {
            let metrics = curl(&[&address]);
            let value =
                metrics.lines().find_map(|line| line.strip_prefix("bellows_backup_last_success_timestamp_seconds "));
            value.and_then(|value| value.parse().ok()).ok_or_else(|| metrics.clone())
        })
    }

    fn backup_warnings(&self) -> Vec<String> {
        let checks: Vec<Value> = serde_json::from_slice(&self.cli.run(&["doctor"]).stdout).expect("a list");
        let of_backups = checks.iter().filter(|row| field(row, "check").starts_with("backup"));
        of_backups.map(|row| format!("{}: {}", field(row, "result"), field(row, "found"))).collect()
    }

    /// Deletes all servers and the local backups. Returns empty servers with the same names, and their agents' commands.
    fn replace_servers(self) -> (Self, [(&'static str, String); 2]) {
        self.local.down();
        fs::remove_dir_all(self.work.path().join("backups")).expect("removable");
        let local = Local::up(&["--agents", "2"]);
        let new = Self { cli: local.cli.clone(), local, work: self.work };
        let agents = ["n1", "n2"].map(|host| (host, new.stop_server(host)));
        for (host, _) in &agents {
            let emptied = fs::remove_dir_all(new.on_host(host, "agent"));
            emptied.and_then(|()| fs::create_dir_all(new.on_host(host, "agent/identity"))).expect("writable");
        }
        (new, agents)
    }
}

#[test]
fn two_tenants_and_a_database_under_writes_come_back_on_new_servers() {
    needs::programs(&["pg_createcluster", "restic"]);
    let old = DataCluster::up(&["--agents", "2"]);
    let cli = &old.cli;

    // Both tenants have an app `db` with a volume `data`. One app is at zero, and one volume has no app.
    load_postgres(cli);
    let environment = format!("env: {{PGDATA: /data/pg, PATH: '{}/bin'}}", postgres_home().display());
    cli.apply(&format!("{POSTGRES}{environment}"), &["--tenant", "shop"]);
    ["data", "media", "drafts", "unused"].into_iter().for_each(|name| old.fill("blog", name, "n1"));
    let with_media = database("").replace("}]", "}, {name: media, path: /media, size: 16Mi}]");
    cli.apply(&with_media, &["--tenant", "blog"]);
    let editor = "replicas: 0\nvolumes: [{name: drafts, path: /data, size: 16Mi}]";
    cli.apply(&app("editor", "[sleep, '100000']", editor), &["--tenant", "blog"]);
    until_succeeds(in_db(cli, "blog", WRITE_LARGE_FILE));
    until_succeeds(psql(cli, "create table orders (id int primary key)"));

    old.follow("Schedule backups", 0);
    old.follow("Copy backups off site", 0);
    let writer = BackgroundProcess::start(&mut psql(cli, WRITER));
    let committed = last_order_after(cli, 20);
    old.follow("Copy backups off site", 1);
    last_order_after(cli, last_order_after(cli, committed));
    drop(writer);
    let placement = old.nodes_of_volumes();

    let (new, agents) = old.replace_servers();
    let (cli, backups) = (&new.cli, new.file("backups"));
    new.follow("Restore everything onto new servers", 0);
    // `local up` has founded an empty cluster, which must not push out the old backups.
    assert_fails(&new.back_up_all(), &["is a backup of another cluster"]);
    new.lose_controller();
    new.follow("Restore everything onto new servers", 1);
    let _agents = agents.map(|(host, command_line)| new.join_again(host, &command_line));
    ["n1", "n2"].into_iter().for_each(|node| new.until_node_is(node, "up"));

    // The restore is interrupted during its first volume.
    new.local.json("slow", &["n1", "--rate", SLOW_RATE]);
    let restore_volumes = || {
        let mut command = cli.command(&["restore", "--volumes", &backups, "--passphrase-stdin"]);
        command.stdin(fs::File::open(new.file("etc/bellows-backup.passphrase")).expect("the guide has written it"));
        command
    };
    let restore = BackgroundProcess::start(restore_volumes().stderr(Stdio::inherit()));
    eventually(|| match cli.rows(&["operation", "ls"]) {
        rows if rows.iter().any(|row| row["ended"] == false) => Ok(()),
        rows => Err(format!("{rows:?}")),
    });
    drop(restore);
    new.local.json("heal", &[]);
    for tenant in ["shop", "blog"] {
        assert_eq!(cli.rows(&["replicas", "db", "--tenant", tenant]), [] as [Value; 0]);
    }
    new.follow("Restore everything onto new servers", 2);

    assert_eq!(new.nodes_of_volumes(), placement);
    let query = format!("select count(*) = max(id) and max(id) >= {committed} from orders");
    assert_eq!(until_succeeds(psql(cli, &query)), "t");
    assert_eq!(until_succeeds(in_db(cli, "blog", "cat /data/rows /media/rows")), "datamedia");
    cli.json(&["scale", "editor", "1", "--tenant", "blog"]);
    let read_drafts = cli.command(&["exec", "editor", "--tenant", "blog", "--", "/bin/sh", "-c", "cat /data/rows"]);
    assert_eq!(until_succeeds(read_drafts), "drafts");
    assert!(until_succeeds(restore_volumes()).contains(r#""restored": []"#));

    // The restored cluster continues in the same folder.
    new.follow("Make backups", 0);
    assert_eq!(new.backups().len(), 3);
    new.local.down();
}

#[test]
fn a_backup_that_fails_never_replaces_a_good_one() {
    let cluster = DataCluster::with_database(&[]);
    let cli = &cluster.cli;
    assert_eq!(shell(cli, "db", WRITE_LARGE_FILE), "");
    ["cache", "spare"].into_iter().for_each(|name| cluster.fill("default", name, "n2"));
    let unsaved = "warning: no complete backup has default/cache, default/data, default/spare";
    assert_eq!((cluster.backup_warnings(), cluster.last_success()), (vec![unsaved.to_owned()], 0));
    another_passphrase_deletes_no_backup(&cluster);
    assert!(cluster.back_up_all().status.success());
    let (first, first_success) = (cluster.backups(), cluster.last_success());
    assert!(first_success > 0 && cluster.backup_warnings().is_empty());

    // A run is killed. Meanwhile it keeps others out.
    let killed = cluster.suspended_backup();
    assert_fails(&cluster.back_up_all(), &["another backup is being written"]);
    drop(killed);
    cluster.with_passphrase(&["restore", "--dry-run", &cluster.file("backups")]);
    assert_eq!((&cluster.backups()[1..], cluster.last_success()), (&first[..], first_success));

    // Volumes are removed before and after their turn.
    fs::remove_file(cluster.file(PARTIAL_FILE)).expect("the killed run has left it");
    let mut running = cluster.suspended_backup();
    ["cache", "spare"].into_iter().for_each(|name| drop(cli.json(&["volume", "rm", name])));
    signal(&running, Signal::SIGCONT);
    let result: Value = serde_json::from_reader(running.0.stdout.take().expect("it is piped")).expect("it succeeds");
    assert_eq!((&result["volumes"], &result["deleted"]), (&json!(["default/data"]), &json!(first)));
    let (good, last_success) = (cluster.backups(), cluster.last_success());
    assert_eq!(fs::read_dir(good[0].join("volumes/default")).expect("it exists").count(), 1);

    a_full_disk_keeps_the_earlier_backup(&cluster);

    // A node is down, so its volume keeps its last saved data.
    cluster.local.json("kill", &["n1", "-9", "--what", "agent"]);
    assert_fails(&cluster.back_up_all(), &["is incomplete", "default/data", "The backup has its data of"]);
    let backups = cluster.backups();
    let data = |backup: &Path| backup.join("volumes/default/data.ext4.zst");
    assert_eq!((backups.len(), &backups[0], cluster.last_success()), (2, &good[0], last_success));
    let mut saved = fs::read(data(&good[0])).expect("it is kept");
    assert!(fs::read(data(&backups[1])).expect("it is carried over") == saved);
    cluster.until_node_is("n1", "down");
    assert_fails(&cluster.restore_volumes(PASSPHRASE), &["bellows node rm n1"]);

    // Neither a wrong passphrase nor a damaged file changes anything.
    assert_fails(&cluster.restore_into_empty_folder("not the passphrase"), &["passphrase", "is wrong"]);
    saved[4096] ^= 1;
    fs::write(data(&backups[1]), saved).expect("writable");
    assert_fails(&cluster.restore_into_empty_folder(PASSPHRASE), &["data.ext4.zst", "checksum is wrong"]);
    assert!(!cluster.work.path().join("state").exists());
    cli.json(&["node", "rm", "n1"]);
    assert_fails(&cluster.restore_volumes(PASSPHRASE), &["checksum is wrong"]);
    cluster.local.down();
}

/// The disk holds one backup of 8 MiB, but not two.
fn a_full_disk_keeps_the_earlier_backup(cluster: &DataCluster) {
    let script = r#"mount -t tmpfs -o size=14m tmpfs "$1" && cp -r "$2"/* "$1" &&
        ! echo "$3" | "$0" backup --all "$1" --keep 1 --passphrase-stdin && diff -r "$1" "$2" -x .lock"#;
    fs::create_dir(cluster.file("small")).expect("writable");
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", script, BELLOWS, &cluster.file("small"), &cluster.file("backups"), PASSPHRASE])
        .env("BELLOWS_CREDENTIAL", field(&cluster.local.up, "credential"))
        .output()
        .expect("it is installed");
    assert!(output.status.success() && text(&output.stderr).contains("one backup more than --keep"), "{output:?}");
}

fn another_passphrase_deletes_no_backup(cluster: &DataCluster) {
    for (name, flags) in [("sealed", &[][..]), ("plain", &["--plain"])] {
        let folder = cluster.file(name);
        let back_up = |flags: &[&str], passphrase| {
            let arguments = [&["backup", "--all", &folder, "--keep=1", "--passphrase-stdin"], flags].concat();
            cluster.cli.run_with_input(&arguments, passphrase)
        };
        assert!((0..2).all(|_| back_up(flags, PASSPHRASE).status.success()));
        let output = back_up(&[], "not the passphrase");
        assert!(output.status.success() && text(&output.stderr).contains("has another passphrase"), "{output:?}");
        assert_eq!(fs::read_dir(&folder).expect("it exists").count(), 3, "two backups and the lock");
    }

    let file = cluster.file("plain.backup");
    let back_up =
        |passphrase| cluster.cli.run_with_input(&["backup", &file, "--plain", "--passphrase-stdin"], passphrase);
    assert!((0..2).all(|_| back_up(PASSPHRASE).status.success()));
    assert!(text(&back_up("not the passphrase").stderr).contains("a backup with another passphrase"));
}
