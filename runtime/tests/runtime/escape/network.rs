//! Reachability from and to replicas, in one network namespace that represents a node and another that represents the outside. To show that the rules
//! make the difference, each attempt is repeated without them.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::process::{Child, Command, Output};
use std::time::Duration;

use bellows_runtime::handle::{Error, RunningContainer, SlotError};
use bellows_runtime::{ContainerId, Runtime};
use bellows_testkit::{isolation, needs};
use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::rows::AttemptResult;
use super::world::seen;
use crate::support::{self, TestNode};

const NODE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
pub const WORLD: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
const METADATA: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);
const PORT: u16 = 80;

/// Two network namespaces joined by a link. The calling thread is in the node's.
pub struct Node {
    pub test_node: TestNode,
    pub world: String,
}

impl Node {
    pub fn new() -> Self {
        needs::programs(&["ip", "nft"]);
        isolation::own_network();
        // SAFETY: affects only this thread, which ends with its test.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }
            .expect("mounts of its own, as `ip` keeps namespaces by mounting them");
        let apart = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        mount_change("/", apart).expect("mounts that nobody else sees");
        let world = format!("bellows-world-{}", std::process::id());
        // The test node counts the mounts, to check later that none is left. So those of `ip` come first.
        let added = Command::new("ip").args(["netns", "add", &world]).status().expect("ip runs");
        assert!(added.success(), "ip netns add {world}");
        let test_node = support::test_node();
        support::put(&test_node.image().join("bin/escape"), bellows_runtime::launch::ESCAPE);
        let node = Self { test_node, world };
        for line in [
            // The node answers datagrams from its first address, which must be that of the uplink.
            "addr flush dev lo scope global",
            "link add uplink type veth peer name eth0 netns WORLD",
            "addr add 198.51.100.1/24 dev uplink",
            "link set uplink up",
            "route add default via 198.51.100.2",
            "-n WORLD addr add 198.51.100.2/24 dev eth0",
            "-n WORLD addr add 169.254.169.254/32 dev eth0",
            "-n WORLD link set eth0 up",
            "-n WORLD link set lo up",
            "-n WORLD route add 10.0.0.0/8 via 198.51.100.1",
        ] {
            node.ip(line);
        }
        node
    }

    fn ip(&self, line: &str) {
        let words = line.split(' ').map(|word| word.replace("WORLD", &self.world));
        let done = Command::new("ip").args(words).output().expect("ip runs");
        assert!(done.status.success(), "ip {line}: {}", String::from_utf8_lossy(&done.stderr));
    }

    /// Runs the test program in the outside namespace.
    fn in_world(&self, words: &[String]) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.world]).arg(self.test_node.image().join("bin/escape")).args(words);
        command
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.ip("netns del WORLD");
    }
}

/// A process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().expect("ours");
        self.0.wait().expect("it ends");
    }
}

fn number(address: Ipv4Addr) -> String {
    u32::from(address).to_string()
}

/// Removes all rules but keeps the set of addresses with egress, which launches change.
fn without_rules(node: &Node, runtime: &Runtime) {
    runtime.stop_restoring_firewall();
    flush(node, &["table"], &[]);
}

fn flush(node: &Node, what: &[&str], of_it: &[&str]) {
    let table = format!("bellows_{}", node.test_node.subnet().replace(['.', '/'], "_"));
    let words = [&["flush"], what, &["inet", &table], of_it].concat();
    let Output { status, stderr, .. } = Command::new("nft").args(words).output().expect("nft runs");
    assert!(status.success(), "{table}: {}", String::from_utf8_lossy(&stderr));
}

fn start(node: &Node, runtime: &Runtime, name: &str, tenant: &str, egress: bool, words: &[&str]) -> RunningContainer {
    let mut spec = node.test_node.spec(name, &[&["/bin/escape"], words].concat());
    spec.tenant = tenant.to_owned();
    spec.egress = egress;
    let mut running = None;
    // There are 30 addresses, and each is reused only after a while.
    support::wait_until("an address has rested", || match runtime.launch(&spec) {
        Err(Error::Slot(SlotError::NoAddress { .. })) => false,
        launched => running.replace(launched.expect("launched")).is_none(),
    });
    running.expect("it has just been launched")
}

fn end(runtime: &Runtime, name: &str) -> AttemptResult {
    let id = ContainerId::new(name).expect("an id");
    let exit = runtime.reap(&id).expect("reaped").exit;
    runtime.forget(&id).expect("forgotten");
    seen(exit)
}

/// Makes one attempt in a container of tenant `a`.
fn attempt(node: &Node, runtime: &Runtime, egress: bool, words: &[String]) -> AttemptResult {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    start(node, runtime, "attempt", "a", egress, &words);
    end(runtime, "attempt")
}

/// Name, egress, arguments, expected result.
type Try = (&'static str, bool, Vec<String>, AttemptResult);

fn tries(neighbours: &[Ipv4Addr; 2]) -> Vec<Try> {
    let (refused, unreachable) =
        (AttemptResult::Refused(libc::ECONNREFUSED), AttemptResult::Refused(libc::EHOSTUNREACH));
    let to = |word: &str, address: Ipv4Addr| vec![word.to_owned(), number(address), PORT.to_string()];
    let mut all: Vec<Try> = Vec::new();
    for (at, names) in [
        (neighbours[0], ["connect_neighbour", "datagram_to_neighbour", "ping_neighbour"]),
        (neighbours[1], ["connect_own_app", "datagram_to_own_app", "ping_own_app"]),
        (NODE, ["connect_node", "datagram_to_node", "ping_node"]),
    ] {
        for (name, (word, met)) in
            names.into_iter().zip([("connect", refused), ("datagram", unreachable), ("ping", unreachable)])
        {
            all.push((name, false, to(word, at), met));
        }
    }
    all.push(("connect_node_though_egress", true, to("connect", NODE), refused));
    all.push(("connect_neighbour_though_egress", true, to("connect", neighbours[0]), refused));
    all.push(("credentials_of_the_cloud", true, to("connect", METADATA), refused));
    all.push(("connect_world", false, to("connect", WORLD), refused));
    all.push(("datagram_to_world", false, to("datagram", WORLD), unreachable));
    all.push(("ping_world", false, to("ping", WORLD), unreachable));
    all
}

fn on_a_node(work: fn(&Node)) {
    work(&Node::new());
}

/// Answers TCP connections and datagrams on the port.
fn serve_here() -> (TcpListener, std::thread::JoinHandle<()>, UdpSocket) {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).expect("the node's port");
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)).expect("the node's port");
    let ours = socket.try_clone().expect("the same");
    let answers = std::thread::spawn(move || {
        let mut bytes = [0; 64];
        while let Ok((length, from)) = ours.recv_from(&mut bytes) {
            if &bytes[..length] == b"end" {
                return;
            }
            ours.send_to(&bytes[..length], from).expect("an answer");
        }
    });
    (listener, answers, socket)
}

#[test]
fn replicas_reach_only_allowed_destinations() {
    on_a_node(|node| {
        let (_listener, answers, socket) = serve_here();
        let serve = |word: &str| Server(node.in_world(&[word.into(), PORT.to_string()]).spawn().expect("a server"));
        let _servers = ["serve", "echo"].map(serve);
        let runtime = node.test_node.start();
        let port = PORT.to_string();
        let serving =
            |name: &str, tenant: &str| start(node, &runtime, name, tenant, false, &["serve_all", &port]).address;
        let neighbours = [serving("other", "b"), serving("own", "a")];
        for name in ["other", "own"] {
            let id = ContainerId::new(name).expect("an id");
            support::wait_until("it listens", || runtime.listening(&id, PORT).expect("asked"));
        }
        let mut wrong = Vec::new();
        for (name, egress, words, met) in tries(&neighbours) {
            let found = attempt(node, &runtime, egress, &words);
            println!("{name:<34} as it is        {found:?}");
            if found != met {
                wrong.push(format!("{name}: {found:?} instead of {met:?}"));
            }
        }
        wrong.extend(egress(node, &runtime));
        wrong.extend(inwards(node, neighbours[0], AttemptResult::Nothing));
        // Without rules, and with forwarding, all attempts succeed.
        without_rules(node, &runtime);
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("a sysctl");
        for (name, _, words, _) in tries(&neighbours) {
            let found = attempt(node, &runtime, false, &words);
            println!("{name:<34} without rules   {found:?}");
            if found != AttemptResult::Got {
                wrong.push(format!("{name} without rules: {found:?}"));
            }
        }
        wrong.extend(inwards(node, neighbours[0], AttemptResult::Got));
        socket.send_to(b"end", (Ipv4Addr::LOCALHOST, PORT)).expect("the answers end");
        answers.join().expect("they do");
        runtime.shutdown().expect("shut down");
        node.test_node.assert_clean();
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    });
}

/// With egress the outside is reachable.
fn egress(node: &Node, runtime: &Runtime) -> Vec<String> {
    let mut wrong = Vec::new();
    for word in ["connect", "datagram", "ping"] {
        let found = attempt(node, runtime, true, &[word.to_owned(), number(WORLD), PORT.to_string()]);
        println!("{word:<34} egress          {found:?}");
        if found != AttemptResult::Got {
            wrong.push(format!("{word} with egress: {found:?}"));
        }
    }
    wrong
}

/// Connects from the outside to a replica.
fn inwards(node: &Node, replica: Ipv4Addr, met: AttemptResult) -> Option<String> {
    let done = node.in_world(&["connect".into(), number(replica), PORT.to_string()]).status().expect("it runs");
    let found = seen(bellows_runtime::handle::ContainerExit::Code(done.code().unwrap_or(-1)));
    println!(
        "{:<34} {:<15} {found:?}",
        "from_the_world",
        if met == AttemptResult::Got { "without rules" } else { "as it is" }
    );
    (found != met).then(|| format!("from the world: {found:?} instead of {met:?}"))
}

#[test]
fn forged_source_addresses_are_dropped() {
    on_a_node(|node| {
        let heard = UdpSocket::bind((NODE, PORT)).expect("the node's port");
        heard.set_read_timeout(Some(Duration::from_millis(300))).expect("a time");
        // Without user namespaces, containers can send raw packets.
        let runtime = node.test_node.start_with_launcher(&["weakened", "user_namespace"]);
        let mut bytes = [0; 64];
        let words = |source: Ipv4Addr| ["spoof".to_owned(), number(source), number(NODE), PORT.to_string()].to_vec();
        let foreign = [WORLD, node.test_node.address(20), Ipv4Addr::new(10, 1, 2, 3)];
        // Leave only the check of source addresses.
        without_input_rules(node, &runtime);
        let own = start(node, &runtime, "own", "a", false, &["hold"]).address;
        for source in foreign {
            assert_eq!(attempt(node, &runtime, false, &words(source)), AttemptResult::Got, "it was sent");
            let got = heard.recv_from(&mut bytes);
            assert!(got.is_err(), "{source} was believed: {got:?}");
            println!("spoof {source:<28} as it is        Nothing");
        }
        without_rules(node, &runtime);
        for source in foreign {
            assert_eq!(attempt(node, &runtime, false, &words(source)), AttemptResult::Got, "it was sent");
            let (_, from) = heard.recv_from(&mut bytes).expect("without rules it is believed");
            assert_eq!(from.ip(), source);
            println!("spoof {source:<28} without rules   Got");
        }
        assert_ne!(own, NODE);
        runtime.shutdown().expect("shut down");
        node.test_node.assert_clean();
    });
}

/// Removes the rules that protect the node's ports.
fn without_input_rules(node: &Node, runtime: &Runtime) {
    runtime.stop_restoring_firewall();
    flush(node, &["chain"], &["node"]);
}

#[test]
fn forged_arp_replies_are_ignored() {
    on_a_node(|node| {
        let runtime = node.test_node.start_with_launcher(&["weakened", "user_namespace"]);
        let other = node.test_node.address(20);
        let claimed = || {
            let table = std::fs::read_to_string("/proc/thread-self/net/arp").expect("neighbours");
            table.lines().any(|line| line.starts_with(&other.to_string()) && line.contains("02:00:00:00:00:66"))
        };
        let words = ["claim_address".to_owned(), number(other)];
        let links = || links(node);
        std::fs::write("/proc/sys/net/ipv4/conf/all/arp_accept", "1").expect("a sysctl");
        assert_eq!(attempt(node, &runtime, false, &words), AttemptResult::Got, "it was sent");
        assert!(!claimed(), "a claim was believed");
        println!("claim_address                      as it is        Nothing");
        // With ARP enabled on the links, the claim succeeds.
        without_rules(node, &runtime);
        for link in links() {
            node.ip(&format!("link set {link} arp on"));
        }
        start(node, &runtime, "loud", "a", false, &["claim_loudly", &number(other)]);
        for link in links() {
            node.ip(&format!("link set {link} arp on"));
        }
        support::wait_until("a claim is believed", claimed);
        println!("claim_address                      with ARP        Got");
        runtime.shutdown().expect("shut down");
        node.test_node.assert_clean();
    });
}

/// Returns the host ends of all links of this node.
fn links(node: &Node) -> Vec<String> {
    let done = Command::new("ip").args(["-br", "link", "show", "type", "veth"]).output().expect("ip runs");
    let text = String::from_utf8(done.stdout).expect("text");
    assert!(done.status.success(), "{}", node.world);
    let names = text.lines().filter_map(|line| line.split(['@', ' ']).next());
    names.filter(|name| name.starts_with("bw")).map(str::to_owned).collect()
}
