//! Accepts HTTP and HTTPS on one port, by the first byte of each connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

const TLS_HANDSHAKE: u8 = 0x16;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HANDSHAKES: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Plain,
    Loopback,
    Tls,
}

pub trait PageStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> PageStream for T {}

type Accepted = (Box<dyn PageStream>, Transport);

pub struct PageListener {
    pub(super) tcp: TcpListener,
    tls: TlsAcceptor,
    handshakes: JoinSet<io::Result<Accepted>>,
}

impl PageListener {
    /// `pem` has the certificate chain and its key.
    pub fn new(tcp: TcpListener, pem: &str) -> io::Result<Self> {
        let chain =
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().map_err(io::Error::other)?;
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| io::Error::other("it has no private key; append the key to the certificates"))?;
        let config = rustls::ServerConfig::builder()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .map_err(io::Error::other)?;
        Ok(Self { tcp, tls: Arc::new(config).into(), handshakes: JoinSet::new() })
    }
}

impl Listener for PageListener {
    type Io = Box<dyn PageStream>;
    type Addr = Transport;

    async fn accept(&mut self) -> Accepted {
        loop {
            tokio::select! {
                (stream, _) = Listener::accept(&mut self.tcp), if self.handshakes.len() < MAX_HANDSHAKES => {
                    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(stream, self.tls.clone()));
                    self.handshakes.spawn(async { handshake.await? });
                }
                Some(result) = self.handshakes.join_next() => match result.map_err(io::Error::other).flatten() {
                    Ok(accepted) => return accepted,
                    Err(error) => tracing::debug!(%error, "a connection to the dashboard failed"),
                },
            }
        }
    }

    fn local_addr(&self) -> io::Result<Transport> {
        Ok(Transport::Plain)
    }
}

impl Connected<IncomingStream<'_, PageListener>> for Transport {
    fn connect_info(stream: IncomingStream<'_, PageListener>) -> Self {
        *stream.remote_addr()
    }
}

async fn handshake(stream: TcpStream, tls: TlsAcceptor) -> io::Result<Accepted> {
    let mut first = [0];
    stream.set_nodelay(true)?;
    stream.peek(&mut first).await?;
    Ok(match first {
        [TLS_HANDSHAKE] => (Box::new(tls.accept(stream).await?), Transport::Tls),
        _ if stream.peer_addr()?.ip().to_canonical().is_loopback() => (Box::new(stream), Transport::Loopback),
        _ => (Box::new(stream), Transport::Plain),
    })
}
