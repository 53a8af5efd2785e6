//! The name server of the replicas: answers `APP`, `APP.TENANT.internal` and aliases, and looks up other names for apps with egress.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::names::{NameScope, OutsideName};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use super::callers::CallingReplica;
use crate::resolver::{DnsQuestion, DnsTransport, read_message, write_message};
use crate::threads::worker::IngressWorker;

/// Questions of one replica that wait for the list of apps. More wait in its socket.
const MAX_PENDING: usize = 64;
/// Unanswered questions on one TCP connection.
const MAX_PIPELINED: usize = 32;
const MAX_QUESTION_BYTES: usize = 1_232;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

enum Lookup {
    Found(Ipv4Addr),
    Failed(ResponseCode),
    Outside(OutsideName),
}

impl IngressWorker {
    pub(crate) async fn serve_dns(self: &Rc<Self>, caller: &Arc<CallingReplica>, socket: &UdpSocket) -> io::Result<()> {
        let pending = Arc::new(Semaphore::new(MAX_PENDING));
        while let Ok(permit) = pending.clone().acquire_owned().await {
            let mut question = Vec::with_capacity(MAX_QUESTION_BYTES);
            let (_, SocketAddr::V4(client)) = socket.recv_buf_from(&mut question).await? else { continue };
            let Some(question) = DnsQuestion::parse(question, DnsTransport::Udp) else { continue };
            let (worker, caller) = (self.clone(), caller.clone());
            // An ingress that is replaced still answers the questions that it has read.
            let active = self.begin_request();
            tokio::task::spawn_local(async move {
                let _active = active;
                let lookup = worker.look_up(&caller, &question).await;
                // Outside lookups have a limit of their own, so that the names of apps never wait behind them.
                drop(permit);
                if let Some(answer) = worker.answer(&caller, &question, lookup).await
                    && let Err(error) =
                        worker.dialer.send_dns_reply(caller.identity.replica, caller.identity.attempt, client, &answer)
                {
                    tracing::debug!(%error, "cannot send a DNS reply");
                }
            });
        }
        Ok(())
    }

    /// Answers each question when its answer is known, which may be out of order (RFC 7766, section 6.2.1.1).
    pub(crate) async fn serve_dns_stream(self: &Rc<Self>, caller: &Arc<CallingReplica>, mut stream: TcpStream) {
        let (mut reader, mut writer) = stream.split();
        let (sender, mut answers) = mpsc::channel::<Vec<u8>>(MAX_PIPELINED);
        let receive = async move {
            while let Ok(slot) = sender.clone().reserve_owned().await
                && let Ok(Ok(bytes)) = timeout(IDLE_TIMEOUT, read_message(&mut reader, MAX_QUESTION_BYTES)).await
                && let Some(question) = DnsQuestion::parse(bytes, DnsTransport::Tcp)
            {
                let (worker, caller) = (self.clone(), caller.clone());
                tokio::task::spawn_local(async move {
                    let lookup = worker.look_up(&caller, &question).await;
                    if let Some(answer) = worker.answer(&caller, &question, lookup).await {
                        slot.send(answer);
                    }
                });
            }
        };
        let send = async move {
            while let Some(answer) = answers.recv().await
                && let Ok(Ok(())) = timeout(IDLE_TIMEOUT, write_message(&mut writer, &answer)).await
            {}
        };
        tokio::join!(receive, send);
    }

    async fn answer(&self, caller: &CallingReplica, question: &DnsQuestion, lookup: Lookup) -> Option<Vec<u8>> {
        match lookup {
            Lookup::Found(address) if question.record_type() == RecordType::A => {
                question.reply_with_addresses(&[address.into()])
            }
            // NXDOMAIN for AAAA would make musl discard the address, too.
            Lookup::Found(_) => question.reply_without_records(ResponseCode::NoError),
            Lookup::Failed(code) => question.reply_without_records(code),
            Lookup::Outside(name) => Box::pin(self.state.resolver.resolve(question, &name, &caller.lookups)).await,
        }
    }

    async fn look_up(&self, caller: &CallingReplica, question: &DnsQuestion) -> Lookup {
        let identity = &caller.identity;
        let host = question.name();
        let scope = NameScope::of(&host, &identity.tenant, identity.egress);
        let otherwise = scope.outside.map_or(Lookup::Failed(ResponseCode::NXDomain), Lookup::Outside);
        if scope.app.is_some() && !self.wait_for_routes().await {
            return Lookup::Failed(ResponseCode::ServFail);
        }
        let table = self.route_table.borrow();
        // A forbidden app looks like one that does not exist.
        let app = table.by_host_name(&host, identity.scope()).filter(|app| self.check_permission(identity, app));
        app.and_then(|app| caller.address(app.address)).map_or(otherwise, Lookup::Found)
    }
}
