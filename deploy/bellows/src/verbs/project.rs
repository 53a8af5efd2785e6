//! `bellows project`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bellows_appfile::compose::{EXTERNAL_VOLUMES_LABEL, stored_project_name};
use bellows_proto::operator::{
    AppChanged, ListAppsRequest, ObjectRequest, RemoveAppRequest, ScaleRequest, TenantRequest, Volume,
};
use bellows_proto::types::AppSpec;
use bellows_proto::types::app_spec::Kind;
use bellows_types::app::names::{dashed, is_volume_of_folder};
use clap::{Args, Subcommand};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use super::logs::{self, ProjectLogFlags};
use crate::connection::{Connection, idempotency_key};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::waiting::{self, WaitFlags, WaitTarget};
use crate::{appfile, output, units};

const MAX_PARALLEL_REQUESTS: usize = 16;

#[derive(Subcommand, Debug)]
pub enum ProjectCommand {
    /// Stop all apps, each before those that it depends on; services that follow Docker keep their files
    #[command(after_help = "Example:\n  bellows project stop shop\n\nJSON: {project, apps}")]
    Stop {
        #[command(flatten)]
        project: ProjectName,
        #[command(flatten)]
        limit: TimeLimit,
    },
    /// Start the apps that are stopped, and the services that have exited
    #[command(after_help = "Example:\n  bellows project start shop --wait\n\nJSON: {project, apps}")]
    Start {
        #[command(flatten)]
        project: ProjectName,
        #[command(flatten)]
        waiting: WaitFlags,
    },
    /// Stop and remove all apps; volumes and secrets stay
    #[command(
        after_help = "Example:\n  bellows project rm shop --volumes\n\nJSON: {project, apps, volumes, kept_volumes}"
    )]
    Rm {
        #[command(flatten)]
        project: ProjectName,
        /// Also delete the project's own volumes, with their data. Those of bind mounts stay, as their folders do under Docker
        #[arg(long)]
        volumes: bool,
        #[command(flatten)]
        limit: TimeLimit,
    },
    /// Show the logs of all apps, merged by time
    #[command(after_help = "Example:\n  bellows project logs shop --tail 20 -f")]
    Logs {
        #[command(flatten)]
        project: ProjectName,
        #[command(flatten)]
        flags: ProjectLogFlags,
    },
}

#[derive(Args, Debug)]
pub struct ProjectName {
    /// The project [default: the Compose project of the current folder]
    #[arg(value_name = "PROJECT")]
    name: Option<String>,
}

#[derive(Args, Debug)]
pub struct TimeLimit {
    /// How long to wait until all replicas have stopped
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = units::duration_ms)]
    timeout: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum AppChange {
    Stop,
    Start,
    Remove,
}

struct DeployedProject<'g> {
    name: String,
    apps: Vec<AppSpec>,
    /// The names of the other projects.
    others: BTreeSet<String>,
    connection: Connection,
    globals: &'g Globals,
    started: Instant,
}

pub async fn run(command: ProjectCommand, globals: &Globals) -> Result<(), Failure> {
    let until = |TimeLimit { timeout }| WaitFlags { wait: true, timeout };
    match command {
        ProjectCommand::Stop { project, limit } => {
            let mut project = DeployedProject::with_apps(project, globals).await?;
            let stopped = project.change_all(AppChange::Stop, &until(limit)).await;
            stopped.map_err(|failure| {
                failure.hint("other apps may be stopped already; `bellows project start` starts them")
            })?;
            project.report("stopped")
        }
        ProjectCommand::Start { project, waiting } => {
            let mut project = DeployedProject::with_apps(project, globals).await?;
            let at_zero = project.change_all(AppChange::Start, &waiting).await?;
            project.apps.retain(|app| !at_zero.contains(&app.name));
            for name in at_zero.iter().filter(|_| !globals.json()) {
                output::message!("note: {name} stays at 0 replicas; `bellows scale {name} 1` starts it");
            }
            let runs_once = |app: &&AppSpec| matches!(&app.kind, Some(Kind::Job(job)) if job.schedule.is_none());
            for job in project.apps.iter().filter(runs_once).filter(|_| !globals.json()) {
                output::message!(
                    "note: a job that has finished is not repeated; `bellows run {}` runs it again",
                    job.name
                );
            }
            project.report("started")
        }
        ProjectCommand::Rm { project, volumes, limit } => {
            let is_named = project.name.is_some();
            let mut project = DeployedProject::find(project, globals).await?;
            let found = project.volumes(volumes).await?;
            // In its folder, removing a project twice is no mistake.
            if is_named && project.apps.is_empty() && found.is_empty() {
                return Err(project.not_found());
            }
            project.remove(found, &until(limit)).await
        }
        ProjectCommand::Logs { project, flags } => {
            let DeployedProject { apps, connection, .. } = DeployedProject::with_apps(project, globals).await?;
            logs::of_apps(connection, apps.into_iter().map(|app| app.name).collect(), flags, globals).await
        }
    }
}

impl<'g> DeployedProject<'g> {
    async fn find(ProjectName { name }: ProjectName, globals: &'g Globals) -> Result<Self, Failure> {
        let name = name.map_or_else(|| appfile::current_project(globals), |name| Ok(stored_project_name(&name)))?;
        let mut connection = Connection::open(globals)?;
        let request = ListAppsRequest { tenant: globals.tenant.clone(), app: String::new() };
        let listed = connection.call(async |client| client.list_apps(request.clone()).await).await?.apps;
        let of_tenant = listed.into_iter().filter(|app| app.tenant == globals.tenant && !app.removing);
        let specs = of_tenant.filter_map(|app| app.spec).filter(|spec| !spec.project.is_empty());
        let (apps, others): (Vec<_>, Vec<_>) = specs.partition(|spec| spec.project == name);
        let others = others.into_iter().map(|spec| spec.project).collect();
        Ok(Self { name, apps, others, connection, globals, started: Instant::now() })
    }

    async fn with_apps(project: ProjectName, globals: &'g Globals) -> Result<Self, Failure> {
        let project = Self::find(project, globals).await?;
        if project.apps.is_empty() { Err(project.not_found()) } else { Ok(project) }
    }

    fn not_found(&self) -> Failure {
        let hint = match Vec::from_iter(self.others.iter().map(String::as_str)).join(", ") {
            others if others.is_empty() => "`bellows apply` creates it".to_owned(),
            others => format!("the projects are: {others}"),
        };
        Failure::not_found(format!("tenant {} has no project \"{}\"", self.globals.tenant, self.name)).hint(hint)
    }

    /// An app is stopped only when those that depend on it have stopped, because they may still save their work there.
    /// At a start, the controller lets them wait for each other. Returns the services that a start leaves at 0 replicas.
    async fn change_all(&mut self, change: AppChange, waiting: &WaitFlags) -> Result<Vec<String>, Failure> {
        let mut groups = dependents_first(&self.apps);
        if change == AppChange::Start {
            groups.reverse();
        }
        let (mut targets, mut at_zero) = (Vec::new(), Vec::new());
        for group in groups {
            let requests = group.into_iter().map(|app| send(self.connection.clone(), app, change));
            for (target, replicas) in
                stream::iter(requests).buffered(MAX_PARALLEL_REQUESTS).try_collect::<Vec<_>>().await?
            {
                at_zero.extend((replicas == Some(0)).then(|| target.app.to_owned()));
                targets.push(target);
            }
            if change != AppChange::Start {
                let stopping = std::mem::take(&mut targets);
                let stopped =
                    waiting::until_all_settled(&mut self.connection, &stopping, waiting, self.globals, self.started);
                stopped
                    .await
                    .map_err(|failure| failure.hint("the apps that they depend on still run; repeat this command"))?;
            }
        }
        if waiting.wait && !targets.is_empty() {
            waiting::until_all_settled(&mut self.connection, &targets, waiting, self.globals, self.started).await?;
        }
        Ok(at_zero)
    }

    fn names(&self) -> Vec<&str> {
        self.apps.iter().map(|app| &*app.name).collect()
    }

    fn report(&self, done: &str) -> Result<(), Failure> {
        let names = if self.apps.is_empty() { "no app".to_owned() } else { self.names().join(", ") };
        let text = format!("project {} {done}: {names}", self.name);
        output::result(self.globals, &json!({ "project": self.name, "apps": self.names() }), &text)
    }

    async fn remove(mut self, volumes: BTreeMap<String, bool>, waiting: &WaitFlags) -> Result<(), Failure> {
        let (deleted, kept): (Vec<&str>, Vec<&str>) =
            volumes.keys().map(String::as_str).partition(|name| volumes[*name]);
        self.change_all(AppChange::Remove, waiting).await?;
        for name in &deleted {
            let request = ObjectRequest { tenant: self.globals.tenant.clone(), name: (*name).to_owned() };
            let removed = self.connection.call(async |client| client.remove_volume(request.clone()).await).await;
            removed.map_err(|failure| {
                failure.hint("the apps are removed; `bellows volume ls` shows the volumes that are left")
            })?;
        }

        let mut text = match self.apps.is_empty() {
            true => format!("project {} has no apps", self.name),
            false => format!("project {} removed: {}", self.name, self.names().join(", ")),
        };
        if !deleted.is_empty() {
            text += &format!("\nvolumes deleted: {}", deleted.join(", "));
        }
        if !kept.is_empty() {
            text += &format!("\nvolumes kept: {}; `bellows volume rm NAME` deletes one", kept.join(", "));
        }
        let view = json!({ "project": self.name, "apps": self.names(), "volumes": deleted, "kept_volumes": kept });
        output::result(self.globals, &view, &text)
    }

    /// Returns the project's volumes, each with whether to delete it. External volumes, bind mounts and those of other apps stay.
    async fn volumes(&mut self, deletes: bool) -> Result<BTreeMap<String, bool>, Failure> {
        let request = TenantRequest { tenant: self.globals.tenant.clone() };
        let volumes = self.connection.call(async |client| client.list_volumes(request.clone()).await).await?.volumes;
        let file = deletes.then(|| appfile::project_in_folder(&self.name, self.globals)).transpose()?.flatten();
        let specs = self.apps.iter().chain(file.iter().flat_map(|file| &file.apps).map(|app| &app.spec));
        let mounts = specs.flat_map(|app| &app.mounts).flat_map(|mounts| &mounts.volumes);
        let mounted: BTreeSet<&str> = mounts.map(|volume| &*volume.name).collect();
        let labelled =
            self.apps.iter().flat_map(|app| app.labels.get(EXTERNAL_VOLUMES_LABEL)).flat_map(|names| names.split(' '));
        let external: BTreeSet<&str> =
            labelled.chain(file.iter().flat_map(|file| &file.external_volumes).map(String::as_str)).collect();
        let apps = BTreeSet::from_iter(self.names());
        let prefix = format!("{}-", dashed(&self.name));

        let mut found = BTreeMap::new();
        for Volume { name, apps: users, .. } in volumes {
            let rest = name.strip_prefix(&prefix);
            if mounted.contains(&*name) || rest.is_some_and(|rest| rest.starts_with('-')) {
                // An app with the project's name has `NAME--PATH`. A service has `PROJECT--SERVICE--PATH`.
                let is_of_project = rest.is_some_and(|rest| mounted.contains(&*name) || rest.contains("--"));
                let is_own =
                    is_of_project && !external.contains(&*name) && users.iter().all(|app| apps.contains(&**app));
                let is_deleted = deletes && is_own && !is_volume_of_folder(&self.name, &name);
                found.insert(name, is_deleted);
            }
        }
        Ok(found)
    }
}

/// Also returns the fixed number of replicas of a service that is started.
async fn send(
    mut connection: Connection,
    spec: &AppSpec,
    change: AppChange,
) -> Result<(WaitTarget<'_>, Option<u32>), Failure> {
    let tenant = spec.tenant.clone();
    let app = spec.name.clone();
    let idempotency_key = idempotency_key();
    let AppChanged { id, generation, replicas, .. } = if change == AppChange::Remove {
        let request = RemoveAppRequest { tenant, app, idempotency_key, expected_generation: None };
        connection.call(async |client| client.remove_app(request.clone()).await).await?
    } else {
        let stopped = Some(change == AppChange::Stop);
        let request = ScaleRequest { tenant, app, idempotency_key, stopped, ..ScaleRequest::default() };
        connection.call(async |client| client.scale(request.clone()).await).await?
    };
    let removed_id = (change == AppChange::Remove).then_some(id);
    Ok((
        WaitTarget { tenant: &spec.tenant, app: &spec.name, generation, removed_id, ..WaitTarget::default() },
        replicas,
    ))
}

/// Returns groups of apps. No app depends on one of its own group, or of an earlier one. The controller allows no cycles.
fn dependents_first(apps: &[AppSpec]) -> Vec<Vec<&AppSpec>> {
    let mut dependents: BTreeMap<&str, (&AppSpec, usize)> = apps.iter().map(|app| (&*app.name, (app, 0))).collect();
    for name in apps.iter().flat_map(|app| &app.depends_on) {
        dependents.entry(name).and_modify(|(_, count)| *count += 1);
    }
    let mut groups = Vec::new();
    let mut next: Vec<&AppSpec> = dependents.values().filter(|(_, count)| *count == 0).map(|(app, _)| *app).collect();
    while !next.is_empty() {
        let group = std::mem::take(&mut next);
        for name in group.iter().flat_map(|app| &app.depends_on) {
            let Some((app, count)) = dependents.get_mut(&**name) else { continue };
            *count -= 1;
            next.extend((*count == 0).then_some(*app));
        }
        groups.push(group);
    }
    groups
}
