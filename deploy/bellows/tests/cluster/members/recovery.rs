//! Backups, and the loss of the quorum.

use super::*;
use crate::support::cluster_processes::ClusterProcesses;
use crate::support::machine;

const PASSPHRASE: &str = "correct horse";

#[test]
fn a_survivor_recovers_and_new_members_get_its_snapshot() {
    machine(&["busybox"]);
    let mut group = Controllers::three();
    // Several chunks of a snapshot.
    for number in 0..10 {
        group.cli.apply(&format!("{}env: {{A: {}}}", sleeper(&format!("large-{number}"), 0), "a".repeat(20_000)), &[]);
    }
    group.kill(3);
    group.cli.fails(&["member", "recover", "--state", path(&group.state(3))], "enough controllers");
    group.cli.fails(&["member", "recover", "--state", path(&group.state(2))], "uses the state directory");
    group.cli.json(&["scale", "app", "5"]);
    group.kill(1);
    group.kill(2);
    let older = group.cli.json(&["member", "recover", "--dry-run", "--state", path(&group.state(3))]);
    let recovered = group.cli.json(&["member", "recover", "--state", path(&group.state(2))]);
    assert!(recovered["as_of_unix_ms"].as_u64() > older["as_of_unix_ms"].as_u64(), "{recovered} {older}");
    group.start(2, &[]);
    assert!(group.cli.json(&["status"])["incarnation"].as_u64() > Some(1));
    group.refuses(1, &[], "recovered without controller m1");
    for server in [4, 5] {
        group.join(server, &group.token());
    }
    group.leader(&[2, 4, 5]);
    group.kill(2);
    assert_eq!((group.wanted(), group.cli.rows(&["apps"]).len()), (5, 11));
}

#[test]
fn a_restored_backup_adopts_the_running_replicas() {
    machine(&["busybox"]);
    let mut cluster = ClusterProcesses::with_own_stores(1, &[]);
    let (cli, [file, bad, state, store]) =
        (cluster.cli.clone(), ["backup", "bad", "controller", "images"].map(|name| cluster.state().join(name)));
    let work = tempfile::tempdir().expect("a temporary folder");
    cli.json(&["image", "load", path(&images::busybox(work.path())), "--name", "busybox"]);
    cli.apply(&sleeper("app", 2), &["--wait"]);
    let [plain, bytes] = [&["--plain"][..], &[]].map(|flags| {
        let arguments = [&["backup", path(&file), "--passphrase-stdin"], flags].concat();
        assert!(cli.run_with_input(&arguments, PASSPHRASE).status.success());
        std::fs::read(&file).expect("written")
    });
    let before = cluster.replica_processes().programs;
    assert!(!text(&plain).contains("PRIVATE KEY"));
    let restore = |bytes: &[u8], passphrase| {
        std::fs::write(&bad, bytes).expect("writable");
        text(
            &cli.run_with_input(
                &["restore", path(&bad), "--passphrase-stdin", "--state", path(&state), "--store", path(&store)],
                passphrase,
            )
            .stderr,
        )
    };
    cluster.controller.kill();
    assert!(restore(&bytes, PASSPHRASE).contains("already has"));
    [&state, &store].into_iter().for_each(|folder| std::fs::remove_dir_all(folder).expect("removable"));
    let flipped = |bytes: &[u8], at: usize| [&bytes[..at], &[bytes[at] ^ 2], &bytes[at + 1..]].concat();
    let format = 512 + r#"{"format":"#.len();
    for (bytes, message) in [
        (flipped(&bytes, 1_600), "damaged"),
        (flipped(&plain, 1_600), "damaged"),
        (flipped(&plain, plain.len() / 2), "damaged"),
        (bytes[..bytes.len() - 1].to_vec(), "damaged"),
        (flipped(&bytes, bytes.len() / 2), "damaged"),
        (bytes[..bytes.len() / 2].to_vec(), "damaged"),
        (Vec::new(), "damaged"),
        (flipped(&plain, format), "newer version"),
    ] {
        let refusal = restore(&bytes, PASSPHRASE);
        assert!(refusal.contains(message) && !state.exists(), "{refusal}");
    }
    assert!(restore(&bytes, "another one").contains("is wrong"));
    assert_eq!(restore(&bytes, PASSPHRASE), "");
    assert!(cluster.controller.restart());
    cluster.controller.wait_until_ready();
    cluster.until_ready(1);
    cli.json(&["scale", "app", "2", "--wait"]);
    assert_eq!(cluster.replica_processes().programs, before);
    assert!(cli.json(&["status"])["incarnation"].as_u64() > Some(1));
    assert_eq!(cli.json(&["image", "inspect", "busybox"])["stored"], true);
    cli.json(&["rm", "app", "--wait"]);
    cluster.end();
}

#[test]
fn a_restored_backup_has_the_audit_log_and_revives_no_revoked_credential() {
    machine(&[]);
    let mut cluster = ClusterProcesses::with_own_stores(1, &[]);
    let cli = cluster.cli.clone();
    let [file, state, store, copy] = ["backup", "controller", "images", "copy"].map(|name| cluster.state().join(name));
    let [stays, leaves, lowered] = ["stays", "leaves", "lowered"]
        .map(|name| cli.new_account(&["user", "add", name, "--role=admin"], &cluster.state().join(name)));
    std::fs::copy(state.join("credential.json"), &copy).expect("written");
    let records = cli.json_lines(&["audit"]);
    assert!(cli.run_with_input(&["backup", path(&file), "--passphrase-stdin"], PASSPHRASE).status.success());

    stays.json(&["user", "rm", "admin"]);
    stays.json(&["user", "set", "lowered", "--role=viewer"]);
    stays.json(&["user", "rm", "leaves"]);
    stays.json(&["user", "add", "last", "--role=viewer", "--tenant=last-change"]);
    stays.json(&["user", "rm", "last"]);
    let kept = cluster.state().join("node-1/revocations");
    eventually(|| match std::fs::read(&kept) {
        Ok(list) if text(&list).contains("last-change") => Ok(()),
        other => Err(format!("the node has {other:?}")),
    });

    // The agent has to read the list from its disk.
    cluster.agents[0].kill();
    cluster.controller.kill();
    std::fs::remove_dir_all(&state).expect("removable");
    let restore = ["restore", path(&file), "--passphrase-stdin", "--state", path(&state), "--store", path(&store)];
    assert!(cli.run_with_input(&restore, PASSPHRASE).status.success());
    assert!(cluster.controller.restart());
    cluster.controller.wait_until_ready();
    leaves.fails(&["apps"], "until a node has reported");
    assert!(text(&cli.run(&["doctor"]).stdout).contains("refused until a node has reported"));

    assert!(cluster.agents[0].restart());
    eventually(|| {
        Some(stays.run(&["whoami"])).filter(|output| output.status.success()).ok_or("it is refused".to_owned())
    });
    leaves.fails(&["apps"], "was revoked");
    Cli::new(&copy).fails(&["apps"], "was revoked");
    assert_eq!(lowered.json(&["whoami"])["role"], "viewer");
    assert!(records.len() >= 3 && stays.json_lines(&["audit"]).starts_with(&records), "{records:#?}");
    let own = Cli::new(&state.join("credential.json"));
    eventually(|| {
        Some(own.run(&["whoami"])).filter(|output| output.status.success()).ok_or("it is refused".to_owned())
    });
    cluster.end();
}

#[test]
fn the_largest_state_is_copied_to_a_new_member() {
    machine(&[]);
    let mut group = Controllers::new();
    group.start(1, &[]);
    std::fs::copy(group.state(1).join("credential.json"), group.folder.path().join("credential.json"))
        .expect("written");
    group.join(2, &group.token());
    group.leader(&[1, 2]);
    let value = "a".repeat(512 << 10);
    let set = |number| group.cli.run_with_input(&["secret", "set", &format!("s{number}"), "--binary"], &value);
    let refused = (0..200).map(set).find(|output| !output.status.success()).expect("100 MiB are too much");
    assert!(text(&refused.stderr).contains("limit of 80 MiB"), "{refused:?}");
    group.cli.json(&["secret", "rm", "s0"]);

    // After a recovery, the log begins with a snapshot.
    group.kill(1);
    group.kill(2);
    group.cli.json(&["member", "recover", "--state", path(&group.state(1))]);
    group.start(1, &[]);
    group.join(3, &group.token());
    group.leader(&[1, 3]);
}
