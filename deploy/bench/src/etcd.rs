//! Three etcd members with default settings on the loopback address, for comparison.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use http::uri::PathAndQuery;
use tokio::process::{Child, Command};
use tonic::transport::{Channel, Endpoint};

use super::cluster_processes::free_port;
use super::environment;
use super::test_cluster::poll;

/// A follower sends a write to its dead leader and then waits for seconds, so a quick client retries instead.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
}

#[derive(prost::Message)]
struct EtcdStatus {
    #[prost(message, required, tag = "1")]
    header: ResponseHeader,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member: u64,
}

pub struct EtcdGroup(Vec<(Command, Child, Channel)>);

impl EtcdGroup {
    /// Returns `None` if etcd is not installed.
    pub fn start(folder: &Path) -> Result<Option<Self>, Failure> {
        let Some(program) = environment::program("etcd") else {
            eprintln!("note: install etcd (Debian: etcd-server) to compare with it");
            return Ok(None);
        };
        let url = || free_port().map(|port| format!("http://127.0.0.1:{port}"));
        let peers = [url()?, url()?, url()?];
        let all = format!("e0={},e1={},e2={}", peers[0], peers[1], peers[2]);
        let mut members = Vec::new();
        for (index, peer) in peers.iter().enumerate() {
            let (mut command, client) = (Command::new(&program), url()?);
            command.args(["--name", &format!("e{index}"), "--initial-cluster", &all]).current_dir(folder);
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            let child = command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
            let endpoint = Endpoint::from_shared(client).map_err(|error| Failure::from_error(&error))?;
            members.push((command, child, endpoint.connect_lazy()));
        }
        Ok(Some(Self(members)))
    }

    /// Waits until all members accept writes, and returns the leader's position.
    pub async fn leader(&self) -> Result<usize, Failure> {
        poll("etcd", async || {
            let mut leader = None;
            for index in 0..self.0.len() {
                self.put(index).await?;
                let status: EtcdStatus = self.call(index, "/etcdserverpb.Maintenance/Status", ()).await?;
                leader = leader.or((status.leader == status.header.member).then_some(index));
            }
            leader
        })
        .await
    }

    pub async fn put(&self, member: usize) -> Option<()> {
        self.call(member, "/etcdserverpb.KV/Put", PutRequest { key: "register".to_owned() }).await
    }

    /// Kills the leader, and returns the seconds until the next acknowledged write.
    pub async fn fail_over(&mut self) -> Result<f64, Failure> {
        let (leader, started) = (self.leader().await?, Instant::now());
        self.0[leader].1.kill().await?;
        poll("a write to etcd", async || {
            tokio::time::timeout(ATTEMPT_TIMEOUT, self.put((leader + 1) % 3)).await.ok()?
        })
        .await?;
        let took = started.elapsed().as_secs_f64();
        self.0[leader].1 = self.0[leader].0.spawn()?;
        Ok(took)
    }

    async fn call<R: prost::Message + Default + 'static>(
        &self,
        member: usize,
        path: &'static str,
        request: impl prost::Message + 'static,
    ) -> Option<R> {
        let mut client = tonic::client::Grpc::new(self.0[member].2.clone());
        client.ready().await.ok()?;
        let call = client.unary(
            tonic::Request::new(request),
            PathAndQuery::from_static(path),
            tonic_prost::ProstCodec::default(),
        );
        call.await.ok().map(tonic::Response::into_inner)
    }
}
