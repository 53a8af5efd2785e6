//! Members join, move, are replaced and removed.

use super::*;
use crate::support::machine;

#[test]
fn images_settings_keys_and_events_outlive_the_founder() {
    machine(&["busybox"]);
    let mut group = Controllers::new().with_three(&["--allow-capability", "sys_ptrace"]);
    group.cli.json(&["registry", "set", "registry.test", "--blocked"]);
    assert!(
        group
            .cli
            .run_with_input(&["registry", "login", "registry.test", "-u", "ci", "--password-stdin"], "secret")
            .status
            .success()
    );
    assert_eq!(group.cli.json(&["member", "rotate-key"])["secrets"], 1);
    let at_follower = Cli::new(&group.state(if group.leader(&[1, 2, 3]) == 3 { 2 } else { 3 }).join("credential.json"));
    assert_eq!(at_follower.json(&["status"])["leading"], false);
    at_follower.json(&["scale", "app", "7"]);
    at_follower.fails(&["scale", "apq", "7"], "did you mean");
    let events = at_follower.json_lines(&["events", "--kind", "scaled"]);
    assert_eq!(events[0]["reason"]["text"], "app app scaled from 1 to 7, by admin");
    eventually(|| {
        text(&std::fs::read(group.state(2).join("history")).unwrap_or_default())
            .contains("from 1 to 7")
            .then_some(())
            .ok_or("not copied".to_owned())
    });
    assert!(!group.state(1).join("authority.pem").exists(), "the authority is sealed");

    group.kill(1);
    std::fs::remove_dir_all(group.state(1)).expect("removable");
    assert_eq!(group.wanted(), 7);
    eventually(|| {
        (group.cli.json_lines(&["events", "--kind", "scaled"]) == events)
            .then_some(())
            .ok_or("events differ".to_owned())
    });
    group.cli.json(&["image", "verify"]);
    group.cli.apply(&format!("{}security: {{add_capabilities: [sys_ptrace]}}", sleeper("tracer", 0)), &[]);
    group.cli.fails(&["member", "rotate-key"], "m1 cannot store the new key");
    group.cli.fails(&["member", "remove", "m2"], "no quorum");
    group.cli.json(&["member", "remove", "m1"]);
    assert_eq!(group.cli.json(&["member", "rotate-key"])["secrets"], 1, "the password still opens");
    assert_eq!(group.cli.rows(&["settings", "rm", "--allow-capability", "sys_ptrace"]).len(), 0);

    let leader = group.leader(&[2, 3]);
    group.cli.json(&["member", "remove", &leader.to_string()]);
    assert_eq!(group.running.remove(&leader).expect("it ran").code(), Some(1));
    group.cli.fails(&["member", "remove", &(5 - leader).to_string()], "last voting controller");
    group.cli.fails(&["member", "remove", "m9"], "no controller m9");
}

#[test]
fn a_replaced_member_cannot_return_and_tokens_work_once() {
    machine(&["busybox"]);
    let mut group = Controllers::three();
    group.kill(3);
    let (token, first) = (field(&group.cli.json(&["member", "replace", "m3"]), "token"), group.address(1));
    group.join(4, &token);
    eventually(|| (group.cli.rows(&["member", "list"]).len() == 3).then_some(()).ok_or("m3 is listed".to_owned()));
    group.refuses(3, &[], "m3 was removed");
    group.refuses(5, &["--join", &first, "--token", &token], "m4 has already joined");
    group.refuses(5, &["--join", &first, "--token", &field(&group.cli.json(&["token"]), "token")], "one for agents");
    group.refuses(5, &["--join", &first], "pass a token");
    // A second cluster, also at the address of a member.
    group.kill(4);
    std::fs::remove_dir_all(group.state(4)).expect("removable");
    group.start(4, &[]);
    group.refuses(5, &["--join", &group.address(4), "--token", &group.token()], "another cluster than the token");
    group.leader(&[1, 2]);
    group.kill(4);
    group.refuses(4, &["--join", &first, "--token", &group.token()], "state of another cluster");
}

#[test]
fn the_group_survives_a_restart_at_new_addresses() {
    machine(&["busybox"]);
    let mut group = Controllers::three();
    for server in 1..=3 {
        group.kill(server);
        std::fs::rename(group.state(server), group.state(server + 3)).expect("movable");
    }
    group.start(4, &[]);
    group.cli = Cli::new(&group.state(4).join("credential.json"));
    group.cli.fails(&["scale", "app", "9"], "no leader: controller m1 reaches 1 of 3");
    assert_eq!(group.cli.rows(&["member", "list"]).len(), 3);
    for server in [5, 6] {
        group.start(server, &["--join", &group.address(4)]);
    }
    group.leader(&[4, 5, 6]);
    assert_eq!(group.wanted(), 1);
}

#[test]
fn features_switch_on_when_the_last_member_offers_them() {
    machine(&["busybox"]);
    let (old, level) =
        (["--feature-level", "11"], |group: &Controllers| group.cli.json(&["member", "list"])["feature_level"].clone());
    let mut group = Controllers::new().with_three(&old);
    for (server, flags) in [(2, &old[..]), (1, &[]), (2, &[])] {
        assert_eq!(level(&group), 11);
        assert!(group.running.remove(&server).expect("it runs").end().success());
        group.cli.json(&["scale", "app", &server.to_string()]);
        group.start(server, flags);
        group.leader(&[1, 2, 3]);
    }
    eventually(|| (level(&group) == 12).then_some(()).ok_or("still level 11".to_owned()));
    group.kill(2);
    group.refuses(2, &old, "uses feature level 12");
}
