//! The listening sockets of a thread.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

use super::worker::IngressWorker;
use crate::calls::callers::AcceptedConnection;
use crate::calls::callers::EntryPoint;
use crate::connections::ports::ListenerRole;
use crate::connections::warning_limit::WarningLimit;
use crate::link;

/// Pause after a failed accept, which is usually a lack of file descriptors.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The sockets of all threads.
pub(crate) type Listeners = BTreeMap<ListenerRole, Arc<[std::net::TcpListener]>>;

/// Accepts connections on this thread's share of the sockets until it is dropped.
pub(crate) struct Acceptors {
    sockets: Arc<[std::net::TcpListener]>,
    tasks: Vec<AbortHandle>,
}

impl Drop for Acceptors {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

impl IngressWorker {
    pub(crate) fn update_listeners(self: &Rc<Self>, wanted: &Listeners) {
        let mut acceptors = self.acceptors.borrow_mut();
        acceptors.retain(|role, old| wanted.get(role).is_some_and(|sockets| Arc::ptr_eq(sockets, &old.sockets)));
        for (role, sockets) in wanted {
            acceptors.entry(*role).or_insert_with(|| self.accept_on(*role, sockets));
        }
    }

    /// An earlier ingress may have had more or fewer threads.
    fn accept_on(self: &Rc<Self>, role: ListenerRole, sockets: &Arc<[std::net::TcpListener]>) -> Acceptors {
        let mut tasks = Vec::new();
        for socket in sockets.iter().skip(self.number).step_by(self.state.threads) {
            match socket.try_clone().and_then(TcpListener::from_std) {
                Ok(listener) => {
                    tasks.push(tokio::task::spawn_local(self.clone().accept(listener, role)).abort_handle())
                }
                Err(error) => tracing::error!(?role, %error, "cannot accept connections on a listening socket"),
            }
        }
        Acceptors { sockets: sockets.clone(), tasks }
    }

    async fn accept(self: Rc<Self>, listener: TcpListener, role: ListenerRole) {
        let warnings = WarningLimit::default();
        loop {
            match (listener.accept().await, role) {
                (Ok((stream, _)), _) if self.is_in_reserve(&stream, role) => {
                    if warnings.allows() {
                        tracing::warn!(?role, "closing new connections: raise the agent's limit of open files");
                    }
                }
                (Ok((stream, client)), ListenerRole::Routes(port)) => {
                    self.clone().assign(stream, client.ip(), EntryPoint::Port(port))
                }
                (Ok((stream, _)), ListenerRole::Links | ListenerRole::Predecessors) => {
                    link::server::serve(self.clone(), stream)
                }
                (Ok((stream, _)), ListenerRole::Health) => self.clone().serve_health_check(stream),
                // The agent has closed the port.
                (Err(error), _) if error.kind() == io::ErrorKind::InvalidInput => return,
                (Err(error), _) => {
                    tracing::warn!(?role, %error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// The last quarter of the descriptors is not for clients, and the last eighth only for replicas and the agent. The kernel returns the
    /// lowest free number, so all below it are in use.
    fn is_in_reserve(&self, stream: &TcpStream, role: ListenerRole) -> bool {
        let eighths = if matches!(role, ListenerRole::Routes(_)) { 6 } else { 7 };
        u64::from(stream.as_raw_fd().unsigned_abs()) >= self.state.descriptor_limit / 8 * eighths
    }

    /// Serves a connection in this thread, or in one that has clearly fewer.
    pub(crate) fn assign(self: Rc<Self>, stream: TcpStream, client: IpAddr, entry: EntryPoint) {
        let Some(other) = self.state.thread_balance.less_busy_than(self.number) else {
            return self.serve(stream, client, entry);
        };
        match stream.into_std() {
            Ok(stream) => {
                let connection = AcceptedConnection { stream, client, entry };
                if let Err(connection) = self.state.thread_balance.pass_to(other, connection) {
                    self.serve_passed(connection);
                }
            }
            Err(error) => tracing::warn!(?entry, %error, "cannot pass a connection to another thread"),
        }
    }

    /// Serves connections that other threads accepted.
    pub(crate) async fn receive_connections(self: Rc<Self>) {
        let Some(mut connections) = self.state.thread_balance.take_receiver(self.number) else { return };
        while let Some(connection) = connections.recv().await {
            self.clone().serve_passed(connection);
        }
    }

    pub(crate) fn serve_passed(self: Rc<Self>, AcceptedConnection { stream, client, entry }: AcceptedConnection) {
        match TcpStream::from_std(stream) {
            Ok(stream) => self.serve(stream, client, entry),
            Err(error) => tracing::warn!(?entry, %error, "cannot take a connection from another thread"),
        }
    }
}
