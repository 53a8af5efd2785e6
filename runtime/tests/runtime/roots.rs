//! An unchanged root file system is reused for the next container of the same tenant. A changed one is not.

use std::fs;
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};

use crate::support::{TestNode, launch_in_its_turn, lines, test_node, wait_until};
use bellows_runtime::{ContainerSpec, Runtime};
use bellows_testkit::needs;
use rustix::thread::LinkNameSpaceType;

/// Prints what an app sees of its root, except its own name and address.
const LOOK: &str = "busybox find / -xdev ! -path '/proc*' ! -path '/sys*' ! -path '/dev/pts' ! -path '/dev/mqueue' -exec busybox stat -c '%n %f %u %g %s %Y %h' {} + \
                    | grep -v '^/etc/host'; cat /etc/resolv.conf; busybox stat -c '%n %f %u %g %Y %h' /etc/hosts /etc/hostname";

/// The tests that call this share one range of ids and run alone. Each needs a single slot for all its containers.
fn ready() -> (TestNode, PathBuf) {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("a kernel says what it is");
    let mut numbers = release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    if (numbers.next(), numbers.next()) < (Some(6), Some(15)) {
        needs::ignore(format!("roots are used again from Linux 6.15 on, this is {}", release.trim()));
    }
    let mut node = test_node();
    node.with_the_last_ids();
    let image = node.busybox();
    (node, image)
}

struct RootfsView {
    /// The random id of its root file system. Creation times would be equal for two that are made within one tick of the kernel.
    fsid: u64,
    /// Its network namespace.
    network: PathBuf,
    /// Its output.
    output: Vec<String>,
    /// Content of its /etc/hosts, without its own address and name.
    hosts: String,
}

/// Runs `script` in a container, calls `meanwhile` with its root directory, ends and forgets it, and returns what was observed.
fn life(runtime: &Runtime, mut spec: ContainerSpec, script: &str, meanwhile: impl FnOnce(&Path)) -> RootfsView {
    spec.args = ["/bin/sh", "-c", &format!("{script}; echo over; exec busybox sleep 100000")].map(str::to_owned).into();
    let running = launch_in_its_turn(runtime, &spec);
    let output = || lines(runtime, spec.id.as_str()).into_iter().map(|line| line.text).collect::<Vec<_>>();
    wait_until("it has done its work", || output().last().is_some_and(|line| line == "over"));
    let root = PathBuf::from(format!("/proc/{}/root", running.pid));
    let fsid = rustix::fs::statvfs(root.join("etc/hosts")).expect("it runs").f_fsid;
    let network = fs::read_link(format!("/proc/{}/ns/net", running.pid)).expect("it runs");
    let hosts = fs::read_to_string(root.join("etc/hosts")).expect("text");
    let own = format!("{}\t{}\n", running.address, spec.hostname);
    assert!(hosts.contains(&own), "its own: {hosts}");
    let hosts = hosts.replace(&own, "");
    let output = output();
    meanwhile(&root);
    runtime.kill(&spec.id).expect("killed");
    runtime.reap(&spec.id).expect("reaped");
    runtime.forget(&spec.id).expect("forgotten");
    runtime.settle();
    RootfsView { fsid, network, output, hosts }
}

fn nothing(_: &Path) {}

/// Starts containers until two in a row have had the same root, which the next one will then have too. No root is prepared in advance while
/// memory of an earlier container is still charged to the slot.
fn at_home(runtime: &Runtime, spec: impl Fn(&str) -> ContainerSpec) -> RootfsView {
    let mut last = life(runtime, spec("first"), LOOK, nothing);
    for number in 0..20 {
        let this = life(runtime, spec(&format!("look-{number}")), LOOK, nothing);
        assert_eq!(this.output, last.output);
        if this.fsid == last.fsid {
            return this;
        }
        last = this;
    }
    panic!("no root file system was reused");
}

/// Returns a copy of the image, because mounts cached for one image are not used for another.
fn another(image: &Path, number: usize) -> PathBuf {
    let copy = image.with_file_name(format!("image-{number}"));
    let copied = std::process::Command::new("cp").arg("-a").arg(image).arg(&copy).status().expect("cp runs");
    assert!(copied.success());
    copy
}

#[test(alone)]
fn an_unchanged_root_serves_the_next_container_of_its_tenant() {
    let (node, image) = ready();
    let runtime = node.start();
    let spec = |name: &str, tenant: &str| {
        let mut spec = node.spec(name, &["-"]);
        (spec.root, spec.tenant) = (image.clone(), tenant.to_owned());
        spec
    };
    let before = at_home(&runtime, |name| spec(name, "one"));
    // Reading is no change, and the files of /etc are written anew for each container. Each has its own /dev/shm.
    let again = life(&runtime, spec("cc", "one"), "ls / /etc; cat /etc/hosts; echo x > /dev/shm/new", nothing);
    let scribbled = life(&runtime, spec("d", "one"), ":", |root| {
        for name in ["hosts", "hostname", "resolv.conf"] {
            fs::write(root.join("etc").join(name), "evil\n".repeat(500)).expect("written");
        }
    });
    let after = life(&runtime, spec("e", "one"), LOOK, nothing);
    for seen in [&again, &scribbled, &after] {
        assert_eq!(seen.fsid, before.fsid, "the root is reused");
    }
    // Never for another tenant.
    let other = life(&runtime, spec("f", "two"), LOOK, nothing);
    assert_ne!(other.fsid, before.fsid);
    for seen in [&after, &other] {
        assert_eq!(seen.output, before.output);
        assert_eq!(seen.hosts, before.hosts);
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// Reuse is only proven safe for containers with default privileges.
#[test(alone)]
fn a_container_with_added_capabilities_keeps_its_root() {
    let (node, image) = ready();
    let runtime = node.start();
    let spec = |name: &str| {
        let mut spec = node.spec(name, &["-"]);
        spec.root = image.clone();
        spec.add_capabilities = bellows_linux::capabilities::grantable_number("sys_ptrace").into_iter().collect();
        spec
    };
    let all = ["a", "b", "c", "d"].map(|name| life(&runtime, spec(name), ":", nothing).fsid);
    for (number, fsid) in all.iter().enumerate() {
        assert!(!all[..number].contains(fsid), "a root of its own for each");
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// Changes inside a container that the next one would see.
const CHANGES: [&str; 17] = [
    "echo x > /new",
    "echo x > /new; busybox rm /new",
    "busybox mkdir /etc/new",
    "touch /etc/new; busybox rm /etc/new",
    "echo x > /bin/new",
    "busybox rm /bin/cat",
    "busybox mv /etc/hosts /etc/h; busybox mv /etc/h /etc/hosts",
    "busybox ln /etc/hosts /etc/h",
    "busybox rm /etc/resolv.conf; touch /etc/resolv.conf",
    "busybox chmod 700 /",
    "busybox chmod 755 /etc",
    "busybox chown 5:5 /etc",
    "busybox touch -d @5 /",
    "busybox touch -d @0 /etc",
    "busybox chmod 666 /etc/hosts",
    "busybox chown 5 /etc/hostname",
    "busybox chmod 777 /dev/bellows/busy",
];

/// Binds a socket in that network namespace, with a name that is visible there.
fn named_socket(network: PathBuf) -> UnixDatagram {
    let bound = std::thread::spawn(move || {
        let network = fs::File::open(network).expect("the container's network");
        rustix::thread::move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).expect("entered");
        UnixDatagram::bind_addr(&SocketAddr::from_abstract_name("left behind").expect("a name")).expect("bound")
    });
    bound.join().expect("a socket")
}

#[test(alone)]
fn a_changed_root_is_not_reused() {
    let (node, image) = ready();
    let runtime = node.start();
    let attribute = |root: &Path| {
        let hosts = root.join("etc/hosts");
        rustix::fs::setxattr(&hosts, "user.note", b"x", rustix::fs::XattrFlags::empty()).expect("tmpfs keeps it");
    };
    let flag = |root: &Path| {
        let hosts = fs::File::open(root.join("etc/hosts")).expect("a file");
        rustix::fs::ioctl_setflags(&hosts, rustix::fs::IFlags::NODUMP).expect("tmpfs keeps it");
    };
    for number in 0..CHANGES.len() + 3 {
        let image = another(&image, number);
        let spec = |name: &str| {
            let mut spec = node.spec(&format!("{name}-{number}"), &["-"]);
            spec.root = image.clone();
            spec
        };
        let before = at_home(&runtime, spec);
        // A socket that was sent over itself stays open in the network namespace.
        let mut socket_left = None;
        let left = |root: &Path| socket_left = Some(named_socket(root.with_file_name("ns/net")));
        let (what, changing) = match CHANGES.get(number) {
            Some(script) => (*script, life(&runtime, spec("changing"), script, nothing)),
            None if number == CHANGES.len() => ("attribute", life(&runtime, spec("changing"), ":", attribute)),
            None if number == CHANGES.len() + 1 => ("flag", life(&runtime, spec("changing"), ":", flag)),
            None => ("socket", life(&runtime, spec("changing"), ":", left)),
        };
        assert_eq!(changing.fsid, before.fsid, "{what}: it was another's, whose root it may change");
        let after = life(&runtime, spec("after"), LOOK, nothing);
        assert_ne!(after.fsid, changing.fsid, "{what}");
        assert_eq!(after.output, before.output, "{what}");
        assert!(socket_left.is_none() || after.network != changing.network, "its name in that network may be seen");
        fs::remove_dir_all(&image).expect("removed");
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}
