//! The name server of the replicas: answers `APP` and `APP.TENANT.internal`, and forwards other names for apps with egress.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::callers::CallingReplica;
use super::worker::IngressWorker;

/// An address changes only when its app is removed and created again.
const TTL_SECONDS: u32 = 5;
/// Unanswered questions of one replica. More wait in its socket.
const MAX_PENDING: usize = 64;
const MAX_QUESTION_BYTES: usize = 1_232;
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

enum Lookup {
    Found(Ipv4Addr),
    Failed(ResponseCode),
    Outside,
}

impl IngressWorker {
    pub(super) async fn serve_dns(self: &Rc<Self>, caller: &Arc<CallingReplica>, socket: &UdpSocket) -> io::Result<()> {
        let pending = Arc::new(Semaphore::new(MAX_PENDING));
        while let Ok(permit) = pending.clone().acquire_owned().await {
            let mut question = Vec::with_capacity(MAX_QUESTION_BYTES);
            let (_, SocketAddr::V4(client)) = socket.recv_buf_from(&mut question).await? else { continue };
            let (worker, caller) = (self.clone(), caller.clone());
            tokio::task::spawn_local(async move {
                if let Some(answer) = worker.answer(&caller, &question, false).await
                    && let Err(error) =
                        worker.dialer.send_dns_reply(caller.identity.replica, caller.identity.attempt, client, &answer)
                {
                    tracing::debug!(%error, "cannot send a DNS reply");
                }
                drop(permit);
            });
        }
        Ok(())
    }

    pub(super) async fn serve_dns_stream(&self, caller: &CallingReplica, mut stream: TcpStream) {
        let mut exchange = async || {
            let answer = self.answer(caller, &read_message(&mut stream).await.ok()?, true).await?;
            write_message(&mut stream, &answer).await.ok()
        };
        while let Ok(Some(())) = timeout(IDLE_TIMEOUT, exchange()).await {}
    }

    /// Returns `None` for bytes that are not one question.
    async fn answer(&self, caller: &CallingReplica, bytes: &[u8], over_tcp: bool) -> Option<Vec<u8>> {
        let Message { metadata, queries, .. } = Message::from_vec(bytes).ok()?;
        let ([query], MessageType::Query, OpCode::Query) = (&queries[..], metadata.message_type, metadata.op_code)
        else {
            return None;
        };
        let mut response = Message::response(metadata.id, OpCode::Query);
        (response.metadata.recursion_desired, response.metadata.recursion_available) =
            (metadata.recursion_desired, true);
        match self.look_up(caller, query.name.to_ascii().to_ascii_lowercase().trim_end_matches('.')).await {
            Lookup::Found(address) if query.query_type == RecordType::A => {
                response.answers.push(Record::from_rdata(query.name.clone(), TTL_SECONDS, RData::A(address.into())))
            }
            // NXDOMAIN for AAAA would make musl discard the address, too.
            Lookup::Found(_) => {}
            Lookup::Failed(code) => response.metadata.response_code = code,
            Lookup::Outside => {
                for server in &self.state.name_servers {
                    match timeout(UPSTREAM_TIMEOUT, forward((*server, 53).into(), bytes, over_tcp)).await {
                        Ok(Ok(answer)) => return Some(answer),
                        failure => tracing::debug!(%server, ?failure, "a name server does not answer"),
                    }
                }
                response.metadata.response_code = ResponseCode::ServFail;
            }
        }
        response.add_query(query.clone()).to_vec().ok()
    }

    async fn look_up(&self, caller: &CallingReplica, name: &str) -> Lookup {
        let (identity, missing) = (&caller.identity, Lookup::Failed(ResponseCode::NXDomain));
        let other = if identity.egress { Lookup::Outside } else { Lookup::Failed(ResponseCode::NXDomain) };
        let full_name = match name.strip_suffix(".internal") {
            Some(full_name) => full_name.to_owned(),
            None if name.contains('.') => return other,
            None => format!("{name}.{}", identity.tenant),
        };
        if !self.wait_for_routes().await {
            return Lookup::Failed(ResponseCode::ServFail);
        }
        let table = self.route_table.borrow();
        // A forbidden app looks like one that does not exist.
        let app = table.by_full_name(&full_name).filter(|app| self.check_permission(identity, app));
        match app.and_then(|app| caller.address(app.address)) {
            Some(address) => Lookup::Found(address),
            None if full_name.rsplit('.').next() == Some(&identity.tenant) => missing,
            None => other,
        }
    }
}

async fn forward(server: SocketAddr, question: &[u8], over_tcp: bool) -> io::Result<Vec<u8>> {
    if over_tcp {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, question).await?;
        return read_message(&mut stream).await;
    }
    let (socket, mut answer) = (UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?, Vec::with_capacity(4_096));
    socket.connect(server).await?;
    socket.send(question).await?;
    socket.recv_buf(&mut answer).await.map(|_| answer)
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await.map(|_| message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(message.len() as u16).to_be_bytes(), message].concat()).await
}
