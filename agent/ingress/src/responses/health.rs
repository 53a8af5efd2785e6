//! The address at which load balancers check this node. Every request gets the same answer, whatever its path.

use std::io;
use std::rc::Rc;
use std::sync::PoisonError;
use std::time::Duration;

use bellows_agent_core::traffic::NodeHealth;
use memchr::memmem;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::threads::thread_balance::ConnectionGuard;
use crate::threads::worker::IngressWorker;

const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REQUEST_BYTES: u64 = 16 << 10;

impl IngressWorker {
    pub(crate) fn serve_health_check(self: Rc<Self>, stream: TcpStream) {
        let guard = ConnectionGuard::new(self.clone());
        tokio::task::spawn_local(async move {
            match tokio::time::timeout(TIMEOUT, self.answer_health_check(stream)).await {
                Ok(Ok(())) => drop(guard),
                failed => tracing::debug!(?failed, "a health check of this node was not answered"),
            }
        });
    }

    async fn answer_health_check(&self, mut stream: TcpStream) -> io::Result<()> {
        let mut request = Vec::new();
        let mut limited = (&mut stream).take(MAX_REQUEST_BYTES);
        while !is_complete(&request) {
            if limited.read_buf(&mut request).await? == 0 {
                return Ok(()); // a check that only connects
            }
        }
        let known = *self.state.health.lock().unwrap_or_else(PoisonError::into_inner);
        let health = NodeHealth { has_routes: self.state.routes.has_routes(), ..known };
        let problem = health.problem(self.state.clock.now());
        let status = if problem.is_some() { "503 Service Unavailable" } else { "200 OK" };
        let body = format!("{}\n", problem.unwrap_or("ok"));
        let fields = "Content-Type: text/plain; charset=utf-8\r\nCache-Control: no-store\r\nConnection: close";
        let mut response = format!("HTTP/1.1 {status}\r\n{fields}\r\nContent-Length: {}\r\n\r\n", body.len());
        if memmem::find(&request, b"HEAD /").is_none() {
            response += &body;
        }
        stream.write_all(response.as_bytes()).await
    }
}

/// Some load balancers also send their PROXY header with a check. Its second version begins with an empty line.
fn is_complete(request: &[u8]) -> bool {
    memmem::find(request, b" HTTP/1.").is_some_and(|version| memmem::find(&request[version..], b"\r\n\r\n").is_some())
}
