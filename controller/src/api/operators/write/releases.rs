//! Converts requests for new revisions of apps. It adds what the core cannot know: the digests of images, and facts about secrets.

use std::collections::BTreeMap;

use bellows_core::Core;
use bellows_core::admission::{AdmittedAction, AdmittedApp, AdmittedRequest};
use bellows_core::input::{AppRequest, ApplyExtras, Request};
use bellows_core::model::command::{Change, Outcome};
use bellows_core::model::grant::AccessTarget;
use bellows_core::model::secrets::NewSecret;
use bellows_core::model::{App, split_key};
use bellows_proto::operator::{
    AppChanged, AppToApply, ApplyAppsRequest, ApplyAppsResponse, ApplyRequest, PromoteRequest, PrunedApp,
    RestartReplicaResponse, ReviseRequest, Secret,
};
use bellows_types::app::{AppSpec, Scale, check_size};
use bellows_types::image_name::NOT_BUILT;
use bellows_types::wire::{convert_required, required};
use bellows_types::{AppId, Generation, ReplicaId};
use tonic::Status;

use super::image_facts::{add_folders_of_build, add_image_facts, build_of};
use crate::api::operators::arguments::check_name;
use crate::auth::ApiCall;
use crate::diagnosis::egress::blocked_egress;
use crate::services::Services;
use crate::status::accepted;

impl Services {
    pub(crate) async fn apply(&self, by: &ApiCall, request: ApplyRequest) -> Result<AppChanged, Status> {
        let ApplyRequest { spec, idempotency_key, expected_generation, dry_run, pull } = request;
        let apps = vec![AppToApply { spec, expected_generation }];
        let request = ApplyAppsRequest { apps, idempotency_key, dry_run, pull, ..Default::default() };
        Ok(self.apply_apps(by, request, true).await?.apps.remove(0))
    }

    /// A dry run returns the specs of changed apps, and with `all_specs` those of the others too.
    pub(crate) async fn apply_apps(
        &self,
        by: &ApiCall,
        request: ApplyAppsRequest,
        all_specs: bool,
    ) -> Result<ApplyAppsResponse, Status> {
        by.notes.set_read_only(request.dry_run);
        let count = request.apps.len();
        let convert = |app: AppToApply| {
            let name = app
                .spec
                .as_ref()
                .filter(|_| count > 1)
                .map(|spec| format!("app {:.63}: ", spec.name))
                .unwrap_or_default();
            app_request(by, app).map_err(|status| Status::new(status.code(), format!("{name}{}", status.message())))
        };
        let volumes: Vec<_> = request.apps.iter().map(|app| app.spec.as_ref()?.image_volumes.clone()).collect();
        let mut apps: Vec<AppRequest> = request.apps.into_iter().map(convert).collect::<Result<_, _>>()?;
        if !request.dry_run && apps.iter().flat_map(|app| app.spec.packed_files()).any(|digest| digest == NOT_BUILT) {
            return Err(Status::invalid_argument("large files were not sent; use `bellows apply`"));
        }
        let secrets = self.project_secrets(by, request.secrets).await?;
        let unbuilt = if request.dry_run { request.builds } else { Vec::new() };
        let builds = self.planned_builds(by, unbuilt.clone())?;
        let specs = apps.iter_mut().map(|app| &mut app.spec).collect();
        let is_planned = |spec: &_| build_of(spec, &unbuilt).is_some();
        let mut images =
            self.images.resolve_all(specs, request.pull, is_planned, (!request.dry_run).then_some(by)).await?;
        for ((app, image), volumes) in apps.iter_mut().zip(&mut images).zip(volumes) {
            add_image_facts(app, image.facts.take(), volumes)?;
            add_folders_of_build(app, &unbuilt);
        }
        let egress_notice = self.egress_notice(&apps).await?;
        let unfit_secrets = self.unfit_secrets(&apps, &secrets).await?;
        let certificates = self.route_certificates(&apps).await?;
        let prune_except = request.prune.then(|| request.keep.into_iter().collect());
        let stores_secret = !request.dry_run && secrets.iter().any(|secret| secret.value.is_some());
        let _in_turn = if stores_secret { Some(self.secret_lock.lock().await) } else { None };
        let pulls = images.iter_mut().filter_map(|image| image.to_pull.take()).collect();
        let extras =
            ApplyExtras { secrets, pulls, builds, external_volumes: request.external_volumes.into_iter().collect() };
        let admitted = Request::Apply { apps, unfit_secrets, certificates, prune_except, extras };
        let mut changes = match request.dry_run {
            true => self.dry_run(by, admitted, all_specs).await?,
            false => self.release(by, &request.idempotency_key, admitted).await?,
        };
        if let [only] = &changes.apps[..] {
            by.notes.detail(format!("revision {}{}", only.revision, if only.changed { "" } else { ", unchanged" }));
        }
        for (index, (change, image)) in changes.apps.iter_mut().zip(images).enumerate() {
            let own = Some(std::mem::take(&mut change.notice)).filter(|notice| !notice.is_empty());
            let egress = egress_notice.iter().filter(|(app, _)| *app == index).map(|(_, notice)| notice.clone());
            change.notice = egress.chain(image.notice).chain(own).collect::<Vec<_>>().join("; ");
        }
        Ok(changes)
    }

    /// Returns the first app with egress and a notice, if a node's firewall blocks it.
    async fn egress_notice(&self, apps: &[AppRequest]) -> Result<Option<(usize, String)>, Status> {
        let Some(index) = apps.iter().position(|app| app.spec.has_egress()) else { return Ok(None) };
        let telemetry = self.telemetry.clone();
        let read = move |core: &Core| blocked_egress(core, &telemetry.lock(), None);
        Ok(self.driver.read(read).await?.map(|notice| (index, notice)))
    }

    /// Restarts an app, or returns to a revision.
    pub(crate) async fn revise(&self, by: &ApiCall, message: ReviseRequest) -> Result<AppChanged, Status> {
        let ReviseRequest { tenant, app, idempotency_key, roll_back_to } = message;
        by.notes.detail(if roll_back_to.is_some() { "rollback" } else { "restart" });
        let (tenant, name) = by.app(tenant, app)?;
        let folders = if roll_back_to.is_some() { self.folders_of_revisions(&tenant, &name).await? } else { [].into() };
        let request = Request::Revise { tenant: tenant.clone(), name: name.clone(), roll_back_to, folders };
        if let Some(changed) = self.release(by, &idempotency_key, request).await?.apps.pop() {
            return Ok(changed);
        }
        // The request was repeated, so admission has only looked up the first reply.
        let app = self.find_app((tenant, name)).await?;
        Ok(AppChanged { changed: true, ..state_of(&app) })
    }

    /// Leaves out an image that no controller has, which must not prevent a rollback.
    async fn folders_of_revisions(&self, tenant: &str, name: &str) -> Result<BTreeMap<String, Vec<String>>, Status> {
        let (tenant, name) = (tenant.to_owned(), name.to_owned());
        let read = move |core: &Core| {
            let kept = core.view().find_app(&tenant, &name).into_iter().flat_map(App::history);
            let images = kept.map(|revision| &revision.spec.template.main);
            BTreeMap::from_iter(
                images.map(|main| (main.image_digest.clone(), main.image_manifests.to_digests(&main.image_digest))),
            )
        };
        let mut folders = BTreeMap::new();
        for (digest, manifests) in self.driver.read(read).await? {
            folders.extend(self.images.facts(&manifests).await.map(|facts| (digest, facts.folders)));
        }
        Ok(folders)
    }

    pub(crate) async fn promote(&self, by: &ApiCall, message: PromoteRequest) -> Result<AppChanged, Status> {
        let (tenant, name) = by.app(message.tenant, message.app)?;
        let request = Request::Promote { tenant: tenant.clone(), name: name.clone(), is_full: message.full };
        self.request(by, &message.idempotency_key, request).await?;
        Ok(AppChanged { changed: true, ..state_of(&self.find_app((tenant, name)).await?) })
    }

    pub(crate) async fn restart_replica(&self, by: &ApiCall, id: ReplicaId) -> Result<RestartReplicaResponse, Status> {
        by.notes.object(None, format!("replica {id}"));
        self.request(by, "", Request::RestartReplica { id }).await?;
        let read = move |core: &bellows_core::Core| {
            let app = core.model().apps.get(&core.view().locate(id)?.0)?;
            let (tenant, name) = (app.current.spec.tenant.clone(), app.current.spec.name.clone());
            Some(RestartReplicaResponse { tenant, app: name, state: Some(state_of(app)) })
        };
        let changed =
            || Status::unavailable(format!("the leader has changed, or the app of replica {id} was removed; retry"));
        self.driver.read(read).await?.ok_or_else(changed)
    }

    async fn release(&self, by: &ApiCall, key: &str, request: Request) -> Result<ApplyAppsResponse, Status> {
        let _no_gc = self.images.gc_lock.read().await;
        let admission = self.preview(by, key, request.clone()).await?;
        for spec in admission.pruned.iter().map(|app| &app.current.spec) {
            by.notes.object(Some(&spec.tenant), format!("pruned app {}/{}", spec.tenant, spec.name));
        }
        let secrets = new_secrets(&admission.action);
        let outcome = match admission.action {
            AdmittedAction::Answer(outcome) => accepted(outcome)?,
            _ => {
                let changed = || admission.apps.iter().filter(|app| app.changed).map(|app| &app.spec);
                let images: BTreeMap<_, _> = changed().map(|spec| (&spec.template.main.image_digest, spec)).collect();
                for spec in images.into_values() {
                    self.images.require_known(spec).await?;
                }
                self.request(by, key, request).await?
            }
        };
        Ok(ApplyAppsResponse {
            apps: self.released(admission.apps, outcome).await?,
            pruned: admission.pruned.iter().map(pruned_to_wire).collect(),
            secrets,
        })
    }

    async fn dry_run(&self, by: &ApiCall, request: Request, all_specs: bool) -> Result<ApplyAppsResponse, Status> {
        let AdmittedRequest { action, apps, pruned, .. } = self.preview(by, "", request).await?;
        let row = move |core: &Core, app: &AdmittedApp| AppChanged {
            spec: (all_specs || app.changed).then(|| (&app.spec).into()),
            ..admitted_state(core.model().app_named(&app.spec), app)
        };
        let apps = self.driver.read(move |core| apps.iter().map(|app| row(core, app)).collect()).await?;
        Ok(ApplyAppsResponse {
            apps,
            pruned: pruned.iter().map(pruned_to_wire).collect(),
            secrets: new_secrets(&action),
        })
    }

    /// Returns the apps as `outcome` has left them.
    async fn released(&self, apps: Vec<AdmittedApp>, outcome: Outcome) -> Result<Vec<AppChanged>, Status> {
        let committed: BTreeMap<AppId, Generation> = match outcome {
            Outcome::App { app, generation, changed: true } => [(app, generation)].into(),
            Outcome::Apps { changed } => changed.into_iter().collect(),
            _ => BTreeMap::new(),
        };
        let row = move |core: &Core, app: &AdmittedApp| {
            let known = core.model().app_named(&app.spec);
            let state = admitted_state(known, app);
            match known.and_then(|known| committed.get(&known.id)) {
                Some(generation) => AppChanged { generation: generation.0, changed: true, ..state },
                None => state,
            }
        };
        self.driver.read(move |core| apps.iter().map(|app| row(core, app)).collect()).await
    }
}

fn app_request(by: &ApiCall, app: AppToApply) -> Result<AppRequest, Status> {
    let mut spec = required("spec", app.spec)?;
    spec.tenant = by.tenant_or_default(spec.tenant);
    by.notes.object(Some(&spec.tenant), format!("app {:.63}/{:.63}", spec.tenant, spec.name));
    // Before its image is pulled with the tenant's password.
    by.check(AccessTarget::App(&spec.tenant, &spec.name))?;
    check_size(&spec).map_err(|error| error.within("spec"))?;
    let default_memory = spec.default_memory;
    let (default_replicas, assumed_shared) = (spec.default_replicas, spec.assumed_shared.clone());
    let ports_without_protocol = spec.ports_without_protocol.iter().copied().collect();
    let spec: AppSpec = convert_required("spec", Some(spec))?;
    check_name("spec.image", spec.template.main.image.clone())?;
    let expected = app.expected_generation.map(Generation);
    Ok(AppRequest { expected, default_memory, default_replicas, assumed_shared, ports_without_protocol, ..spec.into() })
}

fn admitted_state(known: Option<&App>, app: &AdmittedApp) -> AppChanged {
    AppChanged {
        changed: app.changed,
        image_digest: app.spec.template.main.image_digest.clone(),
        notice: app.notices.join("; "),
        replicas: match app.spec.scale {
            Scale::Fixed { replicas } => Some(replicas),
            Scale::Auto(_) => None,
        },
        ..known.map(state_of).unwrap_or_default()
    }
}

fn state_of(app: &App) -> AppChanged {
    AppChanged {
        id: app.id.0,
        generation: app.generation.0,
        revision: app.current.number.0,
        image_digest: app.current.spec.template.main.image_digest.clone(),
        ..AppChanged::default()
    }
}

pub(crate) fn app_changed(outcome: Outcome) -> Result<AppChanged, Status> {
    match accepted(outcome)? {
        Outcome::App { app, generation, changed } => {
            Ok(AppChanged { id: app.0, generation: generation.0, changed, ..Default::default() })
        }
        _ => Err(Status::invalid_argument("the idempotency key was used for a different request; use a new one")),
    }
}

fn new_secrets(action: &AdmittedAction) -> Vec<Secret> {
    let AdmittedAction::Propose(changes) = action else { return Vec::new() };
    let Some(Change::ApplyApps { secrets, .. }) = changes.last() else { return Vec::new() };
    let describe = |NewSecret { key, version, .. }: &NewSecret| {
        let (tenant, name) = split_key(key);
        Secret { tenant: tenant.to_owned(), name: name.to_owned(), version: *version, ..Secret::default() }
    };
    secrets.iter().map(describe).collect()
}

fn pruned_to_wire(app: &App) -> PrunedApp {
    PrunedApp { id: app.id.0, generation: app.generation.0 + 1, spec: Some((&*app.current.spec).into()) }
}
