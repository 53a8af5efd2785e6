//! Plays the leader of an agent.

use std::path::PathBuf;
use std::process::Command;

use bellows_agent::{Agent, ReplicaShutdown};
use bellows_proto::node::{
    Call, Hello, NodeVolumes, ReplicaReport, Taken, VolumeCall, VolumeOperation, VolumeSize, call, call_reply,
    from_agent, order, to_agent,
};
use bellows_proto::types::{AppSpec, End, Fence, Health, Input, Mounts, VolumeMount, input::Part};
use bellows_testkit::needs;

use crate::support::fake_controller::{CallStream, FakeSession, with_timeout};
use crate::support::real_node::{TestNode, fetch};
use crate::support::{FENCE, orders, start_order, stop_order};

pub const MIB: u64 = 1 << 20;

pub struct TestLeader<'a> {
    node: &'a TestNode,
    agent: Agent,
    pub session: FakeSession,
    pub hello: Hello,
    /// Of the replicas that are ordered from now on.
    pub health: Option<Health>,
    calls: CallStream,
    last_call: u64,
    last_order: u64,
}

#[derive(Debug, Default)]
pub struct CallAnswer {
    pub size: Option<VolumeSize>,
    pub data: Vec<u8>,
}

/// Returns a call for the volume `default/db`. Generation 0 has no id.
pub fn volume_call(operation: VolumeOperation, generation: u64, mib: u64) -> VolumeCall {
    let (tenant, name) = ("default".to_owned(), "db".to_owned());
    let (id, size_bytes) = (generation.min(1), mib * MIB);
    VolumeCall { tenant, name, operation: operation.into(), size_bytes, id, generation, ..VolumeCall::default() }
}

pub fn activate(generation: u64, from_generation: u64) -> VolumeCall {
    VolumeCall { from_generation, ..volume_call(VolumeOperation::Activate, generation, 0) }
}

pub fn folder(node: &TestNode) -> PathBuf {
    node.dir.path().join("state/volumes")
}

pub fn names(node: &TestNode) -> Vec<String> {
    let entries = std::fs::read_dir(folder(node)).expect("the folder exists").flatten();
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

/// Runs commands of `debugfs` on an unused file.
pub fn damage(node: &TestNode, name: &str, commands: &[&str]) {
    let path = folder(node).join(name);
    let _lock = bellows_runtime::volume::UnmountedVolume::lock(&path).expect("it is unmounted");
    for command in commands {
        let done = Command::new(needs::program("debugfs")).args(["-w", "-R", command]).arg(&path).output();
        assert!(done.expect("it runs").status.success());
    }
}

impl<'a> TestLeader<'a> {
    pub async fn start(node: &'a TestNode) -> Self {
        Self::with_fence(node, FENCE).await
    }

    pub async fn with_fence(node: &'a TestNode, fence: Fence) -> Self {
        needs::programs(&["mkfs.ext4"]);
        let agent = node.agent().await;
        let (session, hello) = node.controller.greet(fence, 1).await;
        let calls = node.controller.calls().await;
        Self { node, agent, session, hello, health: None, calls, last_call: 0, last_order: 0 }
    }

    pub async fn shut_down(self, replicas: ReplicaShutdown) {
        self.agent.shutdown(replicas).await.expect("the agent shuts down");
    }

    pub async fn send(&self, id: u64, body: call::Body) {
        self.calls.down.send(Ok(Call { id, body: Some(body) })).await.expect("the agent listens");
    }

    pub async fn open(&mut self, call: VolumeCall) -> u64 {
        self.last_call += 1;
        self.send(self.last_call, call::Body::Volume(call)).await;
        self.last_call
    }

    /// Returns the next reply of any call.
    pub async fn reply(&mut self) -> (u64, Option<call_reply::Body>) {
        let reply = with_timeout(self.calls.up.recv()).await.expect("the stream is open");
        (reply.id, reply.body)
    }

    pub async fn call(&mut self, call: VolumeCall) -> Result<CallAnswer, String> {
        self.call_with(call, &[]).await
    }

    pub async fn call_with(&mut self, call: VolumeCall, input: &[u8]) -> Result<CallAnswer, String> {
        let id = self.open(call).await;
        let mut parts = input.chunks(32 << 10).map(|data| Part::Data(data.to_vec())).chain([Part::End(End {})]);
        let (mut answer, mut may_send) = (CallAnswer::default(), true);
        loop {
            if let Some(part) = std::mem::take(&mut may_send).then(|| parts.next()).flatten() {
                self.send(id, call::Body::Input(Input { part: Some(part) })).await;
            }
            match self.reply().await {
                (other, _) if other != id => {}
                (_, Some(call_reply::Body::Taken(_))) => may_send = true,
                (_, Some(call_reply::Body::Volume(size))) => answer.size = Some(size),
                (_, Some(call_reply::Body::Data(data))) => {
                    answer.data.extend(data);
                    self.send(id, call::Body::Taken(Taken { messages: 1 })).await;
                }
                (_, Some(call_reply::Body::Done(_))) => return Ok(answer),
                (_, Some(call_reply::Body::Failed(text))) => return Err(text),
                (_, other) => panic!("unexpected: {other:?}"),
            }
        }
    }

    pub async fn must(&mut self, call: VolumeCall) -> CallAnswer {
        self.call(call).await.expect("the call succeeds")
    }

    pub async fn must_fail(&mut self, call: VolumeCall, text: &str) {
        let error = self.call(call).await.expect_err("the call fails");
        assert!(error.contains(text), "{error}");
    }

    pub async fn wait_for_volumes(&mut self, wanted: impl Fn(&NodeVolumes) -> bool) -> NodeVolumes {
        let found = async {
            loop {
                match self.session.next().await.body {
                    Some(from_agent::Body::Volumes(report)) if wanted(&report) => return report,
                    _ => {}
                }
            }
        };
        with_timeout(found).await
    }

    /// Orders a replica that runs the script in its volume, and then serves what the script has printed.
    pub async fn order_start(&mut self, counter: u64, mib: u64, script: &str) {
        let script =
            format!("cd /data && ({script}) >/dev/shm/index.html 2>&1; exec busybox httpd -f -p 80 -h /dev/shm");
        let volume = VolumeMount {
            name: "db".to_owned(),
            path: "/data".to_owned(),
            size_bytes: mib * MIB,
            ..VolumeMount::default()
        };
        let mounts = Some(Mounts { volumes: vec![volume], ..Mounts::default() });
        let mut spec = AppSpec { mounts, health: self.health.clone(), ..self.node.app(&script, Some(80)) };
        spec.resources
            .iter_mut()
            .for_each(|resources| (resources.cpu_milli, resources.memory_bytes) = (1_000, 128 * MIB));
        self.order(counter, spec, start_order()).await;
    }

    /// Starts a replica and returns what its script has printed.
    pub async fn run(&mut self, counter: u64, mib: u64, script: &str) -> String {
        self.order_start(counter, mib, script).await;
        let ready = self.session.wait_for_replica(counter, |replica| replica.ready).await;
        let page = with_timeout(fetch(format!("{}:80", ready.address))).await;
        page.split_once("\r\n\r\n").expect("a body").1.trim().to_owned()
    }

    pub async fn stop(&mut self, counter: u64) -> ReplicaReport {
        self.order(counter, AppSpec::default(), stop_order(false)).await;
        self.session.wait_for_replica(counter, |replica| replica.ended.is_some()).await
    }

    /// Each replica has a spec of its own.
    async fn order(&mut self, counter: u64, spec: AppSpec, mut action: order::Action) {
        let digest = vec![u8::try_from(counter).expect("a small number"); 32];
        let is_start = matches!(action, order::Action::Start(_));
        if let order::Action::Start(start) = &mut action {
            start.spec_digest = digest.clone();
        }
        self.last_order += 1;
        let mut message = orders(1, self.last_order, spec, vec![(counter, action)]);
        if let Some(to_agent::Body::Orders(batch)) = &mut message.body {
            batch.specs[0].digest = digest;
            batch.specs.retain(|_| is_start);
        }
        self.session.send(message).await;
    }
}
