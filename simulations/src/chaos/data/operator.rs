//! An operator who changes apps, moves and restores volumes, and restores the cluster. Refusals are part of the workload.

use bellows_core::context::ClusterView;
use bellows_core::input::Request;
use bellows_core::model::SealedSecret;
use bellows_core::model::command::NodeState;
use bellows_types::app::mounts::{SecretMount, VolumeMount};
use bellows_types::app::{CertificateSource, Route};
use bellows_types::{AppSpec, Bytes, CpuMilli, Resources, Timestamp};

use super::{DataEvent, Writes};
use crate::chaos::client_workload::{RequestTarget, spec_of};
use crate::chaos::simulation::Simulation;

struct AppFile {
    tenant: &'static str,
    name: &'static str,
    volumes: &'static [&'static str],
    /// More than one share the volumes.
    replicas: u32,
    has_secret: bool,
}

const APPS: [AppFile; 6] = [
    AppFile { tenant: "bank", name: "db", volumes: &["db"], replicas: 1, has_secret: true },
    AppFile { tenant: "bank", name: "web", volumes: &[], replicas: 2, has_secret: true },
    AppFile { tenant: "bank", name: "search", volumes: &["index", "queue"], replicas: 1, has_secret: false },
    AppFile { tenant: "blog", name: "db", volumes: &["db"], replicas: 1, has_secret: false },
    AppFile { tenant: "blog", name: "web", volumes: &[], replicas: 2, has_secret: false },
    AppFile { tenant: "blog", name: "media", volumes: &["media"], replicas: 2, has_secret: false },
];
const KEYS: [&str; 5] = ["bank/db", "bank/index", "bank/queue", "blog/db", "blog/media"];
pub(super) const SECRET: &str = "bank/password";
const VOLUME: Bytes = Bytes(64 << 20);

impl AppFile {
    fn spec(&self, revision: u32, size: Bytes, has_tls: bool) -> AppSpec {
        let mut spec = spec_of(0, revision, self.replicas);
        (spec.tenant, spec.name) = (self.tenant.to_owned(), self.name.to_owned());
        spec.template.main.resources = Resources { cpu: CpuMilli(20), memory: Bytes(20 << 20) };
        let volume = |name: &&str| VolumeMount {
            name: (*name).to_owned(),
            path: format!("/{name}"),
            shared: self.replicas > 1,
            ..VolumeMount::default()
        };
        self.volumes.iter().for_each(|name| spec.add_volume(volume(name), size));
        let name = "password".to_owned();
        spec.template.main.mounts.secrets.extend(self.has_secret.then(|| SecretMount {
            file: name.clone(),
            name,
            ..SecretMount::default()
        }));
        spec.traffic.routes.extend(has_tls.then(|| self.route()));
        spec
    }

    /// Apps with the same name share a host.
    fn route(&self) -> Route {
        Route {
            listen: None,
            host: format!("{}.example.org", self.name),
            path: format!("/{}", self.tenant),
            port: 80,
            tls: false,
            max_body: None,
            timeouts: Default::default(),
            no_wake: Vec::new(),
            loopback: false,
            certificate: Some(CertificateSource::Auto),
        }
    }
}

impl Simulation {
    /// Returns what the operator's commands would show.
    pub(super) fn leader_view(&self) -> Option<ClusterView<'_>> {
        let core = &self.controllers[self.leader()?].core;
        core.view().cluster().filter(|_| core.is_ready())
    }

    pub(super) fn next_operator_action(&mut self) {
        let pause = if self.faults_active() { self.data.random.between(200, 2_500) } else { 700 };
        self.schedule_data_event(pause, DataEvent::OperatorAction);
        if self.has_files() {
            return self.next_action_on_files();
        }
        if !self.faults_active() {
            return self.repair();
        }
        match self.data.random.below(100) {
            0..18 => self.apply_files(),
            18..21 => self.remove_app(),
            21..25 => self.set_secret(true),
            25..38 => self.move_volume(),
            38..43 => self.back_up_volume(),
            43..52 => self.restore_some_volume(),
            52..55 => self.remove_volume(),
            55..59 => self.cancel_operation(),
            59..62 => self.drain_or_uncordon(),
            62..63 => self.submit(Request::RotateKey),
            63..65 => self.remove_node(),
            65..70 => self.back_up_cluster(),
            70..72 => self.restore_cluster(),
            72..74 => self.let_a_day_pass(),
            74..77 => self.lose_volume_node(),
            _ => self.repair(),
        }
    }

    pub(super) fn submit(&mut self, request: Request) {
        self.data.requests += 1;
        self.request(RequestTarget::Data(self.data.requests), request);
    }

    fn random_file(&mut self) -> &'static AppFile {
        &APPS[self.data.random.below(APPS.len() as u64) as usize]
    }

    fn random_key(&mut self) -> String {
        self.data.random.pick(&KEYS).unwrap_or_default().to_owned()
    }

    pub(super) fn random_node(&mut self) -> String {
        self.servers[self.data.random.below(self.servers.len() as u64) as usize].name.clone()
    }

    fn apply_files(&mut self) {
        self.data.revision += 1;
        let size =
            Bytes(VOLUME.0 + if self.data.random.permille(150) { u64::from(self.data.revision) << 16 } else { 0 });
        let (first, second) = (self.random_file(), self.random_file());
        let both = !std::ptr::eq(first, second) && self.data.random.permille(400);
        let files = std::iter::once(first).chain(both.then_some(second));
        let specs = files.map(|file| file.spec(self.data.revision, size, self.data.authority.is_used));
        let request = Request::apply(specs.map(|spec| self.standby.with_one_in_standby(spec)));
        self.submit(request);
    }

    /// Applies the file of a declared app again.
    pub(super) fn apply_again(&mut self, spec: &AppSpec) {
        let file = APPS.iter().find(|file| (file.tenant, file.name) == (&spec.tenant, &spec.name));
        self.submit(Request::apply(
            file.map(|file| file.spec(self.data.revision, VOLUME, self.data.authority.is_used)),
        ));
    }

    fn remove_app(&mut self) {
        let file = self.random_file();
        self.submit(Request::Remove { tenant: file.tenant.to_owned(), name: file.name.to_owned(), expected: None });
    }

    pub(super) fn set_secret(&mut self, is_new: bool) {
        let value = is_new.then(|| SealedSecret(self.data.requests.to_be_bytes().to_vec()));
        let certificate = Err("has no certificate".to_owned());
        self.submit(Request::SetSecret { key: SECRET.to_owned(), value, fits_variable: true, certificate });
    }

    fn move_volume(&mut self) {
        let (key, node) = (self.random_key(), self.random_node());
        let node = self.data.random.permille(500).then_some(node);
        self.submit(Request::MoveVolume { key, node });
    }

    fn back_up_volume(&mut self) {
        let key = self.random_key();
        let writes =
            self.servers.iter_mut().find_map(|server| server.disk.active(&key).map(|file| file.content.writes.clone()));
        self.data.volume_backups.extend(writes.map(|writes| (key, writes)));
    }

    fn restore_some_volume(&mut self) {
        let on_lost_node = self.leader_view().and_then(|view| {
            view.model.volumes.iter().find(|(_, record)| view.is_gone(record.node)).map(|(key, _)| key.clone())
        });
        let key = on_lost_node.unwrap_or_else(|| self.random_key());
        self.restore_volume(key);
    }

    pub(super) fn restore_volume(&mut self, key: String) {
        let latest = self.data.volume_backups.iter().rfind(|(of, _)| *of == key);
        let upload = self.data.volume_backups.len() as u64;
        self.data.volume_backups.push((key.clone(), latest.map_or_else(Writes::new, |(_, writes)| writes.clone())));
        self.submit(Request::RestoreVolume { key, node: None, size: VOLUME, upload, is_backup: true });
    }

    fn remove_volume(&mut self) {
        let unused = self
            .leader_view()
            .and_then(|view| view.model.volumes.keys().find(|key| view.volume_users(key).next().is_none()).cloned());
        let key = unused.unwrap_or_else(|| self.random_key());
        self.submit(Request::RemoveVolume { key });
    }

    fn cancel_operation(&mut self) {
        if let Some(id) = self.leader_view().and_then(|view| view.model.operations.keys().next().copied()) {
            self.submit(Request::CancelOperation { id });
        }
    }

    fn drain_or_uncordon(&mut self) {
        if !self.uncordon() {
            let (node, deadline) = (self.random_node(), Timestamp(self.now + 10_000));
            self.submit(Request::DrainWithVolumes { node, deadline });
        }
    }

    /// Returns whether a node was draining.
    pub(super) fn uncordon(&mut self) -> bool {
        let draining =
            self.leader_view().and_then(|view| view.model.nodes.values().find(|node| node.state != NodeState::Active));
        let Some(node) = draining.map(|node| node.name.clone()) else { return false };
        self.submit(Request::SetNodeState { node, state: NodeState::Active });
        true
    }

    /// The server keeps its disk, and joins again as a repair.
    fn remove_node(&mut self) {
        let node = self.random_node();
        self.submit(Request::RemoveNode { node });
    }
}
