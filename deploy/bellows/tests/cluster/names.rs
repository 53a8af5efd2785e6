//! Names outside the cluster: a replica with egress resolves what its node resolves. Both ask glibc, through `getent`.

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;

use super::ingress::{processes, signal};
use super::ordinary::image_of;
use super::support::cli::{Cli, text};
use super::support::machine;
use super::together::{server, shell, until_prints};
use super::{BusyboxCluster, eventually, with_busybox};

/// Has the address 127.0.0.1.
pub const LOCAL_NAME: &str = "local.corp.test";
/// The other names that exist, and the last byte of their addresses in 192.0.2.0/24.
const ZONE: [(&str, u8); 6] = [
    ("mail.corp.test", 1),
    ("db.eu.corp.test", 2),
    ("a.b", 3),
    ("a.b.corp.test", 4),
    ("api.corp.test", 5),
    ("vm.cloud.internal", 6),
];

#[derive(Clone, Copy, PartialEq)]
enum Behaviour {
    Answers,
    Refuses,
    Silent,
}

/// Starts a name server in the test's network. Returns the names that it is asked for.
fn name_server(address: &str, behaviour: Behaviour) -> Arc<Mutex<Vec<String>>> {
    let socket = UdpSocket::bind((address, 53)).expect("a free address");
    let asked = Arc::<Mutex<Vec<String>>>::default();
    let log = asked.clone();
    std::thread::spawn(move || {
        let mut question = [0; 2_000];
        while let Ok((_, client)) = socket.recv_from(&mut question) {
            let (name, reply) = reply_to(&question, behaviour);
            log.lock().expect("not poisoned").push(name);
            if behaviour != Behaviour::Silent {
                socket.send_to(&reply, client).expect("sent");
            }
        }
    });
    asked
}

fn reply_to(question: &[u8], behaviour: Behaviour) -> (String, Vec<u8>) {
    let mut labels = Vec::new();
    let mut at = 12;
    while question[at] > 0 {
        labels.push(text(&question[at + 1..][..question[at].into()]));
        at += 1 + usize::from(question[at]);
    }
    let name = labels.join(".");
    let found = ZONE.iter().find(|(known, _)| *known == name).map(|(_, last)| [192, 0, 2, *last]);
    let found = found.or((name == LOCAL_NAME).then_some([127, 0, 0, 1]));
    let code = if behaviour == Behaviour::Refuses { 5 } else { found.map_or(3, |_| 0) };
    let record = found.filter(|_| code == 0 && question[at + 2] == 1);
    let record = record.map(|address| [&[0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4][..], &address].concat());
    let header = [0x81, 0x80 | code, 0, 1, 0, record.is_some().into(), 0, 0, 0, 0];
    (name, [&question[..2], &header, &question[12..at + 5], &record.unwrap_or_default()].concat())
}

/// Gives this thread and the programs that it starts files of their own in /etc. Returns the path of resolv.conf.
fn own_resolver_files(folder: &Path, resolv_conf: &str) -> PathBuf {
    unshare(CloneFlags::CLONE_NEWNS).expect("root can create a mount namespace");
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).expect("private mounts");
    let hosts = "127.0.0.1 localhost\n192.0.2.70 nas.corp.test nas\n";
    for (name, content) in [("resolv.conf", resolv_conf), ("hosts", hosts), ("nsswitch.conf", "hosts: files dns\n")] {
        fs::write(folder.join(name), content).expect("writable");
        let target = Path::new("/etc").join(name);
        mount(Some(&folder.join(name)), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .expect("the file exists");
    }
    folder.join("resolv.conf")
}

/// Lets this thread and the programs that it starts resolve the names above, after 3 s for each silent server.
pub fn use_name_servers(folder: &Path, silent: u8) {
    let mut resolv_conf = "options timeout:3\n".to_owned();
    for number in 0..=silent {
        let address = format!("127.0.53.{}", number + 1);
        name_server(&address, if number < silent { Behaviour::Silent } else { Behaviour::Answers });
        resolv_conf += &format!("nameserver {address}\n");
    }
    own_resolver_files(folder, &resolv_conf);
}

/// Starts the apps `api`, `open` with egress, and `closed` without.
fn cluster() -> BusyboxCluster {
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let programs = ["/usr/bin/getent", "/usr/bin/sleep", "/bin/sh"].map(Path::new);
    let work = tempfile::tempdir().expect("a temporary folder");
    cli.json(&["image", "load", &image_of(&programs, &[])(work.path()).to_string_lossy(), "--name", "glibc"]);
    cli.apply(&server(""), &["--wait"]);
    for (name, egress) in [("open", true), ("closed", false)] {
        cli.apply(
            &format!("{{name: {name}, image: glibc, command: [sleep, '100000'], egress: {egress}}}"),
            &["--wait"],
        );
    }
    cluster
}

/// Returns a script that prints the first address of each name, or `-`.
fn look_up(names: &str) -> String {
    format!("for name in {names}; do set -- $(getent ahostsv4 $name); printf '%s ' ${{1:--}}; done")
}

fn assert_resolves_as_on_the_node(cli: &Cli, names: &str, expected: &str) {
    let on_node = Command::new("sh").args(["-c", &look_up(names)]).output().expect("a shell");
    assert_eq!(text(&on_node.stdout), expected, "on the node");
    until_prints(cli, "open", &look_up(names), expected);
}

#[test]
fn outside_names_resolve_as_on_the_node_and_follow_its_changes() {
    machine(&["busybox", "getent", "ip"]);
    let added = Command::new("ip").args(["address", "add", "169.254.77.7", "dev", "lo"]).status();
    assert!(added.expect("ip is installed").success());
    let asked = name_server("169.254.77.7", Behaviour::Answers);
    name_server("::1", Behaviour::Answers);
    name_server("127.0.0.53", Behaviour::Refuses);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let resolv_conf = own_resolver_files(folder.path(), "nameserver 169.254.77.7\nsearch lab.test corp.test\n");
    let cluster = cluster();
    let cli = &cluster.dev.cli;
    let names = "mail.corp.test mail db.eu db.eu. a.b vm.cloud.internal nas none";
    assert_eq!(shell(cli, "closed", &look_up(names)), "- ".repeat(8));
    assert!(shell(cli, "open", &look_up("api")).starts_with("10."), "an app takes precedence");
    assert_eq!(*asked.lock().expect("not poisoned"), [""; 0], "neither question has left the node");
    assert_resolves_as_on_the_node(cli, names, "192.0.2.1 192.0.2.1 192.0.2.2 - 192.0.2.3 192.0.2.6 192.0.2.70 - ");
    assert!(!asked.lock().expect("not poisoned").iter().any(|name| name.contains("default.internal")));
    fs::write(&resolv_conf, "nameserver 127.0.0.53\nnameserver ::1\ndomain corp.test\noptions ndots:2\n")
        .expect("writable");
    assert_resolves_as_on_the_node(cli, "mail a.b", "192.0.2.1 192.0.2.4 ");
    name_server("127.0.0.1", Behaviour::Answers);
    fs::write(&resolv_conf, "").expect("writable");
    assert_resolves_as_on_the_node(cli, "mail a.b", "- 192.0.2.3 ");
    let failed = processes("bellows-ingress").pop_first().expect("the node has an ingress");
    signal(failed, Signal::SIGKILL);
    until_prints(cli, "open", &look_up("a.b"), "192.0.2.3");
    cluster.end();
}

#[test]
fn app_names_do_not_wait_for_silent_name_servers() {
    machine(&["busybox", "getent"]);
    let asked = name_server("127.0.0.53", Behaviour::Silent);
    let folder = tempfile::tempdir().expect("a temporary folder");
    own_resolver_files(folder.path(), "nameserver 127.0.0.53\noptions timeout:30\n");
    let cluster = cluster();
    let cli = &cluster.dev.cli;
    let flood = "i=0; while [ $i -lt 100 ]; do getent ahosts n$i.test & i=$((i + 1)); done; exec sleep 100000";
    cli.apply(&format!("{{name: open, image: glibc, command: [sh, -c, '{flood}'], egress: true}}"), &["--wait"]);
    eventually(|| {
        Some(asked.lock().expect("not poisoned").len()).filter(|count| *count >= 100).ok_or("few questions".to_owned())
    });
    // The ingress holds each of those questions for 30 s.
    let printed = shell(cli, "open", &format!("export RES_OPTIONS='timeout:3 attempts:1'; {}", look_up("api")));
    assert!(printed.starts_with("10."), "{printed}");
    cluster.end();
}
