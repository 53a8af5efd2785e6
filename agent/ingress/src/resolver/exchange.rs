//! One question to one name server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bellows_agent_core::names::{QueryOutcome, ResolverConfig};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::{TcpStream, UdpSocket};

use super::message::{DnsQuestion, DnsTransport, ReplyKind};

/// Some servers send larger datagrams than the question allows.
const MIN_RECEIVE_BUFFER: usize = 4_096;

/// Asks the server at this position of the configuration. Returns the outcome, and the reply if there is one.
pub(super) fn exchange(
    config: &ResolverConfig,
    server: usize,
    question: DnsQuestion,
) -> impl Future<Output = (QueryOutcome, Option<Vec<u8>>)> + use<> {
    let server = config.servers[server];
    let limit = Duration::from_millis(config.timeout.0);
    let use_tcp = config.use_tcp || question.transport == DnsTransport::Tcp;
    async move {
        let asked = async {
            match use_tcp {
                true => over_tcp(server, &question).await,
                false => over_udp(server, &question).await,
            }
        };
        match tokio::time::timeout(limit, asked).await {
            Ok(Ok((outcome, reply))) => (outcome, Some(reply)),
            Ok(Err(error)) => {
                tracing::debug!(%server, %error, "cannot reach a name server");
                (QueryOutcome::Refused, None)
            }
            Err(_) => {
                tracing::debug!(%server, "a name server does not answer");
                (QueryOutcome::Silent, None)
            }
        }
    }
}

/// Uses a new socket, so that a forged reply must guess its port. Repeats the question over TCP if the reply is truncated.
async fn over_udp(server: SocketAddr, question: &DnsQuestion) -> io::Result<(QueryOutcome, Vec<u8>)> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(question.bytes()).await?;
    let mut reply = Vec::with_capacity(question.max_reply_size().max(MIN_RECEIVE_BUFFER));
    loop {
        // A closed port is reported as an error of the socket, which does not make it readable.
        if socket.ready(Interest::READABLE | Interest::ERROR).await?.is_error() {
            return Err(socket.take_error()?.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into()));
        }
        reply.clear();
        match socket.try_recv_buf(&mut reply).map(|_| question.classify(&reply)) {
            Ok(ReplyKind::Complete(outcome)) => return Ok((outcome, reply)),
            Ok(ReplyKind::Truncated) => return over_tcp(server, question).await,
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Ok(ReplyKind::Unrelated) | Err(_) => {}
        }
    }
}

async fn over_tcp(server: SocketAddr, question: &DnsQuestion) -> io::Result<(QueryOutcome, Vec<u8>)> {
    let mut stream = TcpStream::connect(server).await?;
    write_message(&mut stream, question.bytes()).await?;
    loop {
        let reply = read_message(&mut stream, usize::MAX).await?;
        match question.classify(&reply) {
            ReplyKind::Complete(outcome) => return Ok((outcome, reply)),
            // No transport has room for more.
            ReplyKind::Truncated => return Ok((QueryOutcome::Answer, reply)),
            ReplyKind::Unrelated => {}
        }
    }
}

pub(crate) async fn read_message(stream: &mut (impl AsyncRead + Unpin), max_size: usize) -> io::Result<Vec<u8>> {
    let size = usize::from(stream.read_u16().await?);
    if size > max_size {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut message = vec![0; size];
    stream.read_exact(&mut message).await.map(|_| message)
}

pub(crate) async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let size = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&size.to_be_bytes(), message].concat()).await
}
