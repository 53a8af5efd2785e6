//! The workload `Files`: services that write into their own layer, and an operator who stops them in every way.
//!
//! Some have a `VOLUME` but no volume, as an earlier release has stored them, or until their next file, which no
//! longer calls that folder disposable, or declares a volume there. The others follow Docker.

use bellows_core::input::{AppRequest, ImageFacts, Request};
use bellows_core::model::App;
use bellows_core::model::command::NodeState;
use bellows_core::model::rollout::RolloutPhase;
use bellows_types::app::mounts::{DEFAULT_VOLUME_BYTES, VolumeMount};
use bellows_types::{AppSpec, Bytes, CpuMilli, Resources, Timestamp, feature_level};

use crate::chaos::client_workload::{RequestTarget, spec_of};
use crate::chaos::simulation::Simulation;

const FOLDER: &str = "/data";
/// A stored app gets its volume only once, so new ones keep coming.
const MAX_STORED_APPS: usize = 14;
const DOCKER_APPS: u64 = 3;

fn spec(name: String, revision: u32) -> AppSpec {
    let mut spec = spec_of(0, revision, 1).with_resources(Resources { cpu: CpuMilli(20), memory: Bytes(20 << 20) });
    if name.starts_with("docker") {
        spec.template.like_docker = Some(Box::default());
        spec.template.main.limits.scratch_on_disk = true;
    }
    AppSpec { name, ..spec }
}

fn completion(app: &App) -> Option<Request> {
    let spec = &app.current.spec;
    let is_stored = spec.template.like_docker.is_none() && !spec.declares_folder(FOLDER);
    let folders = vec![FOLDER.to_owned()];
    is_stored.then_some(Request::CompleteStoredApp { app: app.id, generation: app.generation, folders })
}

impl Simulation {
    pub(super) fn next_action_on_files(&mut self) {
        let Some(view) = self.leader_view() else { return };
        if !view.model.group.stores_new_data() {
            return self.submit(Request::RaiseFeatureLevel { offered: feature_level::LATEST });
        }
        let apps: Vec<App> = view.model.apps.values().cloned().collect();
        if !self.faults_active() {
            return self.start_all(&apps);
        }
        self.data.revision += 1;
        let choice = self.data.random.below(100);
        let app = apps.get(self.data.random.below(apps.len().max(1) as u64) as usize);
        match (choice, app) {
            (0..5, _) | (_, None) => {
                let name = format!("docker-{}", self.data.random.below(DOCKER_APPS));
                let mut spec = spec(name, self.data.revision);
                if self.data.revision.is_multiple_of(4) {
                    // As with a `policy`, it stops following Docker.
                    spec.template.like_docker = None;
                    spec.disposable.push(FOLDER.to_owned());
                }
                self.submit(Request::apply([spec]));
            }
            (5..15, _) if apps.len() < MAX_STORED_APPS => {
                let mut stored = spec(format!("stored-{}", self.data.revision), self.data.revision);
                stored.disposable.extend(self.data.revision.is_multiple_of(3).then(|| FOLDER.to_owned()));
                self.submit(Request::apply([stored]));
            }
            (15..19, _) if !self.uncordon() => {
                let node = self.random_node();
                self.submit(self.drain_request(node));
            }
            (_, Some(app)) => self.change(app),
        }
    }

    fn drain_request(&self, node: String) -> Request {
        Request::SetNodeState { node, state: NodeState::Draining { deadline: Timestamp(self.now + 10_000) } }
    }

    fn change(&mut self, app: &App) {
        let (tenant, name) = (app.current.spec.tenant.clone(), app.current.spec.name.clone());
        let (replica, node) = self
            .leader_view()
            .and_then(|view| {
                view.replicas_of(app.id).next().map(|(_, one)| (one.id, view.node_name(one.node).into_owned()))
            })
            .unzip();
        let is_down = app.wanted == 0 || app.runs.stays_stopped();
        let request = match self.data.random.below(10) {
            _ if is_down => Some(Request::Scale { tenant, name, replicas: 1, expected: None }),
            0..3 if completion(app).is_some() => completion(app),
            0..3 => Some(Request::Revise { tenant, name, roll_back_to: None, folders: Default::default() }),
            3 => Some(Request::Scale { tenant, name, replicas: 0, expected: None }),
            4 => Some(Request::SetStopped { tenant, name, is_stopped: true }),
            5 => replica.map(|id| Request::RestartReplica { id }),
            6 => replica.map(|id| Request::KillReplica { id }),
            _ if app.current.spec.template.like_docker.is_some() => {
                node.filter(|_| !self.uncordon()).map(|node| self.drain_request(node))
            }
            7 => Some(Request::Revise { tenant, name, roll_back_to: Some(0), folders: Default::default() }),
            8 if self.data.revision.is_multiple_of(2) => {
                let shared = self.data.revision.is_multiple_of(4);
                let mount = VolumeMount {
                    name: format!("{name}--data"),
                    path: FOLDER.to_owned(),
                    shared,
                    ..Default::default()
                };
                let mut declared = spec(name, self.data.revision);
                declared.add_volume(mount, Bytes(DEFAULT_VOLUME_BYTES));
                Some(Request::apply([declared]))
            }
            _ => {
                let mut request = Request::apply([spec(name, self.data.revision)]);
                if let Request::Apply { apps, .. } = &mut request {
                    let image = ImageFacts { folders: vec![FOLDER.to_owned()], ..ImageFacts::default() };
                    apps[0] = AppRequest { image, ..apps[0].clone() };
                }
                Some(request)
            }
        };
        request.into_iter().for_each(|request| self.submit(request));
    }

    /// After the faults, each service runs again, so that its files are checked.
    fn start_all(&mut self, apps: &[App]) {
        if self.clients.open.keys().any(|target| matches!(target, RequestTarget::Data(_))) || self.uncordon() {
            return;
        }
        for app in apps.iter().filter(|app| app.wanted == 0 || app.runs.stays_stopped()) {
            let (tenant, name) = (app.current.spec.tenant.clone(), app.current.spec.name.clone());
            self.submit(Request::Scale { tenant, name, replicas: 1, expected: None });
        }
        apps.iter().filter_map(completion).for_each(|request| self.submit(request));
        for app in apps.iter().filter(|app| matches!(app.rollout, RolloutPhase::Stopped(_))) {
            let (tenant, name) = (app.current.spec.tenant.clone(), app.current.spec.name.clone());
            self.submit(Request::Revise { tenant, name, roll_back_to: None, folders: Default::default() });
        }
    }
}
