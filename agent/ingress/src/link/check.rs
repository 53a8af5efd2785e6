//! Checks that another node's ingress can be reached, in the way that requests take.

use std::io;

use bellows_agent_core::traffic::LinkFault;
use http::Request;
use tokio::time::timeout;

use super::CONNECT_TIMEOUT;
use super::pool::{connect_tls, fault_of};
use super::tls::{LinkError, LinkIdentity, LinkTls, node_of};

/// More than fits into one packet, also with jumbo frames. A path with a wrong MTU passes only small ones.
const PADDING_BYTES: usize = 10_000;

#[derive(Clone)]
pub struct LinkChecker(LinkTls);

/// Why a node was not reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LinkCheckError {
    #[error("{0}")]
    Fault(LinkFault),
    #[error(
        "the connection opens, but nothing answers on it; large packets may be dropped (check the MTU), or its ingress is stalled"
    )]
    Stalled,
    #[error("from there, this address leads to node n{0}")]
    OtherNode(u32),
}

impl LinkChecker {
    pub fn new(identity: &LinkIdentity) -> Result<Self, LinkError> {
        LinkTls::new(identity).map(Self)
    }

    pub fn renew(&self, certificate_pem: &str) -> Result<(), LinkError> {
        self.0.renew(certificate_pem)
    }

    pub async fn check(&self, node: u32, address: &str) -> Result<(), LinkCheckError> {
        let fault = |error: io::Error| LinkCheckError::Fault(fault_of(&error));
        let connected = timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(address)).await;
        let stream = connected.map_err(|_| LinkCheckError::Fault(LinkFault::TimedOut))?.map_err(fault)?;
        let answered = timeout(CONNECT_TIMEOUT, self.exchange(stream)).await.map_err(|_| LinkCheckError::Stalled)?;
        match answered.map_err(fault)? {
            Some(other) if other != node => Err(LinkCheckError::OtherNode(other)),
            _ => Ok(()),
        }
    }

    /// Returns the node that has answered. An ingress answers a request without an app with status 400.
    async fn exchange(&self, stream: tokio::net::TcpStream) -> io::Result<Option<u32>> {
        let secure = connect_tls(&self.0, stream).await?;
        let node = secure.get_ref().1.peer_certificates().and_then(|chain| node_of(chain.first()?));
        let (link, connection) = h2::client::handshake(secure).await.map_err(io::Error::other)?;
        // Header compression has no shorter code for this letter.
        let request = Request::post("https://ingress/").header("bellows-padding", "X".repeat(PADDING_BYTES));
        let request = request.body(()).map_err(io::Error::other)?;
        let mut link = link.ready().await.map_err(io::Error::other)?;
        let (response, _) = link.send_request(request, true).map_err(io::Error::other)?;
        tokio::select! {
            biased;
            response = response => response.map(|_| node).map_err(io::Error::other),
            ended = connection => Err(ended.map_or_else(io::Error::other, |()| io::ErrorKind::UnexpectedEof.into())),
        }
    }
}
