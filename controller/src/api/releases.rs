//! Creates revisions of apps: from a file, by a restart, or by a rollback.

use bellows_core::input::Request;
use bellows_core::model::App;
use bellows_core::model::apply::nearest;
use bellows_core::model::command::{Change, Outcome, Refusal};
use bellows_core::model::permitted::ForbiddenOption;
use bellows_proto::operator::{AppChanged, AppRevision, ApplyRequest, ListRevisionsResponse};
use bellows_types::app::{AppSpec, Scale, check_size};
use bellows_types::wire::{InvalidField, convert_required, required};
use bellows_types::{Bytes, Generation};
use tonic::Status;

use super::Services;
use super::arguments::{check_name, tenant_or_default};
use crate::driver::Query;
use crate::status::{accepted, status_of_refusal};

/// For apps that declare no memory.
const DEFAULT_MEMORY_LIMIT: Bytes = Bytes(512 << 20);

impl Services {
    pub(super) async fn apply(&self, by: &str, request: ApplyRequest) -> Result<AppChanged, Status> {
        let spec = required("spec", request.spec)?;
        check_size(&spec).map_err(|error| error.within("spec"))?;
        let default_memory = spec.default_memory;
        let mut spec: AppSpec = convert_required("spec", Some(spec))?;
        spec.tenant = tenant_or_default(spec.tenant);
        self.check_permitted(&spec).await?;
        check_name("spec.image", spec.image.clone())?;
        let (tenant, name) = (spec.tenant.clone(), spec.name.clone());
        let current = self
            .driver
            .read(move |core| core.view().find_app(&tenant, &name).map(|app| app.current.spec.clone()))
            .await?;
        if current.is_none() && spec.name == "localhost" {
            return Err(InvalidField::new(
                "spec.name",
                "localhost means the caller itself, so no app could reach this one; choose another name",
            )
            .into());
        }
        let notice = self.images.resolve(&mut spec, request.pull, (!request.dry_run).then_some(by)).await?;
        spec.restarts = current.as_ref().map_or(0, |current| current.restarts);
        spec.mounts.secrets.iter_mut().for_each(|secret| secret.version = 0);
        self.resolve_secrets(&mut spec).await?;
        // An app from before the default existed keeps its limit, so that applying its unchanged file replaces no replica.
        if default_memory && !current.is_some_and(|current| current.runs_same(&spec)) {
            spec.limits.memory_limit = Some(DEFAULT_MEMORY_LIMIT.max(spec.resources.memory));
        }
        let notices: Vec<_> = [notice]
            .into_iter()
            .filter(|notice| !notice.is_empty())
            .chain(self.images.volume_notices(&spec).await)
            .collect();
        let changed = match request.dry_run {
            true => self.dry_run(&spec, request.expected_generation).await?,
            false => self.release(by, &request.idempotency_key, spec, request.expected_generation).await?,
        };
        Ok(AppChanged { notice: notices.join("; "), ..changed })
    }

    async fn check_permitted(&self, spec: &AppSpec) -> Result<(), Status> {
        let Some(ForbiddenOption { field, flag, name }) = self.group.current().await?.permitted.find_forbidden(spec)
        else {
            return Ok(());
        };
        let problem = format!(
            "tenant {} may not add \"{name}\"; remove it, or run `bellows settings add {flag} {name}`",
            spec.tenant
        );
        Err(InvalidField::new(format!("spec.{field}"), problem).into())
    }

    async fn dry_run(&self, spec: &AppSpec, expected: Option<u64>) -> Result<AppChanged, Status> {
        self.driver.query(|reply| Query::DryRun { spec: Box::new(spec.clone()), expected, reply }).await
    }

    pub(super) async fn release(
        &self,
        by: &str,
        key: &str,
        mut spec: AppSpec,
        expected: Option<u64>,
    ) -> Result<AppChanged, Status> {
        if spec.needs_feature_level_2() {
            self.group.use_feature_level_2().await?;
        }
        let _secrets_stay = self.locks.secrets.read().await;
        self.resolve_secrets(&mut spec).await?;
        let _volumes_stay = if spec.mounts.volumes.is_empty() { None } else { Some(self.lock_volumes().await?) };
        if !spec.mounts.volumes.is_empty() {
            self.dry_run(&spec, None).await?;
            self.provide_volumes(by, &spec).await?;
        }
        let _no_gc = self.images.gc_lock.read().await;
        self.images.require_known(&spec).await?;
        let (digest, image_digest) = (spec.digest(), spec.image_digest.clone());
        let request = Request::Apply { spec: Box::new(spec), digest, expected: expected.map(Generation) };
        Ok(AppChanged { image_digest, ..app_changed(self.driver.request(by, key, request).await?)? })
    }

    pub(super) async fn commit(&self, by: &str, change: Change) -> Result<(), Status> {
        accepted(self.driver.request(by, "", Request::Validated(change)).await?).map(drop)
    }

    pub(super) async fn find_app(&self, tenant: String, name: String) -> Result<App, Status> {
        let tenant = tenant_or_default(tenant);
        let found = self.driver.read(move |core| {
            core.view().find_app(&tenant, &name).cloned().ok_or_else(|| {
                let nearest = nearest(&name, core.model().apps_of(&tenant).map(|app| &app.current.spec.name));
                status_of_refusal(&Refusal::UnknownApp { tenant, name, nearest })
            })
        });
        found.await?
    }

    /// Restarts an app, or returns to a revision. Both keep a number of replicas that `bellows scale` has set.
    pub(super) async fn revise(
        &self,
        by: &str,
        key: &str,
        app: App,
        roll_back_to: Option<u32>,
    ) -> Result<AppChanged, Status> {
        let repeated = key.to_owned();
        if let Some(outcome) = self
            .driver
            .read(move |core| {
                core.model().keys.iter().find(|kept| kept.key == repeated).map(|kept| kept.outcome.clone())
            })
            .await?
        {
            return app_changed(outcome);
        }
        let (history, name) = (app.history(), &app.current.spec.name);
        let spec = match roll_back_to {
            None => Some(AppSpec { restarts: app.current.spec.restarts + 1, ..*app.current.spec.clone() }),
            Some(0) => history
                .iter()
                .filter(|old| old.spec != app.current.spec)
                .min_by_key(|old| !old.proven)
                .map(|old| *old.spec.clone()),
            Some(number) => history.iter().find(|old| old.number.0 == number).map(|old| *old.spec.clone()),
        };
        let spec = spec.ok_or_else(|| {
            Status::not_found(format!(
                "app {name} has no such earlier revision; `bellows history {name}` lists the kept ones"
            ))
        })?;
        self.check_permitted(&spec).await?;
        self.release(by, key, with_wanted(spec, &app), Some(app.generation.0)).await
    }
}

/// Keeps the app's present number of replicas in a spec with a fixed number.
pub(super) fn with_wanted(mut spec: AppSpec, app: &App) -> AppSpec {
    if let (Scale::Fixed { replicas }, Scale::Fixed { .. }) = (&mut spec.scale, &app.current.spec.scale) {
        *replicas = app.wanted;
    }
    spec
}

pub(super) fn app_changed(outcome: Outcome) -> Result<AppChanged, Status> {
    match accepted(outcome)? {
        Outcome::App { app, generation, changed } => {
            Ok(AppChanged { id: app.0, generation: generation.0, changed, ..Default::default() })
        }
        _ => Err(Status::invalid_argument("the idempotency key was used for a different request; use a new one")),
    }
}

pub(super) fn revisions(app: &App) -> ListRevisionsResponse {
    let revisions = app.history().into_iter().map(|one| AppRevision {
        number: one.number.0,
        at_unix_ms: one.at.0,
        by: one.by.clone(),
        serving: one.number == app.serving().number,
        worked: one.proven,
        spec: Some((&*one.spec).into()),
    });
    ListRevisionsResponse { revisions: revisions.collect(), generation: app.generation.0, wanted: app.wanted }
}
