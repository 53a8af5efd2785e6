//! `bellows port-forward`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use bellows_cli::signals::ShutdownSignals;
use bellows_proto::operator::port_forward_request::Body;
use bellows_proto::operator::{PortForwardBegin, PortForwardRequest, PortForwardResponse, StatusRequest};
use bellows_proto::types::input::Part;
use bellows_proto::types::{End, Input};
use clap::Args;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, mpsc};
use tokio::task::LocalSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::exec::{self, INPUT_BYTES, MAX_QUEUED};
use crate::connection::{self, Connection};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

const AFTER: &str = "\
Examples:
  bellows port-forward db 5432           localhost:5432 leads to port 5432 of a ready replica of db
  bellows port-forward web 9000:8080     localhost:9000 leads to its port 8080
  bellows port-forward 1-2-57 :6060      a free local port leads to port 6060 of this replica

The port need not be in the app file, and may be open on the replica's loopback address only. For an app, each new connection goes to a \
replica that is ready then, so the command outlasts a rollout. The connections do not count as load: they start no replica, and keep \
none from being stopped. The command runs until Ctrl-C, and needs the permission for `exec`.";

/// An error of `accept`, such as too many open files, would otherwise repeat at once.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Forward local TCP ports to a replica
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct PortForwardArgs {
    /// Replica id or app name
    #[arg(value_name = "REPLICA|APP")]
    subject: String,

    /// Port of the replica. The local port is the same, or LOCAL, or a free one if LOCAL is empty
    #[arg(value_name = "[LOCAL:]PORT", required = true, value_parser = port_pair)]
    ports: Vec<PortPair>,

    /// Local address to listen on. Every client that reaches it uses your permissions
    #[arg(long, value_name = "ADDRESS", default_value_t = Ipv4Addr::LOCALHOST.into())]
    address: IpAddr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PortPair {
    /// Zero: a free one.
    local: u16,
    remote: u16,
}

#[derive(Serialize)]
struct ForwardedPort {
    listen: SocketAddr,
    port: u16,
}

/// What all connections share.
struct ForwardTarget {
    /// Keeps the leader that the latest connection has found.
    connection: Mutex<Connection>,
    subject: String,
    globals: Globals,
}

fn port_pair(text: &str) -> Result<PortPair, String> {
    let invalid = || "expected a port from 1 to 65535, or LOCAL:PORT".to_owned();
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() { 0 } else { local.parse().map_err(|_| invalid())? };
    Ok(PortPair { local, remote: remote.parse().ok().filter(|port| *port > 0).ok_or_else(invalid)? })
}

pub async fn run(arguments: PortForwardArgs, globals: &Globals) -> Result<(), Failure> {
    let PortForwardArgs { subject, ports, address } = arguments;
    let connection = Connection::open(globals)?;
    let target = Rc::new(ForwardTarget { connection: Mutex::new(connection), subject, globals: globals.clone() });
    target.check().await?;
    let mut signals = ShutdownSignals::install()?;
    // Futures of `Connection::call` are not `Send`.
    let (tasks, mut forwarded) = (LocalSet::new(), Vec::new());
    for PortPair { local, remote } in ports {
        let listener = TcpListener::bind((address, local)).await.map_err(|error| {
            Failure::failed(format!("cannot listen on {}: {error}", SocketAddr::new(address, local)))
                .hint(format!("name another local port, or let `:{remote}` choose a free one"))
        })?;
        forwarded.push(ForwardedPort { listen: listener.local_addr()?, port: remote });
        tasks.spawn_local(accept(listener, remote, target.clone()));
    }
    for one in &forwarded {
        match globals.json() {
            true => output::json_line(one)?,
            false => output::line(&format!("Forwarding {} to port {} of {}", one.listen, one.port, target.subject))?,
        }
    }
    tasks.run_until(signals.next()).await;
    Ok(())
}

async fn accept(listener: TcpListener, port: u16, target: Rc<ForwardTarget>) {
    loop {
        let (mut client, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                output::message!("warning: cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let target = target.clone();
        tokio::task::spawn_local(async move {
            if let Err(failure) = target.forward(&mut client, port).await {
                output::message!("warning: the connection from {from} was closed: {}", failure.message());
            }
        });
    }
}

impl ForwardTarget {
    /// Uses a connection of its own to the controller. On a shared one, a client that does not read would stall the others.
    async fn open(
        &self,
        port: u16,
    ) -> Result<(mpsc::Sender<PortForwardRequest>, Streaming<PortForwardResponse>), Failure> {
        let mut shared = self.connection.lock().await;
        let replica = match self.subject.parse() {
            Ok(id) => {
                // This call finds a controller that answers. It costs less than the list of all replicas.
                shared.call(async |client| client.status(StatusRequest {}).await).await?;
                output::views::wire_replica_id(id)
            }
            Err(_) => exec::replica(&mut shared, &self.subject, &self.globals).await?,
        };
        let mut connection = shared.separate();
        drop(shared);
        let (sender, requests) = mpsc::channel(MAX_QUEUED);
        let begin = Body::Begin(PortForwardBegin { replica: Some(replica), port: port.into() });
        sender
            .try_send(PortForwardRequest { body: Some(begin) })
            .map_err(|_| Failure::failed("cannot send the request"))?;
        let responses =
            connection.call_once(async |client| client.port_forward(ReceiverStream::new(requests)).await).await?;
        Ok((sender, responses))
    }

    /// Fails if the replica does not run, or the permission is missing.
    async fn check(&self) -> Result<(), Failure> {
        let (_sender, mut responses) = self.open(0).await?;
        responses.message().await.map(drop).map_err(|status| connection::failure(&status))
    }

    async fn forward(&self, client: &mut TcpStream, port: u16) -> Result<(), Failure> {
        let (sender, responses) = self.open(port).await?;
        client.set_nodelay(true)?;
        let (from_client, to_client) = client.split();
        tokio::select! {
            result = receive(responses, to_client) => result,
            Err(failure) = send(from_client, &sender) => Err(failure),
        }
    }
}

/// Ends when the replica's side has ended both directions.
async fn receive(mut responses: Streaming<PortForwardResponse>, mut to_client: WriteHalf<'_>) -> Result<(), Failure> {
    while let Some(response) = responses.message().await.map_err(|status| connection::failure(&status))? {
        to_client.write_all(&response.data).await.map_err(client_failed)?;
        if response.end {
            to_client.shutdown().await.map_err(client_failed)?;
        }
    }
    Ok(())
}

async fn send(mut from_client: ReadHalf<'_>, requests: &mpsc::Sender<PortForwardRequest>) -> Result<(), Failure> {
    let mut buffer = vec![0; INPUT_BYTES];
    loop {
        let count = from_client.read(&mut buffer).await.map_err(client_failed)?;
        let part = if count == 0 { Part::End(End {}) } else { Part::Data(buffer[..count].to_vec()) };
        let request = PortForwardRequest { body: Some(Body::Input(Input { part: Some(part) })) };
        // If the call has ended, its responses have the cause.
        if requests.send(request).await.is_err() || count == 0 {
            return Ok(());
        }
    }
}

fn client_failed(error: std::io::Error) -> Failure {
    Failure::failed(format!("the client has disconnected: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_written_as_for_kubectl() {
        let pair = |text| port_pair(text).ok().map(|pair| (pair.local, pair.remote));
        assert_eq!(
            ["80", "9000:80", ":80", "0:80"].map(pair),
            [Some((80, 80)), Some((9_000, 80)), Some((0, 80)), Some((0, 80))]
        );
        assert_eq!(["", "0", "80:", "70000", "a:80", "1:2:3"].map(pair), [None; 6]);
    }
}
