//! A cluster outlives its certificates.

use std::time::{Duration, SystemTime};

use super::*;
use crate::support::cluster_processes::ClusterProcesses;
use crate::support::machine;
use crate::traffic::faults::{APP, Load, go_on, served};

/// Open connections need no valid certificate. So after each life of a certificate, a controller restarts, and an ingress opens new links.
fn serve(life: Duration, lives: u32) {
    machine(&["busybox"]);
    let (mut group, mut cluster) = (Controllers::new(), ClusterProcesses::start(3));
    let flag = format!("--certificate-life={}s", life.as_secs());
    group.cli = cluster.cli.clone();
    cluster.controller.add_argument(&flag);
    let founder = field(&group.cli.json(&["status"]), "leader");
    for server in [2, 3] {
        group.start(server, &[&flag, "--join", &founder, "--token", &group.token()]);
    }
    // The agents have joined with a long life. They renew a certificate that is a month old.
    for index in 0..3 {
        let file = cluster.state().join(format!("node-{}/identity/certificate.pem", index + 1));
        let read = || std::fs::read(&file).expect("the node has joined");
        let first = read();
        cluster.agents[index].kill();
        let earlier = SystemTime::now() - Duration::from_secs(31 * 86_400);
        std::fs::File::open(&file).and_then(|file| file.set_modified(earlier)).expect("our file");
        cluster.agents[index].start_again();
        eventually(|| (read() != first).then_some(()).ok_or("not renewed".to_owned()));
    }
    until_all_are_up(&group.cli);
    group.cli.json(&["user", "add", "ann", "--role=viewer"]);
    for node in ["node-1", "node-3"] {
        group.cli.json(&["cordon", node]);
    }
    crate::load_busybox(&group.cli);
    group.cli.apply(&APP.replace("refuse", "relax"), &["--wait"]);
    served(cluster.ingresses[0]);
    let (load, before) = (Load::begin(cluster.ingresses[0]), cluster.replica_processes().programs);
    for _ in 0..lives {
        // This node is off until its certificate has expired.
        cluster.agents[2].kill();
        assert!(cluster.agents[2].clean_up().status.success());
        go_on(life + Duration::from_secs(1));
        cluster.agents[2].start_again();
        cluster.controller.kill();
        cluster.controller.start_again();
        until_all_are_up(&group.cli);
        served(cluster.ingresses[2]);
    }
    let (count, failed) = load.end();
    println!("{count} requests were served, and {} failed", failed.len());
    assert!(count > 100 && failed.is_empty(), "{failed:#?}");
    assert_eq!(cluster.replica_processes().programs, before);
    cluster.clean_up();
}

fn until_all_are_up(cli: &Cli) {
    eventually(|| {
        let nodes = cli.rows(&["nodes"]);
        nodes.iter().all(|node| node["liveness"] == "up").then_some(()).ok_or(format!("{nodes:?}"))
    });
}

#[test]
fn nodes_and_controllers_renew_their_certificates() {
    serve(Duration::from_secs(15), 1);
}

#[test(slow)]
fn certificates_of_a_minute_serve_for_five_without_a_failed_request() {
    serve(Duration::from_secs(60), 5);
}
