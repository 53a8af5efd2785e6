//! What clients of the ingress see during a release.

use super::support::cluster_processes::ClusterProcesses;
use super::support::{http, machine};
use super::*;

fn web(version: &str, port: u16, min_ready: &str) -> String {
    let command = format!("[sh, -c, 'echo -n {version} >/index.html; exec httpd -f -p {port} -h /']");
    app("web", &command, &format!("replicas: 3\nports: [{port}]\nroutes: [{{path: /}}]\nmin_ready: {min_ready}"))
}

#[test]
fn only_a_revision_that_has_passed_its_trial_gets_requests() {
    machine(&["busybox"]);
    let (cluster, work) = (ClusterProcesses::start(2), tempfile::tempdir().expect("a temporary folder"));
    let cli = &cluster.cli;
    cli.json(&["image", "load", &images::busybox(work.path()).to_string_lossy(), "--name", "busybox"]);
    let served =
        || cluster.ingresses.iter().cycle().take(16).map(|node| http::body(*node, "/")).collect::<BTreeSet<_>>();
    cli.apply(&web("one", 80, "10m"), &["--wait"]);
    cli.apply(&web("two", 80, "10m"), &[]);
    eventually(|| (ready(&cli.replicas("web")) == 4).then_some(()).ok_or("no trial replica is ready".to_owned()));
    assert_eq!(served(), ["one".to_owned()].into());

    // Every request succeeds, also while replicas with different ports run side by side.
    cli.apply(&web("three", 81, "500ms"), &[]);
    std::thread::scope(|scope| {
        let rollout = scope.spawn(|| cli.json(&["scale", "web", "3", "--wait", "--timeout", "60s"]));
        while !rollout.is_finished() {
            assert!(!served().contains("two"));
        }
    });
    assert_eq!(served(), ["three".to_owned()].into());
    cli.json(&["rm", "web", "--wait"]);
    cluster.end();
}
