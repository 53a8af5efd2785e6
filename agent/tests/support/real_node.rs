//! A node with real containers of the machine's own busybox.

use std::path::Path;

use bellows_agent::{Agent, AgentConfig};
use bellows_image::Store;
use bellows_image::build::{BuildConfig, Content, FileSpec};
use bellows_proto::types::AppSpec;
use bellows_runtime::handle::LauncherCommand;
use bellows_testkit::{isolation, needs};

use super::fake_controller::FakeController;
use super::{app, config};

pub struct TestNode {
    pub dir: tempfile::TempDir,
    pub controller: FakeController,
    image: String,
}

/// Enters the network namespace first, so that the threads of the runtime are in it too.
pub fn with_node(test: impl AsyncFnOnce(TestNode)) {
    isolation::own_network();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async { test(TestNode::new().await).await });
}

impl TestNode {
    async fn new() -> Self {
        let busybox = needs::static_busybox();
        let dir = tempfile::tempdir().expect("a directory");
        let store = Store::open(dir.path().join("controller")).expect("a store");
        let file = |path: &str, content| FileSpec { path: path.into(), mode: 0o755, content };
        let files = [
            file("/bin/busybox", Content::File(busybox)),
            file("/bin/sh", Content::Link("busybox".into())),
            file("/www/index.html", Content::Bytes(b"it works\n".to_vec())),
        ];
        let build = BuildConfig { env: vec!["PATH=/bin".to_owned()], ..BuildConfig::default() };
        let image = store.build("busybox:1", &files, &build).expect("an image").to_string();
        let controller = FakeController::start(Some(store)).await;
        Self { dir, controller, image }
    }

    fn cgroup(&self) -> String {
        format!("bellows-agent-test-{}", std::process::id())
    }

    pub async fn agent(&self) -> Agent {
        let plain = config(self.dir.path(), vec![self.controller.address.clone()], Some(self.controller.token.clone()));
        let config = AgentConfig {
            ignore_machine_load: true,
            cgroup_parent: self.cgroup(),
            subnet: Some("10.128.0.0/24".parse().expect("a subnet")),
            uid_base: 0x2000_0000 + isolation::machine_wide_number() * (1 << 26),
            capacity: Some(bellows_runtime::handle::Capacity { cpu_milli: 64_000, memory_bytes: 8 << 30 }),
            ingress: None,
            links: bellows_agent::Links::Off,
            launcher: LauncherCommand {
                program: env!("CARGO_BIN_EXE_bellows-agent-launcher").into(),
                args: Vec::new(),
            },
            ..plain
        };
        Agent::start(config).await.expect("an agent")
    }

    pub fn app(&self, script: &str, port: Option<u32>) -> AppSpec {
        AppSpec { args: vec!["-c".to_owned(), script.to_owned()], ..app(&self.image, "sh", port) }
    }

    /// Checks that no cgroup, and so no process, of this node remains.
    pub fn assert_removed(&self) {
        for root in ["/sys/fs/cgroup", "/sys/fs/cgroup/pids", "/sys/fs/cgroup/memory"] {
            let path = Path::new(root).join(self.cgroup());
            assert!(!path.exists(), "{} remains", path.display());
        }
    }
}

pub async fn fetch(address: String) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut stream = tokio::net::TcpStream::connect(address).await.expect("the replica listens");
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.expect("the request is sent");
    let mut page = String::new();
    stream.read_to_string(&mut page).await.expect("the page is received");
    page
}
