//! Raw TCP: a connection is one request. The kernel moves its bytes from socket to socket, except over TLS.

use std::future::poll_fn;
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::Duration;

use bellows_agent_core::traffic::{DeclineReason, RequestOutcome, ResultKind, RoutedApp};
use rustix::pipe::{PipeFlags, SpliceFlags, pipe_with, splice};
use tokio::io::Interest;

use super::buffer::PooledBuffer;
use super::proxy_protocol;
use super::stream::{ByteStream, Socket, send};
use super::tunnel::{TunnelProgress, tunnel};
use crate::apps::app::{AdmissionResult, BackendAddress};
use crate::apps::app_port::AppPort;
use crate::apps::permit::RequestPermit;
use crate::calls::callers::EntryPoint;
use crate::http1::upstream::ReplicaPort;
use crate::threads::worker::IngressWorker;
use crate::tls::TlsConnection;

/// Default capacity of a pipe.
const SPLICE_SIZE: usize = 64 << 10;
/// No readiness check covers an undeclared port or those of `like_docker`, so a call waits for it to listen. These pauses add up
/// to about 30 s.
const CLOSED_PORT_PAUSE_STEP: Duration = Duration::from_millis(20);
const CLOSED_PORT_RETRIES: u32 = 54;

pub(crate) trait TcpClient: ByteStream {
    /// Forwards bytes between the client and a local replica until both have ended.
    async fn forward(&self, replica: &Rc<Socket>, idle: Option<Duration>, permit: &RequestPermit);
}

impl TcpClient for Rc<Socket> {
    async fn forward(&self, replica: &Rc<Socket>, idle: Option<Duration>, permit: &RequestPermit) {
        splice_both(self, replica, idle, permit).await;
    }
}

impl TcpClient for Rc<TlsConnection> {
    /// Resets the replica's connection if the client's failed, so that the replica does not mistake it for a normal end.
    async fn forward(&self, replica: &Rc<Socket>, idle: Option<Duration>, permit: &RequestPermit) {
        if !tunnel((self, &mut PooledBuffer::new()), (replica, PooledBuffer::new()), idle, permit).await {
            replica.reset_on_drop();
        }
    }
}

/// Serves one connection.
pub(crate) async fn serve<C: TcpClient>(
    worker: Rc<IngressWorker>,
    client: C,
    ends: [SocketAddr; 2],
    entry: EntryPoint,
) {
    let Some((app, port)) = worker.find_app(&entry, "", "") else { return };
    let wants_header = |app: &RoutedApp| app.ports.iter().any(|one| one.port == port.number && one.proxy_protocol);
    let header = worker
        .route_table
        .borrow()
        .app(app.id)
        .is_some_and(wants_header)
        .then(|| proxy_protocol::header(ends, entry.caller()));
    // A shutdown does not wait for the connection pools of replicas, which never end by themselves.
    let _active = entry.caller().is_none().then(|| worker.begin_request());
    let is_unchecked = || {
        let is_undeclared =
            |app: &RoutedApp| app.names.all_ports && app.ports.iter().all(|one| one.port != port.number);
        worker.route_table.borrow().app(app.id).is_some_and(|app| app.is_like_docker || is_undeclared(app))
    };
    // The kernel refuses such calls of replicas. A client from outside has been accepted already.
    if worker.route_table.borrow().app(app.id).is_some_and(|app| app.refused_ports.contains(&port.number)) {
        return;
    }
    let mut pauses = (1..=CLOSED_PORT_RETRIES).map(|retry| CLOSED_PORT_PAUSE_STEP * retry);
    app.note_entry(&entry);
    let mut admission = app.arrive(0, None);
    loop {
        let permit = match admission {
            Ok(AdmissionResult::Permitted(permit)) => Ok(permit),
            Ok(AdmissionResult::Held(held)) => {
                worker.note_held(&entry, app.id);
                held.permit().await
            }
            Err(reason) => Err(reason),
        };
        let permit = match permit {
            Ok(permit) => permit,
            Err(reason) => return tracing::debug!(%reason, ?entry, "a TCP connection was rejected"),
        };
        match forward(&worker, &client, permit, port, header.as_deref().unwrap_or_default()).await {
            Ok(()) => return,
            // That says nothing about the replica, which must go on getting the calls to its other ports.
            Err((permit, DeclineReason::Unreachable)) if is_unchecked() => {
                drop(permit);
                let Some(pause) = pauses.next() else {
                    let number = port.number;
                    return app.statistics.refuse(format!(
                        "nothing listens on port {number}; check the number, and that the app listens on 0.0.0.0"
                    ));
                };
                Box::pin(tokio::time::sleep(pause)).await;
                admission = app.arrive(0, None);
            }
            Err((permit, reason)) => admission = permit.declined(reason),
        }
    }
}

#[expect(clippy::result_large_err, reason = "the caller needs the permit back, and the future holds it anyway")]
async fn forward<C: TcpClient>(
    worker: &Rc<IngressWorker>,
    client: &C,
    mut permit: RequestPermit,
    port: AppPort,
    header: &[u8],
) -> Result<(), (RequestPermit, DeclineReason)> {
    let idle = worker.state.timeouts.for_route(port.timeouts, false).stream;
    match permit.address().clone() {
        BackendAddress::Local { replica, attempt, address, .. } => {
            if let Err(reason) = permit.until_awake().await {
                return Err((permit, reason));
            }
            let port = ReplicaPort { replica, attempt, address, port: port.number };
            let Ok(upstream) = worker.pool.connect(port).await else {
                return Err((permit, DeclineReason::Unreachable));
            };
            permit.response_began(Some(ResultKind::Success));
            if send(&upstream.socket, header, b"").await.is_ok() {
                permit.app().statistics.count_connection(client.forward(&upstream.socket, idle, &permit)).await;
            }
        }
        BackendAddress::Remote { .. } => match worker.remote_stream(&permit, port).await {
            Ok(stream) => {
                permit.response_began(Some(ResultKind::Success));
                let forward = async {
                    if send(&stream, header, b"").await.is_ok() {
                        tunnel((client, &mut PooledBuffer::new()), (&stream, PooledBuffer::new()), idle, &permit).await;
                    }
                };
                permit.app().statistics.count_connection(forward).await;
            }
            Err(reason) => return Err((permit, reason)),
        },
    }
    permit.set_outcome(RequestOutcome::Answered);
    Ok(())
}

/// Forwards both directions until both have ended. A failure of one ends both.
async fn splice_both(client: &Rc<Socket>, replica: &Rc<Socket>, idle: Option<Duration>, permit: &RequestPermit) {
    let progress = TunnelProgress::new(permit, || {
        client.deadline().set_or_clear(idle);
        replica.deadline().set_or_clear(idle);
    });
    let succeeded =
        |result: io::Result<()>| result.inspect_err(|error| tracing::trace!(%error, "a TCP connection failed")).is_ok();
    let forth = pin!(async { succeeded(splice_all(client, replica, || progress.client_sent()).await) });
    let back = pin!(async { succeeded(splice_all(replica, client, || progress.replica_sent()).await) });
    if !progress.run(forth, back).await {
        client.shutdown(Shutdown::Both);
    }
}

async fn splice_all(from: &Socket, to: &Socket, transferred: impl Fn()) -> io::Result<()> {
    let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    loop {
        let count = when_ready(from, Interest::READABLE, |socket| fill_pipe(socket, &writer)).await?;
        if count == 0 {
            to.shutdown(Shutdown::Write);
            return Ok(());
        }
        let mut left = count;
        while left > 0 {
            left -= when_ready(to, Interest::WRITABLE, |socket| {
                Ok(splice(&reader, None, socket, None, left, SpliceFlags::MOVE | SpliceFlags::NONBLOCK)?)
            })
            .await?;
        }
        transferred();
    }
}

fn fill_pipe(socket: &tokio::net::TcpStream, writer: &OwnedFd) -> io::Result<usize> {
    Ok(splice(socket, None, writer, None, SPLICE_SIZE, SpliceFlags::MOVE | SpliceFlags::NONBLOCK)?)
}

/// Repeats `operation` until it does not block.
async fn when_ready(
    socket: &Socket,
    interest: Interest,
    mut operation: impl FnMut(&tokio::net::TcpStream) -> io::Result<usize>,
) -> io::Result<usize> {
    poll_fn(|cx| {
        let stream = socket.stream();
        loop {
            let ready = if interest.is_readable() { stream.poll_read_ready(cx) } else { stream.poll_write_ready(cx) };
            ready!(ready)?;
            match stream.try_io(interest, || operation(&stream)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    })
    .await
}
