//! The accepting side of links.

use std::future::poll_fn;
use std::rc::Rc;

use bellows_agent_core::traffic::{DeclineReason, RequestOutcome};
use bellows_agent_core::{AppId, ReplicaId};
use bytes::Bytes;
use h2::server::{Connection, SendResponse};
use http::{Request, Response, StatusCode};
use rustls_pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::ping::until_unresponsive;
use super::stream::{EndMarker, LinkStream};
use super::tls::{LinkTls, to_owned};
use super::{
    APP, CAPACITY, HANDSHAKE_TIMEOUT, HTTP2, IN_FLIGHT, LINK_WINDOW, MAX_STREAM_ERRORS, MAX_STREAMS, PORT, REPLICA,
    STREAM_WINDOW,
};
use crate::apps::app::BackendAddress;
use crate::apps::permit::RequestPermit;
use crate::connections::buffer::PooledBuffer;
use crate::connections::tunnel::tunnel;
use crate::http1::upstream::ReplicaPort;
use crate::http1::upstream_stream::UpstreamStream;
use crate::threads::thread_balance::ConnectionGuard;
use crate::threads::worker::IngressWorker;

/// Serves a link from another ingress in a task of its own.
pub(crate) fn serve(worker: Rc<IngressWorker>, stream: TcpStream) {
    let Some(tls) = worker.state.link_tls.clone() else { return };
    let guard = ConnectionGuard::new(worker.clone());
    tokio::task::spawn_local(async move {
        serve_link(worker, stream, tls).await;
        drop(guard);
    });
}

type Link = Connection<TlsStream<TcpStream>, Bytes>;

/// Returns the link with the certificates of the other node.
async fn accept(stream: TcpStream, tls: &LinkTls) -> std::io::Result<(Link, Option<Vec<CertificateDer<'static>>>)> {
    stream.set_nodelay(true)?;
    let secure = TlsAcceptor::from(tls.server.clone()).accept(stream).await?;
    let certificates = secure.get_ref().1.peer_certificates().map(to_owned);
    let handshake = h2::server::Builder::new()
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(LINK_WINDOW)
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .max_local_error_reset_streams(MAX_STREAM_ERRORS)
        .handshake(secure);
    Ok((handshake.await.map_err(std::io::Error::other)?, certificates))
}

async fn serve_link(worker: Rc<IngressWorker>, stream: TcpStream, tls: LinkTls) {
    let (mut link, certificates) = match tokio::time::timeout(HANDSHAKE_TIMEOUT, accept(stream, &tls)).await {
        Ok(Ok(link)) => link,
        Ok(Err(error)) => return tracing::warn!(%error, "rejected a link from another node"),
        Err(_) => return tracing::warn!("the handshake of a link from another node timed out"),
    };
    let mut unresponsive = std::pin::pin!(until_unresponsive(link.ping_pong()));
    let mut revoked = std::pin::pin!(tls.revoked(certificates.as_deref()));
    let mut shutdown = worker.shutdown_signal();
    let mut closing = false;
    loop {
        tokio::select! {
            accepted = link.accept() => match accepted {
                Some(Ok((request, respond))) => {
                    drop(tokio::task::spawn_local(serve_stream(worker.clone(), request, respond)));
                }
                _ => return,
            },
            () = &mut unresponsive => return tracing::warn!("closing a link from a node that does not respond"),
            () = &mut revoked => return tracing::info!("closing a link from a node that was removed"),
            _ = shutdown.wait_for(Option::is_some), if !closing => {
                closing = true;
                link.graceful_shutdown();
            }
        }
    }
}

/// Parsed header of a request from another ingress.
struct LinkRequest {
    app: AppId,
    replica: ReplicaId,
    /// Absent in a call that waits for capacity.
    port: Option<u16>,
    http2: bool,
    capacity: bool,
}

impl LinkRequest {
    fn parse(request: &Request<h2::RecvStream>) -> Option<Self> {
        let field = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
        Some(Self {
            app: AppId(field(APP)?.parse().ok()?),
            replica: field(REPLICA)?.parse().ok()?,
            port: field(PORT).and_then(|port| port.parse().ok()),
            http2: field(HTTP2) == Some("1"),
            capacity: field(CAPACITY).is_some(),
        })
    }
}

/// Admits a request of another ingress and connects it to its replica, or declines it.
async fn serve_stream(worker: Rc<IngressWorker>, request: Request<h2::RecvStream>, mut respond: SendResponse<Bytes>) {
    let parsed = LinkRequest::parse(&request);
    if let Some(LinkRequest { app, replica, capacity: true, .. }) = parsed {
        return report_capacity(&worker, (app, replica), respond).await;
    }
    let _active = worker.begin_request();
    let Some(LinkRequest { app, replica, port: Some(port), http2, .. }) = parsed else {
        return send_status(&mut respond, StatusCode::BAD_REQUEST, 0);
    };
    let app = worker.state.app(app);
    let permit = match app.admit(replica) {
        Ok(permit) => permit,
        Err(DeclineReason::Full(count)) => return send_status(&mut respond, StatusCode::TOO_MANY_REQUESTS, count),
        Err(_) => return send_status(&mut respond, StatusCode::CONFLICT, 0),
    };
    let BackendAddress::Local { attempt, address, .. } = *permit.address() else {
        return send_status(&mut respond, StatusCode::CONFLICT, 0);
    };
    if permit.until_awake().await.is_err() {
        return send_status(&mut respond, StatusCode::CONFLICT, 0);
    }
    let port = ReplicaPort { replica, attempt, address, port };
    let upstream = match http2 {
        false => worker.pool.take(port).await.map(UpstreamStream::Local),
        true => worker.h2_stream(port).await.map(UpstreamStream::LocalH2),
    };
    let Ok(upstream) = upstream else {
        return send_status(&mut respond, StatusCode::BAD_GATEWAY, 0);
    };
    let Ok(send) = respond.send_response(response(StatusCode::OK, app.in_flight(replica)), false) else { return };
    forward(&worker, LinkStream::new(send, request.into_body()), upstream, permit).await;
}

async fn forward(worker: &IngressWorker, stream: Rc<LinkStream>, upstream: UpstreamStream, mut permit: RequestPermit) {
    if let UpstreamStream::Local(connection) = &upstream
        && let Some(received_nothing) = connection.watch_received()
    {
        stream.set_untouched_check(received_nothing);
    }
    let completed = tunnel((&stream, &mut PooledBuffer::new()), (&upstream, PooledBuffer::new()), None, &permit).await;
    permit.set_outcome(RequestOutcome::Answered);
    match upstream {
        UpstreamStream::Local(connection) if stream.end_marker() == Some(EndMarker::KeepAlive) => {
            worker.pool.put_back(connection.recount_sent());
        }
        UpstreamStream::Local(connection) if !completed => connection.socket.reset_on_drop(),
        _ => {}
    }
}

/// Responds to another ingress when a replica has capacity.
async fn report_capacity(worker: &IngressWorker, (app, replica): (AppId, ReplicaId), mut respond: SendResponse<Bytes>) {
    let capacity = worker.state.app(app).capacity(replica);
    tokio::select! {
        _ = capacity => send_status(&mut respond, StatusCode::NO_CONTENT, 0),
        _ = poll_fn(|cx| respond.poll_reset(cx)) => {}
    }
}

fn response(status: StatusCode, in_flight: u32) -> Response<()> {
    let mut response = Response::new(());
    *response.status_mut() = status;
    response.headers_mut().insert(IN_FLIGHT, in_flight.into());
    response
}

fn send_status(respond: &mut SendResponse<Bytes>, status: StatusCode, in_flight: u32) {
    if let Err(error) = respond.send_response(response(status, in_flight), true) {
        tracing::debug!(%error, "another ingress disconnected before its request was answered");
    }
}
