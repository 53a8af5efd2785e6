//! `bellows get`, `history`, `rollback`, `restart` and `wait`.

use std::collections::BTreeSet;
use std::time::Instant;

use bellows_appfile::to_app_file;
use bellows_proto::operator::{
    AppRevision, ListAppsRequest, ListRevisionsRequest, ListRevisionsResponse, ReviseRequest,
};
use bellows_proto::types::AppSpec;
use clap::Subcommand;
use serde_json::json;

use crate::connection::Connection;
use crate::connection::idempotency_key;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output::views::{current_file, unified_diff};
use crate::output::{self, Table, views};
use crate::units;
use crate::waiting::{self, WaitFlags, WaitTarget};

#[derive(Subcommand, Debug)]
pub enum RevisionCommand {
    /// Print an app as a file that can be edited and applied
    #[command(
        after_help = "Examples:\n  bellows get web > web.yaml\n  bellows get --all > apps.yaml\n\nJSON: {app, generation, file}, with --all and --project a list of these"
    )]
    Get {
        /// The app
        #[arg(required_unless_present_any = ["all", "project"])]
        app: Option<String>,
        /// All apps of the tenant, without the values of secrets and the data of volumes
        #[arg(long, conflicts_with_all = ["app", "revision"])]
        all: bool,
        /// All apps of this project
        #[arg(long, value_name = "NAME", conflicts_with_all = ["app", "revision"])]
        project: Option<String>,
        /// An earlier revision, from `bellows history`
        #[arg(long, value_name = "NUMBER")]
        revision: Option<u32>,
    },
    /// List the last ten revisions of an app, and what each changed
    #[command(
        after_help = "`bellows rollback --to` takes the number in the column REVISION, not the generation that `bellows apply` prints.\n\n\
        Example:\n  bellows history web\n\n\
        JSON: a list of {revision, at_unix_ms, by, serving, waiting, worked, changed}, newest first"
    )]
    History {
        /// The app
        app: String,
    },
    /// Roll out an earlier revision again, with its image, files and secrets
    #[command(
        after_help = "Examples:\n  bellows rollback web --wait\n  bellows rollback web --to 3\n\nJSON: as `bellows scale`"
    )]
    Rollback {
        /// The app
        app: String,
        /// The REVISION number from `bellows history`, not the generation that `bellows apply` prints [default: the latest other one that worked]
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
        to: Option<u32>,
        #[command(flatten)]
        waiting: WaitFlags,
    },
    /// Replace all replicas of an app, as a rollout does
    #[command(after_help = "Example:\n  bellows restart web --wait\n\nJSON: as `bellows scale`")]
    Restart {
        /// The app
        app: String,
        #[command(flatten)]
        waiting: WaitFlags,
    },
    /// Wait until apps run as they are declared
    #[command(
        after_help = "Example:\n  bellows wait web api --timeout 1m\n\nJSON: a list of {app, wanted, ready, waited_ms}"
    )]
    Wait {
        /// The apps
        #[arg(required = true, value_name = "APP")]
        apps: Vec<String>,
        /// Give up after this time
        #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = units::duration_ms)]
        timeout: u64,
    },
}

pub async fn run(command: RevisionCommand, globals: &Globals) -> Result<(), Failure> {
    let (connection, tenant, started) = (&mut Connection::open(globals)?, &*globals.tenant, Instant::now());
    let (app, roll_back_to, flags) = match command {
        RevisionCommand::Rollback { app, to, waiting } => (app, to.or(Some(0)), waiting),
        RevisionCommand::Restart { app, waiting } => (app, None, waiting),
        RevisionCommand::History { app } => return history(&list(connection, tenant, &app).await?.revisions, globals),
        RevisionCommand::Get { app: None, project, .. } => return export(connection, project, globals).await,
        RevisionCommand::Get { app: Some(app), revision, .. } => {
            let all = list(connection, tenant, &app).await?;
            let file = revision.map_or(Some(current_file(&all)), |number| {
                all.revisions.iter().find(|one| one.number == number).map(file_of)
            });
            let file = file.ok_or_else(|| {
                Failure::not_found(format!("app {app} has no such revision"))
                    .hint(format!("`bellows history {app}` lists the kept ones"))
            })?;
            return output::result(
                globals,
                &json!({ "app": app, "generation": all.generation, "file": file }),
                file.trim_end(),
            );
        }
        RevisionCommand::Wait { apps, timeout } => {
            return wait(connection, &apps, &WaitFlags { wait: true, timeout }, globals).await;
        }
    };
    let request =
        ReviseRequest { tenant: tenant.to_owned(), app: app.clone(), idempotency_key: idempotency_key(), roll_back_to };
    let response = connection.call(async |client| client.revise(request.clone()).await).await?;
    let revision = response.revision;
    let mut change = views::change(response, tenant, &app);
    if flags.wait {
        let target = WaitTarget { tenant, app: &app, generation: change.generation, revision, ..Default::default() };
        change.waited = Some(waiting::until_settled(connection, &target, &flags, globals, started).await?);
    }
    let (action, ready) = (
        if roll_back_to.is_some() { "rolls back" } else { "restarts" },
        change.waited.as_ref().map(waiting::ready_text).unwrap_or_default(),
    );
    output::result(globals, &change, &format!("{app} {action}, generation {}{ready}", change.generation))
}

async fn wait(
    connection: &mut Connection,
    apps: &[String],
    flags: &WaitFlags,
    globals: &Globals,
) -> Result<(), Failure> {
    let (tenant, started, mut targets) = (&*globals.tenant, Instant::now(), Vec::new());
    for app in apps {
        let all = list(connection, tenant, app).await?;
        let revision = all.revisions.first().map_or(0, |newest| newest.number);
        targets.push(WaitTarget { tenant, app, generation: all.generation, revision, ..Default::default() });
    }
    let (mut rows, mut lines) = (Vec::new(), Vec::new());
    for (app, waited) in
        apps.iter().zip(waiting::until_all_settled(connection, &targets, flags, globals, started).await?)
    {
        rows.push(json!({ "app": app, "wanted": waited.wanted, "ready": waited.ready, "waited_ms": waited.waited_ms }));
        lines.push(format!("{app} has settled{}", waiting::ready_text(&waited)));
    }
    output::result(globals, &rows, &lines.join("\n"))
}

/// Returns a unified diff from the cluster's app to a spec that a dry run has completed.
pub async fn difference(connection: &mut Connection, spec: &AppSpec, exists: bool) -> Result<String, Failure> {
    let before = if exists { current_file(&list(connection, &spec.tenant, &spec.name).await?) } else { String::new() };
    Ok(unified_diff(&spec.name, &before, &to_app_file(spec)))
}

/// Prints the tenant's apps as one file.
async fn export(connection: &mut Connection, project: Option<String>, globals: &Globals) -> Result<(), Failure> {
    let request = ListAppsRequest { tenant: globals.tenant.clone(), app: String::new() };
    let apps = connection.call(async |client| client.list_apps(request.clone()).await).await?.apps;
    let names: BTreeSet<String> =
        apps.into_iter().filter(|app| app.tenant == globals.tenant).map(|app| app.name).collect();
    let (mut rows, mut files) = (Vec::new(), Vec::new());
    for app in names {
        let all = match list(connection, &globals.tenant, &app).await {
            // A removed app is listed until its replicas have ended.
            Err(failure) if failure.kind() == FailureKind::NotFound => continue,
            all => all?,
        };
        let spec = all.revisions.first().and_then(|newest| newest.spec.as_ref());
        if project.is_none() || project.as_ref() == spec.map(|spec| &spec.project) {
            let file = current_file(&all);
            rows.push(json!({ "app": app, "generation": all.generation, "file": file }));
            files.push(file);
        }
    }
    if let Some(project) = project.filter(|_| files.is_empty()) {
        return Err(Failure::not_found(format!("tenant {} has no project {project}", globals.tenant))
            .hint("`bellows get --all` shows the project of each app"));
    }
    if globals.json() { output::json(&rows) } else { output::text(&files.join("---\n")) }
}

async fn list(connection: &mut Connection, tenant: &str, app: &str) -> Result<ListRevisionsResponse, Failure> {
    connection
        .call(async |client| {
            client.list_revisions(ListRevisionsRequest { tenant: tenant.to_owned(), app: app.to_owned() }).await
        })
        .await
}

fn file_of(revision: &AppRevision) -> String {
    revision.spec.as_ref().map(to_app_file).unwrap_or_default()
}

fn history(revisions: &[AppRevision], globals: &Globals) -> Result<(), Failure> {
    // One line for each top-level field.
    let fields = |revision| file_of(revision).replace("\n ", " ").lines().map(str::to_owned).collect::<BTreeSet<_>>();
    let (mut table, mut rows) = (Table::new(&[">REVISION", "MADE", "BY", "STATE", "CHANGED"]), Vec::new());
    for (index, one @ AppRevision { number, at_unix_ms, by, serving, waiting, worked, .. }) in
        revisions.iter().enumerate()
    {
        let lines = &fields(one) ^ &fields(revisions.get(index + 1).unwrap_or(one));
        let mut changed: Vec<_> =
            lines.iter().filter_map(|line| line.trim_start_matches("# ").split(':').next()).collect();
        changed.dedup();
        let state = [(*serving, "serving"), (*waiting, "waiting"), (*worked, "worked"), (index == 0, "being tested")]
            .into_iter()
            .find(|(is, _)| *is)
            .unwrap_or_default()
            .1;
        table.row(vec![
            number.to_string(),
            output::local_time(*at_unix_ms),
            by.clone(),
            state.to_owned(),
            changed.join(", "),
        ]);
        rows.push(json!({ "revision": number, "at_unix_ms": at_unix_ms, "by": by, "serving": serving, "waiting": waiting, "worked": worked, "changed": changed }));
    }
    if globals.json() { output::json(&rows) } else { table.print("There are no revisions.") }
}
