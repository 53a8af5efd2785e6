//! What a backup's file says about itself, what it may replace, and who can read it.

use std::fs;
use std::process::Command;

use bellows_testkit::needs;

use super::backup_folders::assert_fails;
use super::*;

const VOLUME_OF_0_4: &[u8] = include_bytes!("../../released/f716d68/data/volume.ext4.zst");
const CLUSTER_OF_0_4: &[u8] = include_bytes!("../../released/f716d68/data/cluster.backup");

/// Writes each number to one volume, and then to the next.
/// Its rows have eight bytes. A row that crosses a page could be read in part.
const WRITER: &str = "[sh, -c, 'n=1000000; while :; do n=$((n+1)); echo $n >>/data/rows; echo $n >>/next/rows; done']";
const COPIER: &str = "[sh, -c, 'while :; do busybox tail -n 1 /data/rows >>/next/rows; done']";

fn read(path: impl AsRef<Path>) -> Vec<u8> {
    fs::read(path).expect("it exists")
}

impl DataCluster {
    /// Returns the file `rows` of a plain backup, as read by tools that do not know Bellows.
    fn rows_in(&self, backup: &Path) -> String {
        let image = self.file("image");
        let unpacked = Command::new(needs::program("zstd")).args(["-dqf", "-o", &image]).arg(backup).status();
        assert!(unpacked.expect("it is installed").success());
        let rows = Command::new(needs::program("debugfs")).args(["-R", "cat rows", &image]).output();
        text(&rows.expect("it is installed").stdout)
    }

    fn newest_file_of(&self, volume: &str) -> PathBuf {
        self.backups().last().expect("there is a backup").join(format!("volumes/default/{volume}.ext4.zst"))
    }
}

#[test]
fn a_backup_goes_into_another_volume_only_if_the_command_names_both() {
    let cluster = DataCluster::with_database(&[]);
    let (cli, backup) = (&cluster.cli, cluster.file("backup"));
    cli.apply(&database("tenant: blog"), WAIT);
    cli.json(&["volume", "backup", "data", &backup]);

    cli.fails(&["volume", "restore", "data", &backup, "--tenant", "blog"], "pass --from default/data");
    cli.fails(&["volume", "restore", "data", &backup, "--tenant", "blog", "--from", "data"], "--from default/data");
    cli.fails(&["volume", "restore", "copy", &backup], "pass --from data");
    assert!(cli.rows(&["operation", "ls"]).is_empty());
    cli.json(&["volume", "restore", "data", &backup, "--tenant", "blog", "--from", "default/data"]);
    let rows = ["exec", "db", "--tenant", "blog", "--", "/bin/sh", "-c", "cat /data/rows"];
    eventually(|| Some(cli.run(&rows)).filter(|output| output.stdout == b"first\n").ok_or("no rows".to_owned()));
    let source = format!("{}/default/data", field(&cli.json(&["status"]), "cluster"));
    cluster.local.down();

    let new = DataCluster::up(&["--agents", "2"]);
    new.cli.fails(&["volume", "restore", "data", &backup], &format!("pass --from {source}"));
    new.cli.json(&["volume", "restore", "data", &backup, "--from", &source, "--node", "n1"]);
    new.cli.apply(&database(""), WAIT);
    new.until_serves("n1", "first");
    new.cli.fails(&["volume", "backup", "data", &backup], "of another cluster");
    new.local.down();
}

#[test]
fn a_backup_replaces_only_an_older_backup_of_the_same_thing() {
    let cluster = DataCluster::up(&["--agents", "1"]);
    let (cli, file) = (&cluster.cli, cluster.file("file"));
    ["data", "other"].into_iter().for_each(|name| cluster.fill("default", name, "n1"));
    let save_volume = || cli.json(&["volume", "backup", "data", &file]);
    let save_cluster = |passphrase| cli.run_with_input(&["backup", &file, "--passphrase-stdin"], passphrase);

    cli.json(&["volume", "backup", "other", &cluster.file("other")]);
    cluster.back_up();
    for (content, refusal) in [
        (b"name: db".to_vec(), "is not a backup"),
        (zstd::encode_all(&[7; 9_000][..], 1).expect("compressed"), "is not a backup"),
        (read(cluster.file("other")), "is a backup of volume default/other"),
        (read(cluster.file("cluster.backup")), "is sealed"),
        (CLUSTER_OF_0_4.to_vec(), "is a backup of a cluster"),
    ] {
        fs::write(&file, &content).expect("writable");
        cli.fails(&["volume", "backup", "data", &file], refusal);
        assert!(read(&file) == content, "{refusal}");
    }

    // The same holds for the cluster's file.
    let kept: serde_json::Value = serde_json::from_slice(&save_cluster(PASSPHRASE).stdout).expect("it succeeds");
    assert!(read(field(&kept, "kept")) == CLUSTER_OF_0_4);
    let again = save_cluster(PASSPHRASE);
    assert!(again.status.success() && !text(&again.stdout).contains("kept"), "{again:?}");
    assert_fails(&save_cluster("another passphrase"), &["sealed with another passphrase"]);

    fs::write(&file, "").expect("writable");
    assert!(save_volume().get("kept").is_none() && save_volume().get("kept").is_none());
    assert_fails(&save_cluster(PASSPHRASE), &["is a backup of volume default/data"]);

    // These may be the only copies of their data: the backup of a removed volume, and one that names nothing.
    let of_removed = read(&file);
    cli.json(&["volume", "rm", "data"]);
    cluster.fill("default", "data", "n1");
    let first = field(&save_volume(), "kept");
    fs::write(&file, VOLUME_OF_0_4).expect("writable");
    let second = field(&save_volume(), "kept");
    assert!(read(&first) == of_removed && read(&second) == VOLUME_OF_0_4);
    cli.json(&["volume", "restore", "data", &first]);
    cli.json(&["volume", "restore", "other", &second]);
    cluster.local.down();
}

#[test]
fn a_volume_is_written_to_pipes_and_takes_no_space_for_unused_blocks() {
    let cluster = DataCluster::up(&["--agents", "1"]);
    let (cli, pipe, file) = (&cluster.cli, cluster.file("pipe"), cluster.file("file"));
    cluster.fill("default", "data", "n1");

    nix::unistd::mkfifo(pipe.as_str(), nix::sys::stat::Mode::S_IRWXU).expect("writable");
    let through_named_pipe = std::thread::scope(|scope| {
        let reader = scope.spawn(|| read(&pipe));
        cli.json(&["volume", "backup", "data", &pipe]);
        reader.join().expect("it has read")
    });
    let printed = ["/dev/stdout", "-"].map(|name| cli.run(&["volume", "backup", "data", name]).stdout);
    for backup in [through_named_pipe].into_iter().chain(printed) {
        // This format is written and read without passing the unused blocks through zstd.
        let (_, label_bytes) = bellows_types::backup::BackupLabel::parse(&backup).expect("it has a label");
        assert!(bellows_types::backup::SparseHeader::parse(&backup[label_bytes..]).is_some());
        fs::write(&file, backup).expect("writable");
        assert_eq!(cluster.rows_in(file.as_ref()), "data");
    }
    cluster.local.down();
}

#[test]
fn the_volumes_of_apps_that_belong_together_are_from_one_moment() {
    let cluster = DataCluster::up(&["--agents", "1"]);
    let volumes = |first: &str, next: &str| {
        let mount = |name, path| format!("{{name: {name}, path: {path}, size: 64Mi, shared: true}}");
        format!("volumes: [{}, {}]", mount(first, "/data"), mount(next, "/next"))
    };
    // The data flows in the order in which the volumes are saved, so a later moment would be ahead.
    for (name, command, mounts) in [("db", WRITER, volumes("a", "b")), ("copier", COPIER, volumes("b", "c"))] {
        cluster.cli.apply(&app(name, command, &mounts).replace("memory: 16Mi", "memory: 64Mi"), WAIT);
    }
    crate::together::until_prints(&cluster.cli, "copier", "[ -s /next/rows ] && echo copied", "copied");
    cluster.with_passphrase(&["backup", "--all", &cluster.file("backups"), "--plain"]);

    let [a, b, c] = ["a", "b", "c"].map(|name| {
        let rows = cluster.rows_in(&cluster.newest_file_of(name));
        rows.lines().filter_map(|row| row.parse::<u64>().ok()).max().expect("it has rows")
    });
    assert!((a == b || a == b + 1) && c <= b, "the volumes end at {a}, {b} and {c}");
    cluster.local.down();
}

#[test]
fn the_passphrase_seals_volumes_and_images() {
    let cluster = DataCluster::with_database(&[]);
    let cli = &cluster.cli;
    assert!(cluster.back_up_all().status.success());
    let file = cluster.newest_file_of("data");
    let sealed = read(&file);
    for bytes in [&sealed, &read(cluster.backups()[0].join("cluster.backup"))] {
        assert!(bytes.starts_with(b"age-encryption.org/v1\n") && !text(bytes).contains("blobs/"));
    }

    cluster.write("second");
    let restore = |bytes: &[u8], passphrase| {
        fs::write(cluster.file("copy"), bytes).expect("writable");
        cli.run_with_input(&["volume", "restore", "data", &cluster.file("copy"), "--passphrase-stdin"], passphrase)
    };
    cli.fails(&["volume", "restore", "data", utf8(&file)], "--passphrase-stdin");
    assert_fails(&restore(&sealed, "another passphrase"), &["passphrase", "is wrong"]);
    for length in [40, sealed.len() / 2, sealed.len() - 1] {
        assert_fails(&restore(&sealed[..length], PASSPHRASE), &["is damaged"]);
    }
    cluster.until_serves("n1", "first second");
    assert!(restore(&sealed, PASSPHRASE).status.success());
    cluster.until_serves("n1", "first");

    // The last saved data of a lost node gets the seal of each new backup, or is left out if that cannot be opened.
    cluster.local.json("kill", &["n1", "-9", "--what", "agent"]);
    let back_up = |flags: &[&str], passphrase| {
        cli.run_with_input(
            &[&["backup", "--all", &cluster.file("backups"), "--passphrase-stdin"], flags].concat(),
            passphrase,
        )
    };
    assert_fails(&back_up(&[], "another passphrase"), &["is wrong", "No backup in this folder has its data"]);
    assert_fails(&back_up(&["--plain"], PASSPHRASE), &["The backup has its data of"]);
    assert_eq!(cluster.rows_in(&cluster.newest_file_of("data")), "first\n");
    assert_fails(&back_up(&[], PASSPHRASE), &["The backup has its data of"]);
    assert!(read(cluster.newest_file_of("data")).starts_with(b"age-encryption.org/v1\n"));

    cluster.until_node_is("n1", "down");
    cli.json(&["node", "rm", "n1"]);
    assert_fails(&cluster.restore_volumes("another passphrase"), &["passphrase", "is wrong"]);
    assert!(cluster.restore_volumes(PASSPHRASE).status.success());
    cluster.until_serves("n2", "first");
    cluster.local.down();
}
