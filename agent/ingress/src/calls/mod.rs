//! Accepts calls between apps and checks their permission. They then take the same path as requests from outside.

pub(crate) mod callers;
pub(crate) mod dns;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::AppId;
use bellows_agent_core::traffic::{Protocol, RoutedApp};
use bellows_runtime::{CallSockets, DOCKER_NAME_SERVER};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use crate::connections::stream::Socket;
use crate::threads::listeners::ACCEPT_RETRY_DELAY;
use crate::threads::thread_balance::ConnectionGuard;
use crate::threads::worker::IngressWorker;
use callers::{AppCall, CallerIdentity, CallingReplica, EntryPoint};

/// How long calls wait for the leader's list of apps after the first start of an agent.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(3);

impl IngressWorker {
    pub(super) async fn receive_callers(self: Rc<Self>) {
        loop {
            for (caller, sockets) in self.state.callers.take_new().await {
                let worker = self.clone();
                tokio::task::spawn_local(async move {
                    if let Err(error) = worker.serve_caller(&caller, sockets).await {
                        tracing::error!(replica = %caller.identity.replica, %error, "a replica cannot call other apps");
                    }
                });
            }
        }
    }

    pub(super) async fn receive_calls_of_agent(self: Rc<Self>) {
        loop {
            for connection in self.state.callers.take_connections().await {
                self.clone().serve_passed(connection);
            }
        }
    }

    async fn serve_caller(self: Rc<Self>, caller: &Arc<CallingReplica>, sockets: CallSockets) -> io::Result<()> {
        let (listener, dns) = (TcpListener::from_std(sockets.connections)?, UdpSocket::from_std(sockets.dns)?);
        let accept = async {
            loop {
                match listener.accept().await {
                    Ok((stream, client)) => {
                        drop(tokio::task::spawn_local(self.clone().accept_call(caller.clone(), stream, client.ip())))
                    }
                    // The replica has ended, and the runtime has closed all sockets in its network.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(()),
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a call to another app");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        };
        let mut shutdown = self.shutdown_signal();
        tokio::select! {
            biased;
            _ = shutdown.wait_for(Option::is_some) => Ok(()),
            () = caller.ended.notified() => Ok(()),
            result = self.serve_dns(caller, &dns) => result,
            result = accept => result,
        }
    }

    async fn accept_call(self: Rc<Self>, caller: Arc<CallingReplica>, stream: TcpStream, client: IpAddr) {
        let _guard = ConnectionGuard::new(self.clone());
        let Ok(SocketAddr::V4(called)) = stream.local_addr() else { return };
        let address = caller.address(0).filter(|_| *called.ip() == DOCKER_NAME_SERVER).unwrap_or(*called.ip());
        match AppCall::open(caller, address, called.port(), self.state.descriptor_limit) {
            Some(call) if (call.address, call.port) == (0, 53) => {
                Box::pin(self.serve_dns_stream(&call.caller, stream)).await
            }
            Some(call) if self.wait_for_routes().await => self.assign(stream, client, EntryPoint::Call(Arc::new(call))),
            _ => Socket::new(stream).reset_on_drop(),
        }
    }

    pub(super) async fn wait_for_routes(&self) -> bool {
        tokio::time::timeout(ROUTES_TIMEOUT, self.has_routes.subscribe().wait_for(|has| *has)).await.is_ok()
    }

    /// Returns the called app and the protocol of its port. Counts a refusal.
    pub(super) fn called_app(&self, call: &AppCall) -> Option<(AppId, Protocol)> {
        let (table, caller) = (self.route_table.borrow(), &call.caller.identity);
        let app = table.by_address(call.address).filter(|app| self.check_permission(caller, app))?;
        let protocol = app.protocol_for(call.port, caller.scope());
        if protocol.is_none() {
            self.app(app.app)
                .statistics
                .refuse(format!("{}/{} called port {}; add it to `ports`", caller.tenant, caller.name, call.port));
        }
        Some((app.app, protocol?))
    }

    /// Names the remedy for a call to an HTTP port in another protocol.
    ///
    /// A caller that `is_silent` may wait for the greeting of a mail or database server. Pools of HTTP clients also open connections
    /// that they do not use, so that counts only for an app that has had no request here.
    pub(super) fn note_other_protocol(&self, entry: &EntryPoint, is_silent: bool) {
        let EntryPoint::Call(call) = entry else { return };
        let Some(app) = self.route_table.borrow().by_address(call.address).map(|app| self.app(app.app)) else { return };
        if is_silent && app.statistics.has_responded() {
            return;
        }
        let CallerIdentity { tenant, name, .. } = &call.caller.identity;
        let port = call.port;
        app.statistics.refuse(format!(
            "{tenant}/{name} sent no valid HTTP request to port {port}; for another protocol, declare `{{port: {port}, protocol: tcp}}`"
        ));
    }

    pub(super) fn check_permission(
        &self,
        CallerIdentity { tenant, name, .. }: &CallerIdentity,
        app: &RoutedApp,
    ) -> bool {
        let allowed = app.allows(tenant, name);
        if !allowed {
            self.app(app.app).statistics.refuse(format!(
                "{tenant}/{name} belongs to another tenant; add `allow: [{tenant}/{name}]` to {}",
                app.name
            ));
        }
        allowed
    }

    /// Notes a held call of a replica that is not ready, so that the leader can find apps that wait for each other.
    pub(super) fn note_held(&self, entry: &EntryPoint, called: AppId) {
        if let Some(caller) = entry.caller().filter(|caller| !self.state.local_replicas.in_rotation(caller.replica)) {
            self.app(called).statistics.add_starting_caller(caller.app);
        }
    }
}
