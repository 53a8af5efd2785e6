//! With two silent name servers, a lookup takes longer than any timeout for connecting.

use std::path::Path;

use super::names::{LOCAL_NAME, use_name_servers};
use super::signals::{until_explained, worker};
use super::support::cli::{BELLOWS, Cli};
use super::support::cluster_processes::ClusterProcesses;
use super::support::machine;
use super::support::registry::{TOOLS, TestRegistry};
use super::*;

fn by_name(address: &str) -> String {
    address.replace("127.0.0.1", LOCAL_NAME)
}

/// Returns a client that knows the controller only by its name.
fn client_by_name(cluster: &ClusterProcesses) -> Cli {
    let credential = fs::read_to_string(field(&cluster.controller.ready, "credential")).expect("readable");
    let path = cluster.state().join("by-name.json");
    fs::write(&path, by_name(&credential)).expect("writable");
    Cli::new(&path)
}

#[test]
fn agents_commands_pulls_and_metric_sources_outlast_silent_name_servers() {
    machine(&TOOLS);
    let registry = TestRegistry::plain();
    let image = by_name(&registry.push("web:1", "one", &[]));
    let folder = tempfile::tempdir().expect("a temporary folder");
    use_name_servers(folder.path(), 2);
    let cluster = ClusterProcesses::start_changed(Path::new(BELLOWS), 1, |arguments| {
        let at = arguments.iter().position(|argument| argument == "--controller").expect("it was given");
        arguments[at + 1] = by_name(&arguments[at + 1].to_string_lossy()).into();
    });
    let cli = &cluster.cli;
    load_busybox(cli);
    cli.json(&["registry", "set", &by_name(&registry.host), "--plain-http"]);

    // The three lookups run at the same time.
    cli.apply(&(worker("queue", &format!("http: {{url: 'http://{LOCAL_NAME}/', field: jobs}}")) + "egress: true"), &[]);
    std::thread::scope(|scope| {
        scope.spawn(|| cli.json(&["image", "pull", &image]));
        assert_eq!(client_by_name(&cluster).rows(&["nodes"]).len(), 1);
    });
    // Only a reading that knows the address can fail with this cause.
    until_explained(cli, "queue", "no app may reach loopback");
    cluster.end();
}
