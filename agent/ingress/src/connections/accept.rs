//! Determines the protocol of a new connection and serves it.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use bellows_agent_core::traffic::Protocol;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use super::proxy_protocol::ProxiedClient;
use super::stream::Socket;
use super::tcp;
use crate::calls::callers::EntryPoint;
use crate::http1::client::ClientConnection;
use crate::http1::forwarded::SenderTrust;
use crate::http1::request::ClientInfo;
use crate::http2;
use crate::threads::thread_balance::ConnectionGuard;
use crate::threads::worker::IngressWorker;
use crate::tls::TlsConnection;
use crate::trusted_proxies::{ConnectionSender, read_proxy_header};

impl IngressWorker {
    pub(crate) fn serve(self: Rc<Self>, stream: TcpStream, client: IpAddr, entry: EntryPoint) {
        // The thread may not have been woken for the latest change yet. A new connection must see that change.
        self.update_routes();
        let guard = ConnectionGuard::new(self.clone());
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "a connection was closed at once");
            return;
        }
        let mut entry = entry;
        // Set only if the connection gets the routes of another port than its own.
        let arrival = self.on_demand_tls(&entry).map(|shared| std::mem::replace(&mut entry, shared));
        let Some((protocol, tls)) = self.protocol(&entry).filter(|_| self.is_open_to(&entry, client)) else {
            return Socket::new(stream).reset_on_drop();
        };
        let tls = tls || arrival.is_some();
        let Some(rule) = self.state.trusted_proxies.header_rule(client, arrival.as_ref().unwrap_or(&entry), protocol)
        else {
            let sender = self.direct_sender(client, &entry);
            return self.serve_sender(stream, sender, entry, (protocol, tls), guard);
        };
        tokio::task::spawn_local(async move {
            let mut stream = stream;
            match read_proxy_header(&mut stream, rule, self.state.timeouts).await {
                Ok(announced) => {
                    let sender = self.state.trusted_proxies.sender(client, announced);
                    self.serve_sender(stream, sender, entry, (protocol, tls), guard);
                }
                Err(error) => error.log(client, &entry),
            }
        });
    }

    /// Returns the sender of a connection that has no PROXY header.
    fn direct_sender(&self, peer: IpAddr, entry: &EntryPoint) -> ConnectionSender {
        let EntryPoint::Call(call) = entry else {
            return self.state.trusted_proxies.sender(peer, ProxiedClient::Local);
        };
        let table = self.route_table.borrow();
        let same_tenant = table.by_address(call.address).is_some_and(|app| app.tenant == call.caller.identity.tenant);
        let trust = if same_tenant { SenderTrust::SameTenant } else { SenderTrust::Untrusted };
        ConnectionSender { address: peer, trust, ends: None }
    }

    fn serve_sender(
        self: Rc<Self>,
        stream: TcpStream,
        sender: ConnectionSender,
        entry: EntryPoint,
        (protocol, tls): (Protocol, bool),
        guard: ConnectionGuard,
    ) {
        let client = ClientInfo { address: sender.address.to_canonical(), tls, grpc: false, trust: sender.trust };
        // Separate tasks: a task is as large as its largest branch, and most connections are idle HTTP ones.
        match (protocol, tls) {
            (Protocol::Tcp, _) => drop(tokio::task::spawn_local(async move {
                let (Ok(from), Ok(to)) = (stream.peer_addr(), stream.local_addr()) else { return };
                let ends = sender.ends.unwrap_or([from, to]);
                match tls {
                    false => tcp::serve(self, Socket::new(stream), ends, entry).await,
                    true => self.serve_raw_tls(stream, ends, entry).await,
                }
                drop(guard);
            })),
            (_, false) => drop(tokio::task::spawn_local(async move {
                self.serve_http(stream, client, entry).await;
                drop(guard);
            })),
            (_, true) => drop(tokio::task::spawn_local(async move {
                self.serve_https(stream, client, entry).await;
                drop(guard);
            })),
        }
    }

    /// Returns the port whose routes a connection gets, if it has arrived on the TLS port that was opened on demand.
    fn on_demand_tls(&self, entry: &EntryPoint) -> Option<EntryPoint> {
        let (tls_port, shared) = self.state.on_demand_tls?;
        let has_arrived = matches!(entry, EntryPoint::Port(port) if *port == tls_port);
        (has_arrived && !self.route_table.borrow().has_port(tls_port)).then_some(EntryPoint::Port(shared))
    }

    /// Returns the protocol of a connection, and whether it uses TLS.
    fn protocol(&self, entry: &EntryPoint) -> Option<(Protocol, bool)> {
        let listen = match entry {
            EntryPoint::Port(port) | EntryPoint::Https { port, .. } => port,
            EntryPoint::Call(call) => return Some((self.called_app(call)?.1, false)),
        };
        let (protocol, tls) = self.route_table.borrow().protocol(*listen)?;
        let shared_tls = || self.state.tls.shared_ports.contains(listen);
        Some((protocol, tls || (protocol != Protocol::Tcp && shared_tls())))
    }

    /// Serves HTTP/1.1, or HTTP/2 if the client starts with its preface.
    async fn serve_http(self: Rc<Self>, stream: TcpStream, client: ClientInfo, entry: EntryPoint) {
        let connection = ClientConnection::new(Socket::new(stream), client, entry.clone(), self.clone());
        if let Some((socket, received)) = connection.serve().await {
            Box::pin(self.serve_h2_preface(socket, received, client, entry)).await;
        }
    }

    /// Serves HTTP/2 on a connection of which some bytes were already received.
    async fn serve_h2_preface(
        self: Rc<Self>,
        socket: Rc<Socket>,
        received: Vec<u8>,
        client: ClientInfo,
        entry: EntryPoint,
    ) {
        let Some(stream) = Rc::into_inner(socket).map(Socket::into_stream) else { return };
        let (reader, writer) = stream.into_split();
        let stream = tokio::io::join(std::io::Cursor::new(received).chain(reader), writer);
        http2::server::serve(self, stream, client, entry).await;
    }

    /// Serves the version of HTTP that the TLS handshake selects.
    async fn serve_https(self: Rc<Self>, stream: TcpStream, client: ClientInfo, entry: EntryPoint) {
        let Some(stream) = self.accept_tls(stream, &[b"h2", b"http/1.1"], &entry).await else { return };
        let entry = match (entry, stream.get_ref().1.server_name()) {
            (EntryPoint::Port(port), Some(name)) => EntryPoint::Https { port, server_name: name.into() },
            (entry, _) => entry,
        };
        if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
            Box::pin(http2::server::serve(self, stream, client, entry)).await;
        } else {
            drop(ClientConnection::new(TlsConnection::new(stream), client, entry, self).serve().await);
        }
    }

    async fn serve_raw_tls(self: Rc<Self>, stream: TcpStream, ends: [SocketAddr; 2], entry: EntryPoint) {
        let Some(stream) = self.accept_tls(stream, &[], &entry).await else { return };
        tcp::serve(self, TlsConnection::raw(stream), ends, entry).await;
    }

    /// Performs the TLS handshake. Logs a failure and returns `None`.
    async fn accept_tls(
        &self,
        stream: TcpStream,
        protocols: &[&[u8]],
        entry: &EntryPoint,
    ) -> Option<TlsStream<TcpStream>> {
        let tls = &self.state.tls;
        let EntryPoint::Port(port) = *entry else { return None };
        // A shared port is also open while the first certificate is ordered.
        if tls.certificates.is_empty() && self.route_table.borrow().protocol(port).is_some_and(|(_, tls)| tls) {
            tracing::warn!(
                ?entry,
                "a route needs TLS, but this agent has no certificates: start it with --certificates FOLDER, or see `bellows explain APP`"
            );
            return None;
        }
        let handshake = Box::pin(tls.acceptor(protocols, port, &self.state.routes).accept(stream));
        match tokio::time::timeout(self.state.timeouts.request_header, handshake).await {
            Ok(Ok(stream)) => return Some(stream),
            Ok(Err(error)) => tracing::debug!(%error, ?entry, "a TLS handshake failed"),
            Err(_) => tracing::debug!(?entry, "a TLS handshake timed out"),
        }
        None
    }
}
