//! An ingress on loopback, with servers that stand in for replicas.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bellows_agent_core::traffic::{
    BackendUpdate, FallbackRoute, HoldLimits, IngressRoute, LocalReplica, Owner, Protocol, RouteTimeouts, RoutedApp,
    RoutedReplica, TrafficPolicy, VolumeRoute,
};
use bellows_agent_core::{AppId, Bytes, Fence, Millis, ReplicaId};
use bellows_ingress::{Dialer, Ingress, IngressConfig, ListenerRole, Timeouts, open_listeners};

pub const APP: AppId = AppId(7);
/// Longer than any step of these tests needs.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Connects to replicas on loopback addresses.
pub struct LoopbackDialer;

impl Dialer for LoopbackDialer {
    fn socket(&self, _: ReplicaId, _: u32) -> std::io::Result<OwnedFd> {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        Ok(socket.into())
    }
}

pub fn replica_id(counter: u64) -> ReplicaId {
    ReplicaId { fence: Fence { incarnation: 1, term: 1 }, counter }
}

/// An ingress with one app.
pub struct TestNode {
    pub ingress: Ingress,
    pub port: u16,
    app_port: u16,
    protocol: Protocol,
    tls: bool,
    max_body: Option<Bytes>,
    timeouts: RouteTimeouts,
    sticky: Option<bellows_types::app::Sticky>,
}

impl TestNode {
    /// The replicas listen on `app_port` of loopback addresses.
    pub fn new(app_port: u16, policy: TrafficPolicy) -> Self {
        Self::with_timeouts(app_port, policy, Timeouts::default())
    }

    pub fn with_timeouts(app_port: u16, policy: TrafficPolicy, timeouts: Timeouts) -> Self {
        Self::with_config(app_port, policy, Protocol::Http, IngressConfig { timeouts, ..IngressConfig::default() })
    }

    pub fn with_config(app_port: u16, policy: TrafficPolicy, protocol: Protocol, config: IngressConfig) -> Self {
        Self::start(app_port, policy, protocol, config, false)
    }

    /// The route uses TLS.
    pub fn with_tls(app_port: u16, policy: TrafficPolicy, protocol: Protocol, config: IngressConfig) -> Self {
        Self::start(app_port, policy, protocol, config, true)
    }

    fn start(app_port: u16, policy: TrafficPolicy, protocol: Protocol, config: IngressConfig, tls: bool) -> Self {
        let port = config.trusted_proxies.proxy_protocol_ports.first().copied().unwrap_or_else(free_port);
        let config = IngressConfig { threads: 2, shared_ports: Vec::new(), ..config };
        let ingress = Ingress::start(&config, Arc::new(LoopbackDialer));
        let ingress = ingress.expect("an ingress starts");
        let node = Self {
            ingress,
            port,
            app_port,
            protocol,
            tls,
            max_body: None,
            timeouts: RouteTimeouts::default(),
            sticky: None,
        };
        node.ingress.update_backends(APP, BackendUpdate { version: 1, full: true, policy, ..BackendUpdate::default() });
        node.open();
        node.listen(ListenerRole::Routes(node.port), node.port);
        node
    }

    /// Opens a port for the ingress, as its agent does.
    pub fn listen(&self, role: ListenerRole, port: u16) -> SocketAddr {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        self.ingress.listen(role, open_listeners(address, 2).expect("a free port"));
        address
    }

    fn open(&self) {
        self.set_volume_node(None);
    }

    /// Remote replicas are on node 0.
    pub fn set_volume_node(&self, node: Option<u32>) {
        let volumes = VolumeRoute { node: node.map(bellows_types::NodeId), ..VolumeRoute::default() };
        self.ingress.update_routes(true, vec![RoutedApp { volumes, ..self.app() }], &[]);
    }

    /// Replaces the leader's report with a fallback route.
    pub fn use_fallback(&self, fallback: FallbackRoute) {
        self.ingress.update_routes(true, vec![RoutedApp { fallback: Some(fallback), ..self.app() }], &[]);
        self.ingress.forget_remote_replicas(APP);
    }

    fn app(&self) -> RoutedApp {
        let (listen, port, protocol, tls) = (self.port, self.app_port, self.protocol, self.tls);
        let route = IngressRoute {
            listen,
            port,
            protocol,
            tls,
            max_body: self.max_body,
            timeouts: self.timeouts,
            ..IngressRoute::default()
        };
        RoutedApp {
            app: APP,
            name: "web".to_owned(),
            routes: vec![route],
            sticky: self.sticky.clone(),
            ..RoutedApp::default()
        }
    }

    pub fn set_max_body(&mut self, most: u64) {
        self.max_body = Some(Bytes(most));
        self.open();
    }

    pub fn set_timeouts(&mut self, timeouts: RouteTimeouts) {
        self.timeouts = timeouts;
        self.open();
    }

    pub fn set_sticky(&mut self, sticky: bellows_types::app::Sticky) {
        self.sticky = Some(sticky);
        self.open();
    }

    /// Adds or updates a replica at 127.0.0.`n`.
    pub fn set_replica(&self, n: u64, parked: bool) {
        self.update_replica(n, parked, false);
    }

    /// Like `set_replica`.
    pub fn set_standby(&self, n: u64) {
        self.update_replica(n, true, true);
    }

    fn update_replica(&self, n: u64, parked: bool, standby: bool) {
        let address = format!("127.0.0.{n}");
        self.ingress.update_local_replica(
            APP,
            LocalReplica {
                replica: replica_id(n),
                attempt: 1,
                address,
                ready: true,
                parked,
                standby,
                ..LocalReplica::default()
            },
        );
    }

    /// Replaces all remote replicas with this one.
    pub fn add_remote_replica(&self, n: u64, version: u64, policy: TrafficPolicy, owner: SocketAddr) {
        let replica = RoutedReplica {
            replica: replica_id(n),
            owner: Owner::Remote(owner.to_string()),
            ready: true,
            ..RoutedReplica::default()
        };
        self.ingress.update_backends(
            APP,
            BackendUpdate { version, full: true, policy, replicas: vec![replica], ..BackendUpdate::default() },
        );
    }

    pub fn connect(&self) -> TcpStream {
        let to = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
        let stream = TcpStream::connect_timeout(&to, TEST_TIMEOUT).expect("the ingress listens");
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("a read timeout");
        stream
    }

    /// Sends a request as it is and reads until the connection ends.
    pub fn send_raw(&self, bytes: &[u8]) -> String {
        let mut stream = self.connect();
        stream.write_all(bytes).expect("sent");
        read_all(&mut stream)
    }

    pub fn get(&self, path: &str) -> String {
        self.send_raw(format!("GET {path} HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n").as_bytes())
    }
}

/// Reads until the connection ends.
pub fn read_all(stream: &mut TcpStream) -> String {
    let mut all = Vec::new();
    if let Err(error) = stream.read_to_end(&mut all) {
        assert!(
            error.kind() != std::io::ErrorKind::WouldBlock,
            "no end came; so far {:?}",
            String::from_utf8_lossy(&all)
        );
    }
    String::from_utf8_lossy(&all).into_owned()
}

pub fn read_bytes(stream: &mut TcpStream, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    stream.read_exact(&mut bytes).expect("so many bytes come");
    bytes
}

/// Reads up to the end of a header.
pub fn read_header(stream: &mut TcpStream) -> String {
    let mut all = Vec::new();
    while !all.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        match stream.read(&mut byte) {
            Ok(0) | Err(_) => break,
            Ok(_) => all.push(byte[0]),
        }
    }
    String::from_utf8(all).expect("heads are text")
}

/// A server that stands in for a replica. `serve` runs on a new thread for each connection.
pub struct Server {
    pub port: u16,
    _thread: JoinHandle<()>,
}

impl Server {
    pub fn start(n: u8, port: u16, serve: impl Fn(TcpStream) + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::new(127, 0, 0, n), port)).expect("a port for a server");
        let port = listener.local_addr().expect("an address").port();
        let serve = Arc::new(serve);
        let accept = move || {
            for stream in listener.incoming().flatten() {
                let serve = serve.clone();
                std::thread::spawn(move || serve(stream));
            }
        };
        Self { port, _thread: std::thread::spawn(accept) }
    }

    /// Responds to each request with its header.
    pub fn echo(n: u8) -> Self {
        Self::start(n, 0, |mut stream| {
            loop {
                let got = read_header(&mut stream);
                if got.is_empty() {
                    return;
                }
                let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nX-App: yes\r\n\r\n{got}", got.len());
                if stream.write_all(answer.as_bytes()).is_err() {
                    return;
                }
            }
        })
    }

    /// Reads one header, sends these bytes and closes the connection.
    pub fn responds(n: u8, bytes: &'static [u8]) -> Self {
        Self::start(n, 0, move |mut stream| {
            if !read_header(&mut stream).is_empty() {
                stream.write_all(bytes).expect("sent");
            }
        })
    }
}

/// Ends a connection at once. Dropping it may not: a program that another test starts holds copies of all descriptors until its `exec`.
pub fn close(stream: TcpStream) {
    stream.shutdown(Shutdown::Both).expect("it is connected");
}

/// Returns a free port that no other test gets. It is below the range from which the kernel assigns ports.
pub fn free_port() -> u16 {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let next = || (10_000 + (std::process::id() * 200 + TRIED.fetch_add(1, Ordering::Relaxed)) % 10_000) as u16;
    // Binds without listening, so that a copy of the socket (see `close`) does not block the port.
    let is_free = |port: &u16| {
        let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
        socket.set_reuseaddr(true).and_then(|()| socket.bind((Ipv4Addr::UNSPECIFIED, *port).into())).is_ok()
    };
    std::iter::repeat_with(next).take(10_000).find(is_free).expect("a free port")
}

pub fn hold_policy(requests: u32, ms: u64) -> TrafficPolicy {
    TrafficPolicy {
        hold: HoldLimits { requests, bytes: Bytes(1 << 20), time: Millis(ms), ..HoldLimits::default() },
        ..TrafficPolicy::default()
    }
}
