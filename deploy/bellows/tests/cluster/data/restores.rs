//! A cluster is restored from a backup that is older than what its nodes run.

use super::*;
use crate::sleeper;
use crate::together::set_secret;

#[test]
fn a_new_app_does_not_get_the_replica_of_another_tenant() {
    let cluster = DataCluster::up(&["--agents", "2"]);
    let cli = &cluster.cli;
    cluster.back_up();
    set_secret(cli, "key", "hidden");
    cli.apply(&(sleeper("payroll", 1) + "secrets: [key]"), WAIT);
    let other = field(&cli.replicas("payroll")[0], "id");
    cluster.restore();
    cli.apply(&sleeper("blog", 1), &["--wait", "--tenant", "press"]);
    let own = cli.rows(&["replicas", "blog", "--tenant", "press"]);
    assert!(own.len() == 1 && own[0]["id"] != other, "{own:?}");
    cluster.until_orphans(&["app/default/payroll"]);
    let adopted = cli.json(&["orphan", "adopt", "app/default/payroll"]);
    assert!(adopted["notices"].to_string().contains("bellows secret set key"), "{adopted}");
    cli.fails(&["restart", "payroll"], "bellows secret set key");
    assert!(cli.json(&["apps"]).to_string().contains("lacks its version of secret default/key"));
    cluster.local.down();
}

#[test]
fn a_volume_that_the_backup_lacks_is_not_created_again() {
    let cluster = DataCluster::up(&["--agents", "2"]);
    cluster.back_up();
    cluster.apply_on_n1(&database(""));
    cluster.write("first");
    cluster.cli.json(&["rm", "db", "--wait"]);
    cluster.restore();
    cluster.until_orphans(&["volume/default/data/n1"]);
    assert_eq!(cluster.cli.json(&["node", "rm", "n1", "--dry-run"])["stranded_volumes"][0], "default/data");
    cluster.cli.fails(&["drain", "n1", "--move-volumes"], "volume/default/data/n1");
    let refused = cluster.cli.run_with_input(&["apply", "-f", "-"], &database(""));
    assert!(text(&refused.stderr).contains("bellows orphan adopt volume/default/data/n1"), "{refused:?}");
    cluster.cli.json(&["orphan", "adopt", "volume/default/data/n1"]);
    cluster.cli.apply(&database(""), WAIT);
    cluster.until_serves("n1", "first");
    cluster.local.down();
}

#[test]
fn a_release_and_a_move_from_after_the_backup_keep_their_data() {
    let cluster = DataCluster::with_database(&[]);
    let cli = &cluster.cli;
    cluster.back_up();
    cli.apply(&database("env: {VERSION: second}"), WAIT);
    cli.json(&["volume", "move", "data", "n2"]);
    cluster.until_serves("n2", "first");
    cluster.write("second");
    cluster.restore();
    cluster.until_orphans(&["move/default/data/n2", "release/default/db", "replaced/default/data/n1"]);
    assert!(cluster.local.replica_processes("n1").is_empty(), "nothing starts on the older data");
    cli.json(&["orphan", "adopt", "release/default/db"]);
    cluster.until_orphans(&["replaced/default/data/n1"]);
    cli.json(&["restart", "db", "--wait"]);
    cluster.until_serves("n2", "first second");
    assert_eq!(shell(cli, "db", "echo $VERSION"), "second\n");
    cluster.local.down();
}

#[test]
fn older_data_is_not_used_while_a_later_node_may_have_the_volume() {
    let cluster = DataCluster::with_database(&[]);
    let cli = &cluster.cli;
    cli.json(&["volume", "backup", "data", &cluster.file("volume")]);
    let command_line = cluster.stop_server("n2");
    cli.json(&["node", "rm", "n2"]);
    cluster.back_up();
    let _agent = cluster.join_again("n2", &command_line);
    cluster.until_node_is("n2", "up");
    cli.json(&["volume", "move", "data", "n2"]);
    cluster.until_serves("n2", "first");
    cluster.write("second");

    cluster.restore_controller();
    cluster.until_orphans(&["node/n2", "replaced/default/data/n1"]);
    cli.fails(&["orphan", "adopt", "replaced/default/data"], "bellows orphan adopt node/n2");
    cli.fails(&["volume", "restore", "data", &cluster.file("volume")], "bellows orphan adopt node/n2");
    cli.json(&["orphan", "adopt", "node/n2"]);
    cluster.until_orphans(&["move/default/data/n2", "replaced/default/data/n1"]);
    cli.json(&["orphan", "adopt", "move/default/data"]);
    cluster.until_serves("n2", "first second");
    assert_eq!(cli.json(&["node", "rm", "n1", "--dry-run"])["stranded_volumes"], serde_json::json!([]));
    cluster.local.down();
}
