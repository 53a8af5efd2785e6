//! The example of `docs/reference/pools.md`: a pool of test hosts.

use super::guides::page::block;
use super::signals::until_replicas;
use super::support::local_cluster::Local;
use super::support::machine;
use super::*;

const PAGE: &str = include_str!("../../../../docs/reference/pools.md");

#[test]
fn a_pool_adds_real_hosts_through_a_change_of_leader_and_deletes_them() {
    machine(&["busybox", "nft"]);
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    fs::write(
        &file,
        block(PAGE, "Try a pool on one machine", "yaml").replace("unneeded_after: 1m", "unneeded_after: 2s"),
    )
    .expect("writable");
    let local = Local::up(&[
        "--controllers",
        "3",
        "--agents",
        "1",
        "--cpu",
        "500m",
        "--memory",
        "512Mi",
        "--pools",
        &file.path().to_string_lossy(),
    ]);
    let cli = &local.cli;
    load_busybox(cli);
    let servers = || cli.rows(&["pool", "ls"])[0]["servers"].as_array().expect("a list").clone();
    let web = "name: web\nimage: busybox\ncommand: [httpd, -f, -p, '8080', -h, /www]\nports: [8080]\nresources: {cpu: 250m, memory: 16Mi}\n";
    cli.apply(&format!("{web}replicas: 1\nconstraints: [{{label: kind, in: [burst]}}]"), &["--wait"]);
    cli.apply(&format!("{web}replicas: 6"), &[]);
    let members = cli.rows(&["member", "list"]);
    let leader = members.iter().find(|member| member["role"] == "leader").expect("one leads");
    until_replicas(cli, "web", 6);
    local.json("kill", &[&field(leader, "id"), "-9"]);
    cli.json(&["scale", "web", "1"]);
    eventually(|| {
        servers()
            .iter()
            .all(|server| server["state"] != "active")
            .then_some(())
            .ok_or_else(|| format!("{:?}", servers()))
    });
    eventually(|| servers().is_empty().then_some(()).ok_or_else(|| format!("{:?}", servers())));
    assert_eq!((local.json("status", &[]).as_array().map(Vec::len), cli.rows(&["nodes"]).len()), (Some(4), 1));
    assert_eq!(ready(&cli.replicas("web")), 1);
    local.down();
}
