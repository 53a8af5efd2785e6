//! Links between two ingresses: one receives the requests, the other owns the replica.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};

use bellows_agent_core::traffic::{Protocol, TrafficPolicy};
use bellows_ingress::{IngressConfig, LinkIdentity, ListenerRole};
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};

use crate::http1::wait_until;
use crate::support::{
    Server, TEST_TIMEOUT, TestNode, close, free_port, hold_policy, read_all, read_bytes, read_header, replica_id,
};

/// A certificate authority of a cluster.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let pem = params.self_signed(&key).expect("a certificate").pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Issues a certificate like the controller does: for client authentication, with a name and no address.
    fn identity(&self, name: &str) -> LinkIdentity {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        LinkIdentity {
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
            authority_pem: self.pem.clone(),
        }
    }
}

/// Starts two linked nodes. Returns the one that clients connect to, the owner of replica 1, and the address of the owner.
pub fn pair(
    app_port: u16,
    policy: TrafficPolicy,
    protocol: Protocol,
    names: [LinkIdentity; 2],
) -> (TestNode, TestNode, SocketAddr) {
    let started = names.map(|identity| {
        let config = IngressConfig { identity: Some(identity), ..IngressConfig::default() };
        let node = TestNode::with_config(app_port, policy.clone(), protocol, config);
        let address = node.listen(ListenerRole::Links, free_port());
        (node, address)
    });
    let [(entry, _), (owner, address)] = started;
    owner.set_replica(1, false);
    (entry, owner, address)
}

pub fn nodes() -> [LinkIdentity; 2] {
    let authority = Authority::new();
    [authority.identity("node:1"), authority.identity("node:2")]
}

#[test]
fn a_remote_request_is_counted_once_by_the_owner() {
    let (started, seen) = std::sync::mpsc::sync_channel(10);
    let (release, released) = std::sync::mpsc::sync_channel::<()>(10);
    let released = std::sync::Mutex::new(released);
    let server = Server::start(1, 0, move |mut stream| {
        let got = read_header(&mut stream);
        started.send(()).expect("sent");
        released.lock().expect("not poisoned").recv().expect("released");
        stream
            .write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{got}", got.len()).as_bytes())
            .expect("sent");
    });
    let (entry, owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Http, nodes());
    entry.add_remote_replica(1, 2, TrafficPolicy::default(), address);
    let mut stream = entry.connect();
    stream.write_all(b"GET /far HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").expect("sent");
    seen.recv().expect("it is in the app");
    assert_eq!(owner.ingress.in_flight(replica_id(1)), 1);
    release.send(()).expect("sent");
    let response = read_all(&mut stream);
    assert!(
        response.starts_with("HTTP/1.1 200")
            && response.contains("GET /far")
            && response.contains("X-Forwarded-For: 127.0.0.1\r\n"),
        "{response}"
    );
    wait_until(|| owner.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn links_carry_large_bodies_and_upgraded_connections() {
    let size = 5 << 20;
    let server = Server::start(1, 0, move |mut stream| {
        let request = read_header(&mut stream);
        if request.contains("Upgrade: echo") {
            stream
                .write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n")
                .expect("sent");
            let mut all = Vec::new();
            stream.read_to_end(&mut all).expect("until the other side's end");
            return stream.write_all(&all).expect("sent");
        }
        let body = read_bytes(&mut stream, size);
        stream.write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {size}\r\n\r\n").as_bytes()).expect("sent");
        stream.write_all(&body).expect("sent");
    });
    let (entry, _owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Http, nodes());
    entry.add_remote_replica(1, 2, TrafficPolicy::default(), address);
    let body: Vec<u8> = (0..size).map(|n| (n % 251) as u8).collect();
    let mut stream = entry.connect();
    stream.write_all(format!("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: {size}\r\n\r\n").as_bytes()).expect("sent");
    stream.write_all(&body).expect("sent");
    assert!(read_header(&mut stream).starts_with("HTTP/1.1 200"));
    assert!(read_bytes(&mut stream, size) == body);
    let mut stream = entry.connect();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\nfirst").expect("sent");
    assert!(read_header(&mut stream).starts_with("HTTP/1.1 101"));
    stream.write_all(b" second").expect("sent");
    stream.shutdown(Shutdown::Write).expect("our end");
    assert_eq!(read_all(&mut stream), "first second");
}

#[test]
fn a_declined_remote_request_is_held_and_never_reaches_the_app() {
    let server = Server::start(1, 0, |_| panic!("the replica was connected to"));
    let policy = TrafficPolicy { limit: Some(1), ..hold_policy(10, 400) };
    let (entry, owner, address) = pair(server.port, policy.clone(), Protocol::Http, nodes());
    owner.set_replica(1, true);
    entry.add_remote_replica(1, 2, policy, address);
    let response = entry.get("/");
    assert!(
        response.starts_with("HTTP/1.1 503 ") && response.contains("no replica accepted the request within"),
        "{response}"
    );
    assert_eq!(owner.ingress.in_flight(replica_id(1)), 0);
}

#[test]
fn a_held_remote_request_is_sent_when_the_owner_admits_it() {
    let server = Server::echo(1);
    let (entry, owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Http, nodes());
    owner.set_replica(1, true);
    entry.add_remote_replica(1, 2, TrafficPolicy::default(), address);
    let mut stream = entry.connect();
    stream.write_all(b"GET /later HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").expect("sent");
    wait_until(|| entry.ingress.demand().iter().any(|(_, demand)| demand.held == 1));
    owner.set_replica(1, false);
    assert!(read_all(&mut stream).contains("GET /later"));
}

#[test]
fn a_full_owner_reports_capacity_and_all_requests_complete() {
    let server = Server::start(1, 0, |mut stream| {
        while !read_header(&mut stream).is_empty() {
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").expect("sent");
        }
    });
    let policy = TrafficPolicy { limit: Some(1), ..hold_policy(1_000, 20_000) };
    let (entry, owner, address) = pair(server.port, policy.clone(), Protocol::Http, nodes());
    let version = std::cell::Cell::new(2);
    entry.add_remote_replica(1, version.get(), policy.clone(), address);
    owner.ingress.update_backends(
        crate::support::APP,
        bellows_agent_core::traffic::BackendUpdate { version: 9, full: true, policy, ..Default::default() },
    );
    owner.set_replica(1, false);
    let began = std::time::Instant::now();
    std::thread::scope(|scope| {
        for node in [&entry, &entry, &owner] {
            for _ in 0..20 {
                scope.spawn(|| {
                    let response = node.get("/");
                    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
                });
            }
        }
    });
    assert!(
        began.elapsed() < std::time::Duration::from_secs(10),
        "{:?}: none waited for its turn by the clock",
        began.elapsed()
    );
    wait_until(|| owner.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn the_owner_reuses_connections_and_loses_no_request() {
    let connections = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let (count, closes) = (connections.clone(), std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false)));
    let is_closing = closes.clone();
    let (closed, seen) = std::sync::mpsc::sync_channel(1);
    let server = Server::start(1, 0, move |mut stream| {
        count.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        while !read_header(&mut stream).is_empty() {
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").expect("sent");
            if is_closing.load(std::sync::atomic::Ordering::SeqCst) {
                close(stream); // without `Connection: close`
                return closed.send(()).expect("sent");
            }
        }
    });
    let (entry, owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Http, nodes());
    entry.add_remote_replica(1, 2, TrafficPolicy::default(), address);
    let mut stream = entry.connect();
    let mut fetch = || {
        stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
        let answer = read_header(&mut stream);
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        assert_eq!(read_bytes(&mut stream, 2), b"ok");
    };
    for _ in 0..50 {
        fetch();
        wait_until(|| owner.ingress.in_flight(replica_id(1)) == 0);
    }
    let made = connections.load(std::sync::atomic::Ordering::SeqCst);
    assert!(made < 10, "{made} connections for 50 requests"); // one for each thread, and new ones after a second without requests
    closes.store(true, std::sync::atomic::Ordering::SeqCst);
    for _ in 0..100 {
        fetch();
        seen.recv().expect("it has closed"); // the owner may or may not have noticed
    }
}

#[test]
fn links_with_a_removed_node_are_closed_and_rejected() {
    let server = Server::echo(1);
    let policy = hold_policy(10, 300);
    for removed_by_owner in [true, false] {
        let (entry, owner, address) = pair(server.port, policy.clone(), Protocol::Http, nodes());
        entry.add_remote_replica(1, 2, policy.clone(), address);
        assert!(entry.get("/").starts_with("HTTP/1.1 200 "));
        match removed_by_owner {
            true => owner.ingress.revoke_nodes(&[9, 1]),
            false => entry.ingress.revoke_nodes(&[2]),
        }
        wait_until(|| entry.get("/").starts_with("HTTP/1.1 503 "));
        assert!(entry.get("/").starts_with("HTTP/1.1 503 "));
    }
}

#[test]
fn connections_to_a_volume_end_when_it_is_restored_on_another_node() {
    let server = Server::start(1, 0, |stream| drop(std::io::copy(&mut &stream, &mut &stream)));
    let (entry, _owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Tcp, nodes());
    entry.set_volume_node(Some(0));
    entry.add_remote_replica(1, 2, TrafficPolicy::default(), address);
    let stream = entry.connect();
    let echoes = || (&stream).write_all(b"x").and_then(|()| (&stream).read_exact(&mut [0])).is_ok();
    assert!(echoes());
    entry.set_volume_node(Some(5));
    wait_until(|| !echoes());
}

#[test]
fn links_carry_raw_tcp_connections() {
    let server = Server::start(1, 0, |mut stream| {
        let mut all = Vec::new();
        stream.read_to_end(&mut all).expect("until the other side's end");
        stream.write_all(&all).expect("sent");
    });
    let (entry, _owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Tcp, nodes());
    entry.add_remote_replica(1, 2, TrafficPolicy::default(), address);
    let mut stream = entry.connect();
    stream.write_all(b"over there").expect("sent");
    stream.shutdown(Shutdown::Write).expect("our end");
    assert_eq!(read_all(&mut stream), "over there");
}

/// After an upgrade or a crash, links wait in the kernel until the next ingress has time to accept them.
#[test]
fn requests_share_one_handshake_that_continues_after_their_timeout() {
    let server = Server::echo(1);
    let (entry, _owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Http, nodes());
    let slow_owner = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let slow_address = slow_owner.local_addr().expect("an address");
    entry.add_remote_replica(1, 2, hold_policy(100, 1), slow_address);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let response = entry.get("/");
                assert!(response.starts_with("HTTP/1.1 503 ") && response.contains("it does not answer"), "{response}");
            });
        }
    });

    let (accepted, links) = std::sync::mpsc::sync_channel(100);
    std::thread::spawn(move || {
        for link in slow_owner.incoming().flatten() {
            accepted.send(()).expect("sent");
            relay(link, address);
        }
    });
    entry.add_remote_replica(1, 3, TrafficPolicy::default(), slow_address);
    let response = entry.get("/");
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    let links = links.try_iter().count();
    assert!(links <= 2, "2 threads have opened {links} links");
}

/// Copies bytes in both directions, in threads of their own.
fn relay(client: TcpStream, to: SocketAddr) {
    let server = TcpStream::connect_timeout(&to, TEST_TIMEOUT).expect("the owner listens");
    let copy = |stream: &TcpStream| stream.try_clone().expect("a descriptor");
    for (mut from, mut to) in [(copy(&client), copy(&server)), (server, client)] {
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
    }
}

#[test]
fn links_require_a_node_certificate_of_the_cluster() {
    let server = Server::start(1, 0, |_| panic!("the replica was connected to"));
    let (ours, theirs) = (Authority::new(), Authority::new());
    let wrong = [
        [ours.identity("operator:admin"), ours.identity("node:2")],
        [ours.identity("node:1"), ours.identity("operator:admin")],
        [theirs.identity("node:1"), ours.identity("node:2")],
    ];
    for names in wrong {
        let policy = hold_policy(10, 300);
        let (entry, owner, address) = pair(server.port, policy.clone(), Protocol::Http, names);
        entry.add_remote_replica(1, 2, policy, address);
        assert!(entry.get("/").starts_with("HTTP/1.1 503 "));
        assert_eq!(owner.ingress.in_flight(replica_id(1)), 0);
    }
}

#[test(slow)]
fn aborted_transfers_do_not_close_a_link() {
    let send_until_closed = |mut stream: &TcpStream| {
        while stream.write_all(&[b'u'; 256]).is_ok() {
            std::thread::yield_now();
        }
    };
    let server = Server::start(1, 0, move |mut stream| match read_bytes(&mut stream, 1)[0] {
        b'e' => drop(std::io::copy(&mut &stream, &mut &stream)),
        b'd' => send_until_closed(&stream),
        _ => {}
    });
    let (entry, _owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Tcp, nodes());
    entry.add_remote_replica(1, 2, TrafficPolicy::default(), address);
    let exchange = |mut stream: &TcpStream, bytes: &[u8]| {
        stream.write_all(bytes).and_then(|()| stream.read_exact(&mut [0])).expect("the link is open");
    };
    let lasting = [(); 4].map(|()| entry.connect());
    lasting.iter().for_each(|stream| exchange(stream, b"ex"));
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                (0..700).for_each(|_| exchange(&entry.connect(), b"d"));
                (0..700).for_each(|_| send_until_closed(&entry.connect()));
            });
        }
    });
    lasting.iter().for_each(|stream| exchange(stream, b"x"));
}
