//! The connecting side of links.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bellows_agent_core::traffic::{DeclineReason, LinkFault};
use bellows_agent_core::{AppId, ReplicaId};
use bytes::Bytes;
use h2::client::SendRequest;
use http::{Method, Request, Response, StatusCode};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::ping::until_unresponsive;
use super::stream::LinkStream;
use super::tls::{LinkTls, to_owned};
use super::{
    APP, CAPACITY, CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, HTTP2, IN_FLIGHT, LINK_WINDOW, MAX_STREAM_ERRORS, PORT, REPLICA,
    STREAM_WINDOW,
};
use crate::apps::app_port::AppPort;
use crate::connections::keepalive::enable_keepalive;

/// A thread's links to other ingresses, by their address.
///
/// All requests for one address share one handshake, which continues when they time out. Otherwise each retry would add
/// a handshake to the work of an ingress that is too slow already.
#[derive(Default)]
pub(crate) struct LinkPool(RefCell<HashMap<Arc<str>, PooledLink>>);

/// The result of opening a link. It is `None` until the handshake has ended.
#[derive(Clone)]
struct PooledLink(watch::Receiver<Option<Result<SendRequest<Bytes>, LinkFault>>>);

impl LinkPool {
    /// Opens a stream to a replica. Returns it with the number of requests that the owner counts in the replica.
    pub(crate) async fn stream(
        &self,
        tls: &LinkTls,
        owner: &Arc<str>,
        (app, replica, port): (AppId, ReplicaId, AppPort),
    ) -> Result<(Rc<LinkStream>, u32), DeclineReason> {
        let mut link = self.link(tls, owner);
        let was_opening = link.is_opening();
        let request = request(app, replica).header(PORT, port.number).header(HTTP2, u16::from(port.http2));
        let answered = timeout(CONNECT_TIMEOUT, link.send(request, false)).await.unwrap_or(Err(LinkFault::TimedOut));
        let (response, send) = answered.map_err(|fault| {
            // A request that has waited for the handshake has left the link only a part of the time to answer.
            if !was_opening {
                self.remove(owner, &link);
            }
            tracing::debug!(owner = &**owner, %fault, "cannot reach the ingress of another node");
            DeclineReason::NoLink(fault)
        })?;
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
    ) -> Result<(), LinkFault> {
        self.link(tls, owner).send(request(app, replica).header(CAPACITY, 1), true).await.map(drop)
    }

    /// Returns the link for new requests, and starts to open one if there is none.
    fn link(&self, tls: &LinkTls, owner: &Arc<str>) -> PooledLink {
        let mut links = self.0.borrow_mut();
        if let Some(link) = links.get(owner).filter(|link| !link.has_ended()) {
            return link.clone();
        }
        let link = PooledLink::open(tls.clone(), owner.clone());
        links.insert(owner.clone(), link.clone());
        link
    }

    /// Makes the next request open a new link, unless `link` is replaced already. Its open streams continue.
    fn remove(&self, owner: &str, link: &PooledLink) {
        let mut links = self.0.borrow_mut();
        if links.get(owner).is_some_and(|current| current.0.same_channel(&link.0)) {
            links.remove(owner);
        }
    }
}

impl PooledLink {
    fn open(tls: LinkTls, owner: Arc<str>) -> Self {
        let (result, link) = watch::channel(None);
        tokio::task::spawn_local(async move {
            let opened = connect(&tls, &owner).await.map_err(|error| {
                tracing::debug!(owner = &*owner, %error, "cannot open a link to another node");
                fault_of(&error)
            });
            result.send_replace(Some(opened));
        });
        Self(link)
    }

    fn is_opening(&self) -> bool {
        self.0.borrow().is_none()
    }

    /// Tells whether the link has failed, or the owner accepts no more requests on it.
    fn has_ended(&self) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        match self.0.borrow().clone() {
            None => false,
            Some(Ok(mut sender)) => matches!(sender.poll_ready(&mut cx), Poll::Ready(Err(_))),
            Some(Err(_)) => true,
        }
    }

    /// Waits until the link is open, sends a request, and waits for the header of the response.
    async fn send(
        &mut self,
        request: http::request::Builder,
        ends_stream: bool,
    ) -> Result<(Response<h2::RecvStream>, h2::SendStream<Bytes>), LinkFault> {
        let opened = self.0.wait_for(Option::is_some).await.ok().and_then(|opened| opened.clone());
        let mut sender = opened.unwrap_or(Err(LinkFault::Handshake))?;
        let request = request.body(()).map_err(request_failed)?;
        let (response, send) = sender.send_request(request, ends_stream).map_err(request_failed)?;
        Ok((response.await.map_err(request_failed)?, send))
    }
}

fn request_failed(error: impl std::error::Error) -> LinkFault {
    tracing::debug!(%error, "a request on a link to another node failed");
    LinkFault::Handshake
}

async fn connect(tls: &LinkTls, owner: &Arc<str>) -> io::Result<SendRequest<Bytes>> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(&**owner)).await??;
    let secure = timeout(HANDSHAKE_TIMEOUT, connect_tls(tls, stream)).await??;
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
    Ok(link)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_failure_on_a_replaced_link_keeps_its_replacement() {
        let [replaced, current] = [(); 2].map(|()| PooledLink(watch::channel(None).1));
        let pool = LinkPool(RefCell::new(HashMap::from([("owner".into(), current.clone())])));
        pool.remove("owner", &replaced);
        assert_eq!(pool.0.borrow().len(), 1);
        pool.remove("owner", &current);
        assert_eq!(pool.0.borrow().len(), 0);
    }
}
