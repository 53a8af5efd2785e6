//! Listening ports of a thread.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::callers::EntryPoint;
use super::keepalive::enable_keepalive;
use super::link;
use super::thread_balance::AcceptedConnection;
use super::worker::IngressWorker;

/// Connections that may wait to be accepted, for each thread and port. The kernel's default limit is the same.
const BACKLOG: u32 = 4096;
/// Pause after a failed accept, which is usually a lack of file descriptors.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

impl IngressWorker {
    /// Opens and closes ports after routes have changed. Also retries ports that another process used.
    pub(super) fn update_listeners(self: &Rc<Self>, mut changed: BTreeSet<u16>) {
        changed.append(&mut self.failed_ports.borrow_mut());
        for port in changed {
            match self.route_table.borrow().has_port(port) {
                true => self.open_port(port),
                false => self.close_port(port),
            }
        }
    }

    fn open_port(self: &Rc<Self>, port: u16) {
        let mut listeners = self.listeners.borrow_mut();
        if listeners.get(&port).is_some_and(|task| !task.is_finished()) {
            return;
        }
        match self.listener(self.state.address, port) {
            Ok(listener) => {
                let task = tokio::task::spawn_local(self.clone().accept(listener, port));
                listeners.insert(port, task.abort_handle());
            }
            Err(error) => {
                self.state.ports.failed(port, &error);
                self.failed_ports.borrow_mut().insert(port);
            }
        }
    }

    fn close_port(&self, port: u16) {
        if let Some(task) = self.listeners.borrow_mut().remove(&port) {
            task.abort();
        }
    }

    /// Accepts links from the ingresses of other nodes.
    pub(super) fn listen_for_links(self: &Rc<Self>) {
        let Some(link_tls) = self.state.link_tls.clone() else { return };
        match self.listener(link_tls.address.ip(), link_tls.address.port()) {
            Ok(listener) => {
                let task = tokio::task::spawn_local(link::server::serve(self.clone(), listener, link_tls));
                *self.link_listener.borrow_mut() = Some(task.abort_handle());
            }
            Err(error) => self.state.ports.failed(link_tls.address.port(), &error),
        }
    }

    /// Opens this thread's own listener. The kernel distributes connections between the listeners of all threads.
    fn listener(&self, address: IpAddr, port: u16) -> std::io::Result<TcpListener> {
        let address = SocketAddr::new(address, port);
        self.state.ports.check_exclusive(address)?;
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        enable_keepalive(&socket)?; // accepted connections inherit it
        socket.bind(address)?;
        socket.listen(BACKLOG)
    }

    async fn accept(self: Rc<Self>, listener: TcpListener, port: u16) {
        loop {
            match listener.accept().await {
                Ok((stream, client)) => self.clone().assign(stream, client.ip(), EntryPoint::Port(port)),
                Err(error) => {
                    tracing::warn!(port, %error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Serves a connection in this thread, or in one that has clearly fewer.
    pub(super) fn assign(self: Rc<Self>, stream: TcpStream, client: IpAddr, entry: EntryPoint) {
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
    pub(super) async fn receive_connections(self: Rc<Self>) {
        let Some(mut connections) = self.state.thread_balance.take_receiver(self.number) else { return };
        while let Some(connection) = connections.recv().await {
            self.clone().serve_passed(connection);
        }
    }

    fn serve_passed(self: Rc<Self>, AcceptedConnection { stream, client, entry }: AcceptedConnection) {
        match TcpStream::from_std(stream) {
            Ok(stream) => self.serve(stream, client, entry),
            Err(error) => tracing::warn!(?entry, %error, "cannot take a connection from another thread"),
        }
    }
}
