//! The connecting side of links.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use bellows_agent_core::traffic::{DeclineReason, LinkFault};
use bellows_agent_core::{AppId, ReplicaId};
use bytes::Bytes;
use h2::client::SendRequest;
use http::{Method, Request, Response, StatusCode};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::ping::until_unresponsive;
use super::stream::LinkStream;
use super::tls::{LinkTls, to_owned};
use super::{
    APP, CAPACITY, CONNECT_TIMEOUT, HTTP2, IN_FLIGHT, LINK_WINDOW, MAX_STREAM_ERRORS, PORT, REPLICA, STREAM_WINDOW,
};
use crate::apps::app_port::AppPort;
use crate::connections::keepalive::enable_keepalive;

/// A thread's links to other ingresses, by their address.
#[derive(Default)]
pub(crate) struct LinkPool(RefCell<HashMap<Arc<str>, SendRequest<Bytes>>>);

impl LinkPool {
    /// Opens a stream to a replica. Returns it with the number of requests that the owner counts in the replica.
    pub(crate) async fn stream(
        &self,
        tls: &LinkTls,
        owner: &Arc<str>,
        (app, replica, port): (AppId, ReplicaId, AppPort),
    ) -> Result<(Rc<LinkStream>, u32), DeclineReason> {
        let unreachable = |error: io::Error| {
            // The next request opens a new link. Open streams of this one continue.
            self.0.borrow_mut().remove(owner);
            tracing::debug!(owner = &**owner, %error, "cannot reach the ingress of another node");
            DeclineReason::NoLink(fault_of(&error))
        };
        let answered =
            tokio::time::timeout(CONNECT_TIMEOUT, self.request_stream(tls, owner, (app, replica, port))).await;
        let (response, send) = answered.unwrap_or_else(|late| Err(late.into())).map_err(unreachable)?;
        let count = response.headers().get(IN_FLIGHT).and_then(|count| count.to_str().ok()?.parse().ok()).unwrap_or(0);
        match response.status() {
            StatusCode::OK => Ok((LinkStream::new(send, response.into_body()), count)),
            StatusCode::TOO_MANY_REQUESTS => Err(DeclineReason::Full(count)),
            StatusCode::CONFLICT => Err(DeclineReason::Parked),
            _ => Err(DeclineReason::Unreachable),
        }
    }

    /// Waits until the owner reports capacity in a replica.
    pub(crate) async fn capacity(
        &self,
        tls: &LinkTls,
        owner: &Arc<str>,
        (app, replica): (AppId, ReplicaId),
    ) -> io::Result<()> {
        let request = request(app, replica).header(CAPACITY, 1).body(()).map_err(io::Error::other)?;
        let mut link = self.link(tls, owner).await?;
        let (response, _) = link.send_request(request, true).map_err(io::Error::other)?;
        response.await.map(drop).map_err(io::Error::other)
    }

    async fn request_stream(
        &self,
        tls: &LinkTls,
        owner: &Arc<str>,
        (app, replica, port): (AppId, ReplicaId, AppPort),
    ) -> io::Result<(Response<h2::RecvStream>, h2::SendStream<Bytes>)> {
        let request = request(app, replica).header(PORT, port.number).header(HTTP2, u16::from(port.http2));
        let request = request.body(()).map_err(io::Error::other)?;
        let mut link = self.link(tls, owner).await?;
        let (response, send) = link.send_request(request, false).map_err(io::Error::other)?;
        Ok((response.await.map_err(io::Error::other)?, send))
    }

    async fn link(&self, tls: &LinkTls, owner: &Arc<str>) -> io::Result<SendRequest<Bytes>> {
        let existing = self.0.borrow().get(owner).cloned();
        let ready = match existing {
            Some(existing) => existing.ready().await.ok(),
            None => None,
        };
        match ready {
            Some(link) => Ok(link),
            None => Box::pin(self.connect(tls, owner)).await,
        }
    }

    async fn connect(&self, tls: &LinkTls, owner: &Arc<str>) -> io::Result<SendRequest<Bytes>> {
        let stream = TcpStream::connect(&**owner).await?;
        let secure = connect_tls(tls, stream).await?;
        let revoked = {
            let (tls, certificates) = (tls.clone(), secure.get_ref().1.peer_certificates().map(to_owned));
            async move { tls.revoked(certificates.as_deref()).await }
        };
        let handshake = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(LINK_WINDOW)
            .max_local_error_reset_streams(MAX_STREAM_ERRORS)
            .handshake(secure);
        let (link, mut connection) = handshake.await.map_err(io::Error::other)?;
        let unresponsive = until_unresponsive(connection.ping_pong());
        let address = owner.clone();
        tokio::task::spawn_local(async move {
            tokio::select! {
                ended = connection => if let Err(error) = ended {
                    tracing::debug!(%error, "a link to another node failed");
                },
                () = revoked => tracing::info!("closing a link to a node that was removed"),
                () = unresponsive => tracing::warn!(%address, "closing a link to a node that does not respond"),
            }
        });
        let link = link.ready().await.map_err(io::Error::other)?;
        self.0.borrow_mut().insert(owner.clone(), link.clone());
        Ok(link)
    }
}

pub(super) async fn connect_tls(tls: &LinkTls, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    stream.set_nodelay(true)?;
    enable_keepalive(&stream)?;
    let name = ServerName::try_from("bellows-ingress").map_err(io::Error::other)?;
    TlsConnector::from(tls.client.clone()).connect(name, stream).await
}

pub(super) fn fault_of(error: &io::Error) -> LinkFault {
    use io::ErrorKind::*;
    match error.kind() {
        TimedOut => LinkFault::TimedOut,
        ConnectionRefused => LinkFault::Refused,
        HostUnreachable | NetworkUnreachable | NetworkDown | AddrNotAvailable | PermissionDenied => LinkFault::NoRoute,
        _ => LinkFault::Handshake,
    }
}

fn request(app: AppId, replica: ReplicaId) -> http::request::Builder {
    let request = Request::builder().method(Method::POST).uri("https://ingress/");
    request.header(APP, app.0).header(REPLICA, replica.to_string())
}
