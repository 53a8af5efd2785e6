//! Accepts the connections of both ports. The dashboard's port tells HTTP from HTTPS by the first byte.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::serve::Listener;
use bellows_client::RAFT_SERVER_NAME;
use bellows_client::crypto_provider;
use rustls::server::{ResolvesServerCert, WebPkiClientVerifier};
use rustls::{ConfigBuilder, RootCertStore, ServerConfig, WantsVerifier};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::auth::{
    AnonymousConnections, AnonymousSlot, Authority, AuthorityError, Caller, CallerConnection, ClientCertificate, NoSlot,
};
use crate::client_liveness::{ClientLiveness, MAX_UNSENT_BYTES};

const TLS_HANDSHAKE: u8 = 0x16;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const SLOT_RETRY: Duration = Duration::from_millis(10);

trait ClientIo: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> ClientIo for T {}

/// Decides which thread serves a connection to the gRPC port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionKind {
    Raft,
    Agent,
    /// Operators, joining servers, and what controllers send each other beside Raft's messages.
    Other,
}

/// The runtimes that serve other connections than those of the listener's own.
#[derive(Clone)]
pub(crate) struct ConnectionRuntimes {
    pub(crate) raft: Handle,
    pub(crate) agents: Handle,
}

pub(crate) struct ClientStream {
    io: Pin<Box<dyn ClientIo>>,
    kind: ConnectionKind,
    /// Only for [`ConnectionKind::Other`] on the gRPC port.
    liveness: Option<ClientLiveness>,
    pub(crate) connection: Arc<CallerConnection>,
}

pub(crate) struct ClientListener {
    tcp: TcpListener,
    tls: TlsAcceptor,
    /// `None` for the dashboard's port.
    runtimes: Option<ConnectionRuntimes>,
    anonymous: AnonymousConnections,
    /// Has no slot yet. Later connections wait in the kernel's queue.
    waiting: Option<(TcpStream, SocketAddr)>,
    handshakes: JoinSet<io::Result<ClientStream>>,
}

fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let builder = ServerConfig::builder_with_provider(crypto_provider().into());
    builder.with_safe_default_protocol_versions().expect("the provider has ciphers for TLS 1.2 and 1.3")
}

impl ClientListener {
    /// Client certificates are optional, because tokens and joins have none.
    pub(crate) fn for_grpc(
        tcp: TcpListener,
        own: Arc<dyn ResolvesServerCert>,
        authority: &Authority,
        runtimes: ConnectionRuntimes,
    ) -> Result<Self, AuthorityError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates([authority.certificate_der.clone()]);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider().into());
        let verifier = verifier
            .allow_unauthenticated()
            .build()
            .map_err(|error| AuthorityError::Unusable(io::Error::other(error)))?;
        let mut config = server_builder().with_client_cert_verifier(verifier).with_cert_resolver(own);
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self::new(tcp, config, Some(runtimes)))
    }

    pub(crate) fn for_http(tcp: TcpListener, own: Arc<dyn ResolvesServerCert>) -> Self {
        Self::new(tcp, server_builder().with_no_client_auth().with_cert_resolver(own), None)
    }

    fn new(tcp: TcpListener, config: ServerConfig, runtimes: Option<ConnectionRuntimes>) -> Self {
        Self {
            tcp,
            tls: Arc::new(config).into(),
            runtimes,
            anonymous: AnonymousConnections::new(),
            waiting: None,
            handshakes: JoinSet::new(),
        }
    }

    /// Passes each connection to the server for its kind. One whose server is that far behind is closed, so that it does
    /// not hold up the others. Its client connects again later.
    pub(crate) async fn distribute(mut self, servers: Vec<(ConnectionKind, mpsc::Sender<ClientStream>)>) {
        loop {
            let (stream, ()) = self.accept().await;
            let (kind, address) = (stream.kind, stream.connection.address);
            let server = servers.iter().find(|(served, _)| *served == kind);
            if server.is_none_or(|(_, server)| server.try_send(stream).is_err()) {
                tracing::debug!(%address, ?kind, "a connection was closed, because too many wait for their server");
            }
        }
    }

    fn begin_handshake(&mut self) {
        let Some((stream, peer)) = self.waiting.take() else { return };
        let address = peer.ip().to_canonical();
        match self.anonymous.add(&stream, address) {
            Ok(slot) => {
                let handshake = handshake(stream, address, slot, self.tls.clone(), self.runtimes.clone());
                self.handshakes.spawn(async { tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await? });
            }
            Err(NoSlot::Wait) => self.waiting = Some((stream, peer)),
            Err(NoSlot::Refuse(error)) => tracing::debug!(%address, %error, "a connection was refused"),
        }
    }
}

impl Listener for ClientListener {
    type Io = ClientStream;
    type Addr = ();

    async fn accept(&mut self) -> (ClientStream, ()) {
        loop {
            self.begin_handshake();
            tokio::select! {
                accepted = Listener::accept(&mut self.tcp), if self.waiting.is_none() => self.waiting = Some(accepted),
                () = tokio::time::sleep(SLOT_RETRY), if self.waiting.is_some() => {}
                Some(result) = self.handshakes.join_next() => match result.map_err(io::Error::other).flatten() {
                    Ok(stream) => return (stream, ()),
                    Err(error) => tracing::debug!(%error, "a connection failed before its first request"),
                },
            }
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

async fn handshake(
    stream: TcpStream,
    address: IpAddr,
    slot: AnonymousSlot,
    tls: TlsAcceptor,
    runtimes: Option<ConnectionRuntimes>,
) -> io::Result<ClientStream> {
    let is_http = runtimes.is_none();
    let mut first = [0];
    stream.set_nodelay(true)?;
    stream.peek(&mut first).await?;
    // It has waited in the kernel's queue for too long. A handshake would take time from those that still wait.
    if !is_http && stream.ready(Interest::READABLE).await?.is_read_closed() {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    let is_tls = !is_http || first == [TLS_HANDSHAKE];
    let mut connection = CallerConnection {
        address,
        is_tls,
        is_http,
        certificate: None,
        slot,
        upstream: Default::default(),
        session_ended: Default::default(),
    };
    if !is_tls {
        return Ok(ClientStream {
            io: Box::pin(stream),
            kind: ConnectionKind::Other,
            liveness: None,
            connection: Arc::new(connection),
        });
    }
    connection.slot.set_in_handshake(true);
    let mut secure = tls.accept(stream).await?;
    connection.certificate =
        secure.get_ref().1.peer_certificates().and_then(|chain| ClientCertificate::read(chain.first()?));
    match connection.holder() {
        Some(Caller::Node(_) | Caller::Member(_)) => connection.slot.release(),
        // The first call shows whether the account is still valid.
        Some(Caller::Account(_)) | None => connection.slot.set_in_handshake(false),
    }

    let (socket, session) = secure.get_mut();
    let (kind, runtime) = match (connection.holder(), &runtimes) {
        (Some(Caller::Node(_)), Some(runtimes)) => (ConnectionKind::Agent, Some(&runtimes.agents)),
        (Some(Caller::Member(_)), Some(runtimes)) if session.server_name() == Some(RAFT_SERVER_NAME) => {
            (ConnectionKind::Raft, Some(&runtimes.raft))
        }
        _ => (ConnectionKind::Other, None),
    };
    if let Some(runtime) = runtime {
        move_socket(socket, runtime)?;
    }
    let liveness = (kind == ConnectionKind::Other && !is_http).then(ClientLiveness::new);
    if liveness.is_some() {
        socket2::SockRef::from(&*socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
    }
    Ok(ClientStream { io: Box::pin(secure), kind, liveness, connection: Arc::new(connection) })
}

/// Registers the socket with another runtime. Its events would otherwise still pass through the threads of this one.
fn move_socket(socket: &mut TcpStream, runtime: &Handle) -> io::Result<()> {
    let duplicate = socket.as_fd().try_clone_to_owned()?;
    let _entered = runtime.enter();
    *socket = TcpStream::from_std(duplicate.into())?;
    Ok(())
}

impl ClientStream {
    fn watch_write<T>(&mut self, write: Poll<T>) -> Poll<T> {
        if let Some(liveness) = &mut self.liveness {
            liveness.after_write(&write);
        }
        write
    }
}

impl tonic::transport::server::Connected for ClientStream {
    type ConnectInfo = Arc<CallerConnection>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.connection.clone()
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = self.io.as_mut().poll_read(cx, buffer);
        match &mut self.liveness {
            Some(liveness) => liveness.after_read(cx, read),
            None => read,
        }
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let write = self.io.as_mut().poll_write(cx, bytes);
        self.watch_write(write)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let write = self.io.as_mut().poll_write_vectored(cx, parts);
        self.watch_write(write)
    }

    /// HTTP/2 then writes the header and the data of a large frame together.
    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flush = self.io.as_mut().poll_flush(cx);
        self.watch_write(flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_shutdown(cx)
    }
}
