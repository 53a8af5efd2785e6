//! Connects to a source as a replica of the app would: to other apps through the ingress, and to other hosts only if its egress allows it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::names::{CallerScope, NameScope};
use bellows_client::HostResolver;
use bellows_proto::node::MetricAssignment;
use bellows_registry::blocking;
use bellows_runtime::egress_refusal;
use bellows_types::app::metrics::SourceOptions;
use bellows_types::error_chain;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::{SourceResult, tls};
use crate::data_plane::DataPlane;
use crate::replicas::launch::egress_targets;

/// The delay between connection attempts that RFC 8305 recommends.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);

pub(super) trait SourceStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> SourceStream for T {}

pub(crate) struct SourceDialer {
    data_plane: DataPlane,
    /// Makes the pairs of TCP sockets of which the ingress gets one end.
    loopback: Mutex<Option<TcpListener>>,
    resolver: HostResolver,
}

/// The network and the secrets of one app.
#[derive(Clone)]
pub(super) struct SourceNetwork {
    pub(super) dialer: Arc<SourceDialer>,
    pub(super) app: Arc<MetricAssignment>,
}

impl SourceDialer {
    pub(crate) fn new(data_plane: DataPlane) -> Arc<Self> {
        Arc::new(Self { data_plane, loopback: Mutex::default(), resolver: HostResolver::default() })
    }

    async fn socket_pair(&self) -> io::Result<(TcpStream, std::net::TcpStream)> {
        let mut loopback = self.loopback.lock().await;
        let listener = match &mut *loopback {
            Some(listener) => listener,
            unopened => unopened.insert(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?),
        };
        let own = TcpStream::connect(listener.local_addr()?).await?;
        loop {
            // Any program of the node can connect to this port.
            let (accepted, from) = listener.accept().await?;
            if from == own.local_addr()? {
                return Ok((own, accepted.into_std()?));
            }
        }
    }
}

impl SourceNetwork {
    pub(super) async fn connect(
        &self,
        (host, port): (&str, u16),
        has_tls: bool,
        options: &SourceOptions,
    ) -> SourceResult<Box<dyn SourceStream>> {
        let stream =
            self.connect_tcp(host, port).await.map_err(|cause| format!("cannot connect to {host}:{port}: {cause}"))?;
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        if !has_tls {
            return Ok(Box::new(stream));
        }
        Ok(Box::new(tls::handshake(stream, host, self.secret(options.ca_secret.as_ref())?).await?))
    }

    async fn connect_tcp(&self, host: &str, port: u16) -> SourceResult<TcpStream> {
        if let Ok(address) = host.parse() {
            return self.connect_outside(&[SocketAddrV4::new(address, port)]).await;
        }
        let has_egress = self.app.egress || !self.app.egress_to.is_empty();
        let name = host.trim_end_matches('.').to_ascii_lowercase();
        let scope = NameScope::of(&name, &self.app.tenant, has_egress);
        if let Some(stream) = self.call_app(name, port).await? {
            return Ok(stream);
        }
        if scope.outside.is_none() {
            return Err(
                "there is no such app that this one may call; a host outside the cluster needs `egress`".to_owned()
            );
        }
        self.connect_outside(&self.look_up(host, port).await?).await
    }

    /// Returns `None` if there is no such app, or it does not allow the call.
    async fn call_app(&self, host: String, port: u16) -> SourceResult<Option<TcpStream>> {
        let (data_plane, caller) = (self.dialer.data_plane.clone(), self.app.clone());
        let called = blocking(move || data_plane.find_app(&host, scope_of(&caller))).await;
        let caller = &self.app;
        let Some(called) = called.filter(|called| called.allows(&caller.tenant, &caller.name)) else { return Ok(None) };
        if called.protocol_for(port, scope_of(caller)).is_none() {
            return Err(format!("app {} does not have this port; add it to its `ports`", called.name));
        }
        let (own, other) = self.dialer.socket_pair().await.map_err(|error| error.to_string())?;
        let call = bellows_proto::ingress::AgentCall {
            app: caller.app,
            name: caller.name.clone(),
            tenant: caller.tenant.clone(),
            project: caller.project.clone(),
            address: called.address,
            port: port.into(),
        };
        let data_plane = self.dialer.data_plane.clone();
        blocking(move || data_plane.call(call, &other)).await;
        Ok(Some(own))
    }

    /// Replicas have only IPv4.
    async fn look_up(&self, host: &str, port: u16) -> SourceResult<Vec<SocketAddrV4>> {
        let found = self.dialer.resolver.look_up(host).await.map_err(|error| error_chain(&error))?;
        let only_ipv4 = |address| match address {
            SocketAddr::V4(address) => Some(SocketAddrV4::new(*address.ip(), port)),
            SocketAddr::V6(_) => None,
        };
        Ok(found.into_iter().filter_map(only_ipv4).collect())
    }

    /// The address that was checked is the one that is used, whatever the name resolves to later.
    async fn connect_outside(&self, addresses: &[SocketAddrV4]) -> SourceResult<TcpStream> {
        let targets = egress_targets(&self.app.egress_to);
        let (mut allowed, mut failure) = (Vec::new(), "the name has no IPv4 address".to_owned());
        for address in addresses {
            match egress_refusal(self.app.egress, &targets, *address) {
                Ok(None) => allowed.push(*address),
                Ok(Some(refusal)) => failure = refusal.to_string(),
                Err(error) => failure = error.to_string(),
            }
        }
        if allowed.is_empty() {
            return Err(failure);
        }
        connect_to_any(&allowed).await.map_err(|error| error.to_string())
    }
}

fn scope_of(app: &MetricAssignment) -> CallerScope<'_> {
    CallerScope { tenant: &app.tenant, project: Some(app.project.as_str()).filter(|name| !name.is_empty()) }
}

/// Tries the next address when an attempt fails or is slow. One that drops packets would otherwise use up the time for the reading.
async fn connect_to_any(addresses: &[SocketAddrV4]) -> io::Result<TcpStream> {
    let (mut untried, mut attempts) = (addresses.iter(), JoinSet::new());
    let mut failure = io::ErrorKind::AddrNotAvailable.into();
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(TcpStream::connect(*address));
        }
        let Ok(ended) = tokio::time::timeout(NEXT_ADDRESS_AFTER, attempts.join_next()).await else { continue };
        match ended.transpose()? {
            Some(Ok(stream)) => return Ok(stream),
            Some(Err(error)) => failure = error,
            None => return Err(failure),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    fn bound_socket() -> (TcpSocket, SocketAddrV4) {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("a free port");
        let port = socket.local_addr().expect("it is bound").port();
        (socket, SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))
    }

    #[tokio::test]
    async fn addresses_that_drop_packets_or_refuse_are_passed_over() {
        let [(full, dropping), (_closed, refusing), (open, working)] = [(); 3].map(|()| bound_socket());
        let _listeners = [full, open].map(|socket| socket.listen(0).expect("it listens"));
        // Linux drops further attempts while this one fills the queue.
        let _queued = TcpStream::connect(dropping).await.expect("the queue holds one connection");
        let connected =
            tokio::time::timeout(Duration::from_secs(60), connect_to_any(&[dropping, refusing, working])).await;
        let stream = connected.expect("it does not wait for the first").expect("the last one accepts");
        assert_eq!(stream.peer_addr().ok(), Some(working.into()));
        let error = connect_to_any(&[refusing]).await.expect_err("nothing listens");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
