//! The manual's example stack on three nodes, with images made of this machine's programs.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{TryRecvError, sync_channel};

use bellows_testkit::needs;

use super::ordinary::image_of;
use super::support::cli::{Cli, field};
use super::support::cluster_processes::ClusterProcesses;
use super::support::http::curl;
use super::support::machine;
use super::support::replica_processes::kill_process;
use super::together::{set_secret, shell};
use super::{eventually, ready};

const STACK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/examples/stack/stack.yaml");
const DRIVER: &str = "/usr/lib/python3/dist-packages/psycopg2";

#[test]
fn the_stack_serves_through_a_release_a_new_password_a_drain_and_a_lost_node() {
    machine(&["nginx", "pg_createcluster", "mkfs.ext4", "curl"]);
    if !Path::new(DRIVER).exists() {
        needs::missing("not installed: python3-psycopg2");
    }
    let mut cluster = ClusterProcesses::start(3);
    let cli = &cluster.cli;
    load_images(cli);
    set_secret(cli, "db-login", "blue:first");
    cli.json(&["apply", "-f", STACK, "--wait", "--timeout", "2m"]);
    let home = field(&cli.replicas("db")[0], "node");
    let index = home.rsplit('-').next().and_then(|number| number.parse::<usize>().ok()).expect("node-N") - 1;
    let ingress = cluster.ingresses[index];
    eventually(|| visit(ingress));
    let failed = failures_during(ingress, || {
        cli.json(&["restart", "api", "--wait"]);
        alter_role(cli, "green password 'second'");
        set_secret(cli, "db-login", "green:second");
        cli.json(&["wait", "api"]);
        alter_role(cli, "blue password null");
        cli.json(&["drain", &home, "--wait"]);
    });
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(field(&cli.replicas("db")[0], "node"), home);
    cli.json(&["uncordon", &home]);
    let lost = (index + 1) % 3;
    let failed = failures_during(ingress, || {
        cluster.agents[lost].kill();
        eventually(|| {
            let mut replicas = [cli.replicas("api"), cli.replicas("web")].concat();
            replicas.retain(|row| field(row, "node") != format!("node-{}", lost + 1));
            if ready(&replicas) == 6 { Ok(()) } else { Err(format!("{replicas:?}")) }
        });
    });
    assert!(failed.len() <= 1, "only one request was in progress: {failed:?}");

    let before = eventually(|| visit(ingress));
    assert!(cluster.agents[lost].restart());
    cluster.until_ready(3);
    cluster.all().for_each(|process| process.kill());
    cluster.replica_processes().inits.into_iter().for_each(kill_process);
    assert!(cluster.all().all(|process| process.restart()));
    assert!(eventually(|| visit(ingress)) > before, "the data survives when every process is killed");
    cluster.until_ready(3);
    for app in ["web", "api", "db"] {
        cluster.cli.json(&["rm", app, "--wait"]);
    }
    cluster.end();
}

fn alter_role(cli: &Cli, change: &str) {
    let script = format!("set -- /usr/lib/postgresql/*/bin/psql; $1 -h /tmp -c \"alter role {change}\"");
    assert_eq!(shell(cli, "db", &script), "ALTER ROLE\n");
}

/// Returns the number of visits that the stack has counted.
fn visit(ingress: SocketAddr) -> Result<u64, String> {
    let output = curl(&["-H", "Host: shop.test", &ingress.to_string()]);
    output
        .strip_suffix(
            " visits
",
        )
        .and_then(|count| count.parse().ok())
        .ok_or(output)
}

/// Sends one request after the other while `change` runs.
fn failures_during(ingress: SocketAddr, change: impl FnOnce()) -> Vec<String> {
    let (running, ended) = sync_channel::<()>(0);
    let client = std::thread::spawn(move || {
        let next = || (ended.try_recv() == Err(TryRecvError::Empty)).then(|| visit(ingress));
        std::iter::from_fn(next).filter_map(Result::err).collect()
    });
    change();
    drop(running);
    client.join().expect("it only counts")
}

fn load_images(cli: &Cli) {
    let load = |name: &str, paths: Vec<PathBuf>| {
        let texts = [
            ("/etc/passwd", "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n"),
            ("/etc/group", "root:x:0:\n"),
            ("/var/lib/nginx/empty", ""),
        ];
        let work = tempfile::tempdir().expect("a temporary folder");
        let layout = image_of(&paths.iter().map(PathBuf::as_path).collect::<Vec<_>>(), &texts)(work.path());
        cli.json(&["image", "load", &layout.to_string_lossy(), "--name", name]);
    };
    load("nginx:1.27", vec!["/usr/sbin/nginx".into()]);

    load("python-psycopg2", [super::images::python_files(), vec![DRIVER.into()]].concat());

    let home = super::images::postgres_home();
    let files = "bin/initdb bin/postgres bin/psql lib/plpgsql.so lib/dict_snowball.so /bin/sh /bin/cat /bin/rm /bin/mv \
        /usr/share/postgresql /usr/share/zoneinfo/UTC /usr/bin/locale";
    load("postgres:17", files.split(' ').map(|file| home.join(file)).collect());
}
