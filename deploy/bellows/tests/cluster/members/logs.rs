//! A followed log goes on at the next leader.

use super::*;
use crate::app_logs::{AppFollower, ids, say, talker};
use crate::support::cluster_processes::ClusterProcesses;
use crate::support::machine;

#[test]
fn a_follower_has_each_line_once_across_a_handover_and_a_dead_leader() {
    machine(&["busybox"]);
    let (mut group, mut cluster) = (Controllers::new(), ClusterProcesses::start(1));
    group.cli = cluster.cli.clone();
    crate::load_busybox(&group.cli);
    let founder = field(&group.cli.json(&["status"]), "leader");
    for server in [2, 3] {
        group.start(server, &["--join", &founder, "--token", &group.token()]);
    }
    let cli = &group.cli.clone();
    let until_all_vote = || {
        eventually(|| {
            let members = cli.rows(&["member", "list"]);
            let votes = members.iter().filter(|member| member["reachable"] == true && member["role"] != "learner");
            (votes.count() == 3).then_some(()).ok_or(format!("{members:?}"))
        })
    };
    until_all_vote();
    cli.apply(&talker("web", ""), &["--wait"]);
    let (replica, mut follower) = (ids(cli, "web").remove(0), AppFollower::start(cli, &["web"]));
    assert_eq!(follower.next(), format!("hello {replica}"));
    let mut exchange = |words: &str| {
        eventually(|| cli.exec(&replica, &["true"]).status.success().then_some(()).ok_or("no exec".to_owned()));
        say(cli, &replica, words);
        assert_eq!(follower.next(), words);
    };
    assert!(cluster.controller.end().success());
    exchange("after the handover");
    cluster.controller.start_again();
    until_all_vote();
    let leader = field(&cli.json(&["status"]), "leader");
    group.kill(
        [2, 3].into_iter().find(|server| leader.ends_with(&group.address(*server))).expect("a joined member leads"),
    );
    exchange("after the election");
    cli.json(&["rm", "web", "--wait"]);
    cluster.end();
}
