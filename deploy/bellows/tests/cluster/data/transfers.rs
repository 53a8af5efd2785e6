//! Moves and restores beside other work, and under faults.

use std::io::Write;

use super::*;
use crate::together::until_prints;

#[test]
fn a_wrong_or_slow_restore_stops_no_app() {
    let cluster = DataCluster::with_database(&[]);
    let (cli, backup, wrong) = (&cluster.cli, cluster.file("backup"), cluster.file("wrong"));
    cli.apply(&database("tenant: shop"), WAIT);
    cli.json(&["volume", "backup", "data", &backup]);
    let (bytes, replica) = (std::fs::read(&backup).expect("written"), field(&cli.replicas("db")[0], "id"));
    for content in [b"name: db", &bytes[..bytes.len() / 2], &[]] {
        std::fs::write(&wrong, content).expect("writable");
        assert!(!cli.run(&["volume", "restore", "data", &wrong]).status.success());
    }

    let mut slow =
        BackgroundProcess::start(cli.command(&["volume", "restore", "data", "/dev/stdin"]).stdin(Stdio::piped()));
    slow.0.stdin.as_mut().expect("it is piped").write_all(&bytes[..bytes.len() - 1]).expect("it reads");
    let running = || cli.rows(&["operation", "ls"]).into_iter().find(|row| row["ended"] == false);
    eventually(|| running().ok_or("no operation".to_owned()));
    cli.json(&["restart", "db", "--tenant", "shop", "--wait"]);
    drop(slow);
    eventually(|| running().map_or(Ok(()), |row| Err(row.to_string())));
    assert_eq!(field(&cli.replicas("db")[0], "id"), replica);
    cluster.until_orphans(&[]);
    cluster.local.down();
}

#[test]
fn a_move_waits_for_the_last_write_of_a_removed_app() {
    let cluster = DataCluster::up(&["--agents", "2"]);
    let script =
        r#"[sh, -c, 'trap "sleep 2; echo last >>/data/rows; exit" TERM; echo first >/data/rows; sleep 999 & wait']"#;
    cluster.apply_on_n1(&database("").replace("[sleep, '100000']", script));
    cluster.until_serves("n1", "first");
    cluster.cli.json(&["rm", "db"]);
    cluster.cli.json(&["volume", "move", "data", "n2"]);
    cluster.cli.apply(&database(""), WAIT);
    cluster.until_serves("n2", "first last");
    cluster.local.down();
}

#[test]
fn a_new_leader_finishes_a_drain_with_volumes() {
    let cluster = DataCluster::with_database(&["--controllers", "3"]);
    let cli = &cluster.cli;
    assert_eq!(shell(cli, "db", "dd if=/dev/urandom of=/data/large bs=1M count=8 2>/dev/null"), "");
    let sum = shell(cli, "db", "busybox md5sum /data/large");
    cluster.local.json("slow", &["n2", "--rate", "2mbit"]);
    let mut drain = BackgroundProcess::start(&mut cli.command(&["drain", "n1", "--move-volumes"]));
    eventually(|| {
        let rows = cli.rows(&["operation", "ls"]);
        let is_copying = rows.iter().any(|row| row["transferred_bytes"].as_u64() > Some(0));
        if is_copying { Ok(()) } else { Err(format!("{rows:?}")) }
    });
    let leader = cli.rows(&["member", "list"]).into_iter().find(|row| row["role"] == "leader").expect("one leads");
    cluster.local.json("kill", &[&field(&leader, "id"), "-9"]);
    cluster.local.json("heal", &[]);
    assert!(drain.0.wait().expect("it is our child").success(), "{:?}", cli.rows(&["operation", "ls"]));
    cluster.until_serves("n2", "first");
    assert_eq!(shell(cli, "db", "busybox md5sum /data/large"), sum);
    cluster.local.down();
}

#[test]
fn a_full_volume_is_reported() {
    let cluster = DataCluster::with_database(&[]);
    let cli = &cluster.cli;
    until_prints(cli, "db", "dd if=/dev/zero of=/data/large bs=64k", "No space left");
    for command in [&["apps"][..], &["volume", "ls"], &["doctor"]] {
        eventually(|| {
            let printed = text(&cli.run(command).stdout);
            if printed.contains("% full") { Ok(()) } else { Err(printed) }
        });
    }
    let metrics =
        crate::support::http::curl(&[&format!("{}:7480/metrics", field(&cluster.local.host("m1"), "address"))]);
    assert!(
        metrics.lines().any(|line| line.starts_with("bellows_volume_problem{") && line.ends_with(" 1")),
        "{metrics}"
    );
    cluster.local.down();
}

#[test]
fn undoing_a_move_returns_all_volumes_of_the_app() {
    let cluster = DataCluster::up(&["--agents", "2"]);
    cluster.apply_on_n1(&database("").replace("volumes: [", "volumes: [{name: wal, path: /wal, size: 16Mi}, "));
    cluster.write("first");
    cluster.cli.json(&["volume", "move", "data", "n2"]);
    cluster.until_serves("n2", "first");
    cluster.write("second");
    cluster.cli.json(&["orphan", "adopt", "replaced/default/data"]);
    cluster.until_serves("n1", "first");
    cluster.until_orphans(&["replaced/default/data/n2", "replaced/default/wal/n2"]);
    cluster.local.down();
}

#[test]
fn a_damaged_volume_does_not_replace_a_good_backup() {
    let cluster = DataCluster::with_database(&[]);
    let (cli, backup) = (&cluster.cli, cluster.file("backup"));
    cli.json(&["volume", "backup", "data", &backup]);
    cli.json(&["rm", "db", "--wait"]);
    let files = std::fs::read_dir(cluster.on_host("n1", "agent/volumes")).expect("it exists").flatten();
    let file =
        files.map(|entry| entry.path()).find(|path| path.extension() == Some("ext4".as_ref())).expect("a volume");
    drop(bellows_runtime::volume::UnmountedVolume::lock(&file).expect("the kernel unmounts it"));
    for request in ["clri <2>", "ssv state 2"] {
        let debugfs = std::process::Command::new("debugfs").args(["-w", "-R", request, utf8(&file)]).output();
        assert!(debugfs.expect("e2fsprogs has it").status.success());
    }
    cli.fails(&["volume", "backup", "data", &backup], "cannot be repaired");
    cli.fails(&["volume", "move", "data", "n2"], "cannot be repaired");
    cli.json(&["volume", "restore", "data", &backup]);
    cli.apply(&database(""), WAIT);
    cluster.until_serves("n1", "first");
    cluster.local.down();
}

#[test]
fn the_only_reachable_data_is_neither_deleted_nor_replaced_by_an_empty_volume() {
    let cluster = DataCluster::with_database(&[]);
    let cli = &cluster.cli;
    cli.json(&["volume", "move", "data", "n2"]);
    cluster.local.json("kill", &["n2", "-9"]);
    cluster.until_node_is("n2", "down");
    assert!(field(&cli.rows(&["volume", "ls"])[0], "problem").contains("n2, which is lost"));
    cli.fails(&["orphan", "rm", "replaced/default/data"], "may be the only data");
    cli.json(&["orphan", "adopt", "replaced/default/data/n1"]);
    cluster.until_serves("n1", "first");

    cli.apply(&crate::sleeper("db", 1), WAIT);
    eventually(|| {
        Some(cli.run(&["volume", "rm", "data"]))
            .filter(|output| !output.status.success())
            .map_or(Ok(()), |output| Err(text(&output.stderr)))
    });
    cli.fails(&["rollback", "db"], "no longer exists");
    cluster.local.down();
}

/// Pings and heartbeats wait behind the data. A volume fills the agent's connection, and an image the command's.
#[test]
fn backups_over_a_saturated_link_complete() {
    let cluster = DataCluster::with_database(&[]);
    let (cli, noise) = (&cluster.cli, cluster.work.path().join("noise"));
    assert_eq!(shell(cli, "db", "dd if=/dev/urandom of=/data/large bs=1M count=2 2>/dev/null"), "");
    std::fs::write(&noise, rand::random_iter().take(2 << 20).collect::<Vec<u8>>()).expect("writable");
    let layout = crate::ordinary::image_of(&[&noise], &[])(cluster.work.path());
    cli.json(&["image", "load", utf8(&layout), "--name", "noise"]);

    cluster.local.json("slow", &["m1", "--rate", "2mbit"]);
    cli.json(&["volume", "backup", "data", &cluster.file("volume")]);
    cluster.back_up();
    for name in ["volume", "cluster.backup"] {
        assert!(std::fs::metadata(cluster.file(name)).expect("it is written").len() > 2 << 20, "{name}");
    }
    cluster.local.down();
}
