//! Accepts the connections of both ports. The dashboard's port tells HTTP from HTTPS by the first byte.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::serve::Listener;
use rustls::server::{ResolvesServerCert, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::auth::{
    AnonymousConnections, AnonymousSlot, Authority, AuthorityError, Caller, CallerConnection, ClientCertificate, NoSlot,
};

const TLS_HANDSHAKE: u8 = 0x16;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const SLOT_RETRY: Duration = Duration::from_millis(10);

trait ClientIo: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> ClientIo for T {}

pub(crate) struct ClientStream {
    io: Pin<Box<dyn ClientIo>>,
    pub(crate) connection: Arc<CallerConnection>,
}

pub(crate) struct ClientListener {
    tcp: TcpListener,
    tls: TlsAcceptor,
    is_http: bool,
    anonymous: AnonymousConnections,
    /// Has no slot yet. Later connections wait in the kernel's queue.
    waiting: Option<(TcpStream, SocketAddr)>,
    handshakes: JoinSet<io::Result<ClientStream>>,
}

impl ClientListener {
    /// Client certificates are optional, because tokens and joins have none.
    pub(crate) fn for_grpc(
        tcp: TcpListener,
        own: Arc<dyn ResolvesServerCert>,
        authority: &Authority,
    ) -> Result<Self, AuthorityError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates([authority.certificate_der.clone()]);
        let verifier = WebPkiClientVerifier::builder(roots.into()).allow_unauthenticated().build();
        let verifier = verifier.map_err(|error| AuthorityError::Unusable(io::Error::other(error)))?;
        let mut config = ServerConfig::builder().with_client_cert_verifier(verifier).with_cert_resolver(own);
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self::new(tcp, config, false))
    }

    pub(crate) fn for_http(tcp: TcpListener, own: Arc<dyn ResolvesServerCert>) -> Self {
        Self::new(tcp, ServerConfig::builder().with_no_client_auth().with_cert_resolver(own), true)
    }

    fn new(tcp: TcpListener, config: ServerConfig, is_http: bool) -> Self {
        Self {
            tcp,
            tls: Arc::new(config).into(),
            is_http,
            anonymous: AnonymousConnections::new(),
            waiting: None,
            handshakes: JoinSet::new(),
        }
    }

    pub(crate) fn into_stream(self) -> impl futures_util::Stream<Item = io::Result<ClientStream>> {
        futures_util::stream::unfold(self, |mut listener| async { Some((Ok(listener.accept().await.0), listener)) })
    }

    fn begin_handshake(&mut self) {
        let Some((stream, peer)) = self.waiting.take() else { return };
        let address = peer.ip().to_canonical();
        match self.anonymous.add(&stream, address) {
            Ok(slot) => {
                let handshake = handshake(stream, address, slot, self.tls.clone(), self.is_http);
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
    is_http: bool,
) -> io::Result<ClientStream> {
    let mut first = [0];
    stream.set_nodelay(true)?;
    stream.peek(&mut first).await?;
    let is_tls = !is_http || first == [TLS_HANDSHAKE];
    let mut connection =
        CallerConnection { address, is_tls, is_http, certificate: None, slot, upstream: Default::default() };
    if !is_tls {
        return Ok(ClientStream { io: Box::pin(stream), connection: Arc::new(connection) });
    }
    connection.slot.set_in_handshake(true);
    let secure = tls.accept(stream).await?;
    connection.certificate =
        secure.get_ref().1.peer_certificates().and_then(|chain| ClientCertificate::read(chain.first()?));
    match connection.holder() {
        Some(Caller::Node(_) | Caller::Member(_)) => connection.slot.release(),
        // The first call shows whether the account is still valid.
        Some(Caller::Account(_)) | None => connection.slot.set_in_handshake(false),
    }
    Ok(ClientStream { io: Box::pin(secure), connection: Arc::new(connection) })
}

impl tonic::transport::server::Connected for ClientStream {
    type ConnectInfo = Arc<CallerConnection>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.connection.clone()
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_read(cx, buffer)
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.io.as_mut().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_shutdown(cx)
    }
}
