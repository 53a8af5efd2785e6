//! Redis servers for one test.

use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use redis::{FromRedisValue, RedisConnectionInfo, ToRedisArgs};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::metric_sources::dial::SourceStream;
use crate::metric_sources::redis::RedisReader;
use crate::metric_sources::redis::client::{Dial, RedisClient};

/// Each server has its own loopback address, so all can have one port.
const PORT: u16 = 7379;
pub(super) const PATIENCE: Duration = Duration::from_secs(90);
/// The rights that the manual recommends.
const READ_ONLY: &str = "~* +@read +select +asking";

pub(super) struct TestServer {
    pub(super) host: Ipv4Addr,
    admin: redis::Connection,
    _process: Child,
    _folder: tempfile::TempDir,
}

impl TestServer {
    pub(super) async fn start() -> Self {
        Self::with_options(&[]).await
    }

    async fn with_options(options: &[&str]) -> Self {
        static STARTED: AtomicU8 = AtomicU8::new(1);
        let [.., high, low] = std::process::id().to_be_bytes();
        let host = Ipv4Addr::new(127, high.max(1), low, STARTED.fetch_add(1, Ordering::Relaxed));
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut process = Command::new("redis-server")
            .args(format!("--bind {host} --port {PORT} --cluster-announce-ip {host} --protected-mode no").split(' '))
            .args(["--save", ""])
            .args(options)
            .current_dir(folder.path())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("redis-server is installed");
        let mut log = BufReader::new(process.stdout.as_mut().expect("it is piped")).lines();
        while !log.next_line().await.expect("it is text").expect("Redis starts").contains("Ready to accept") {}

        let client = redis::Client::open(format!("redis://{host}:{PORT}")).expect("a valid URL");
        let admin = client.get_connection().expect("Redis listens");
        let mut server = Self { host, admin, _process: process, _folder: folder };
        server.allow(READ_ONLY);
        server
    }

    /// Returns two nodes, of which the second has all slots but one.
    pub(super) async fn cluster() -> [Self; 2] {
        let options = ["--cluster-enabled", "yes"];
        let mut nodes = [Self::with_options(&options).await, Self::with_options(&options).await];
        nodes[0].run("CLUSTER ADDSLOTS 0");
        nodes[1].run("CLUSTER ADDSLOTSRANGE 1 16383");
        let meet = format!("CLUSTER MEET {} {PORT}", nodes[1].host);
        nodes[0].run(&meet);
        let mut polls = Polls::new();
        while !nodes.iter_mut().all(|node| node.query::<String>(("CLUSTER", "INFO")).contains("cluster_state:ok")) {
            polls.next("the cluster does not form").await;
        }
        nodes
    }

    pub(super) fn address(&self) -> String {
        format!("{}:{PORT}", self.host)
    }

    /// Replaces the rights of the user of [`Self::reader`].
    pub(super) fn allow(&mut self, rights: &str) {
        self.run(&format!("ACL SETUSER reader reset on >word {rights}"));
    }

    pub(super) fn run(&mut self, command: &str) {
        self.send(command.split(' ').collect::<Vec<_>>());
    }

    pub(super) fn send(&mut self, command: impl ToRedisArgs) {
        redis::Cmd::new().arg(command).exec(&mut self.admin).expect("Redis accepts the command");
    }

    pub(super) fn query<T: FromRedisValue>(&mut self, command: impl ToRedisArgs) -> T {
        redis::Cmd::new().arg(command).query(&mut self.admin).expect("Redis accepts the command")
    }

    pub(super) fn reader(&self) -> RedisReader {
        self.reader_with_egress(|_| true)
    }

    pub(super) fn reader_with_egress(&self, is_allowed: impl Fn(&str) -> bool + Send + Sync + 'static) -> RedisReader {
        let dial: Dial = Box::new(move |host, port| {
            let allowed = is_allowed(&host).then_some((host, port));
            Box::pin(async move {
                let stream = TcpStream::connect(allowed.ok_or("egress forbids it")?).await;
                Ok(Box::new(stream.map_err(|error| error.to_string())?) as Box<dyn SourceStream>)
            })
        });
        let login = RedisConnectionInfo::default().set_username("reader").set_password("word").set_skip_set_lib_name();
        RedisReader::new(RedisClient::new(dial, self.address(), login), Duration::ZERO)
    }
}

/// Paces the checks of a condition for which Redis has no event.
pub(super) struct Polls {
    ticks: tokio::time::Interval,
    deadline: Instant,
}

impl Polls {
    pub(super) fn new() -> Self {
        Self { ticks: tokio::time::interval(Duration::from_millis(20)), deadline: Instant::now() + PATIENCE }
    }

    pub(super) async fn next(&mut self, failure: &str) {
        assert!(self.ticks.tick().await < self.deadline, "{failure}");
    }
}
