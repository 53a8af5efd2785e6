//! The lists of jobs and of runs.

use bellows_core::Core;
use bellows_core::model::grant::{AccessAction, Grant};
use bellows_core::model::object_key;
use bellows_core::model::runs::RunTrigger;
use bellows_core::view::runs::RunRow;
use bellows_types::app::JobSchedule;
use bellows_types::{AppId, ReplicaId};
use maud::{Markup, html};
use tonic::Status;

use super::parts::{duration, link, no_value, section, state_badge, time, url, whole};
use super::routes::selected_apps;
use super::table::SortKey::Number;
use super::table::{Column, text};
use super::text::sentence;
use super::view::PageView;

/// The newest runs are listed, because the leader builds a text for each.
const MAX_RUNS: usize = 1_000;

struct ListedJob {
    key: String,
    schedule: Option<JobSchedule>,
    latest: Option<RunRow>,
}

impl PageView<'_> {
    pub(super) async fn jobs(&self) -> Result<Markup, Status> {
        let grant = self.grant();
        let mut jobs = self.read(move |core| list_jobs(core, &grant)).await?;
        jobs.sort_by_key(|job| job.latest.as_ref().is_none_or(|row| row.state != "failed"));
        let columns: [Column<ListedJob>; 4] = [
            ("Job", |job| text(&job.key)),
            ("Latest run", |job| text(job.latest.as_ref().map_or("", |row| row.state))),
            ("Requested", |job| Number(job.latest.as_ref().map_or(0, |row| row.run.created_at.0))),
            ("Schedule", |job| text(job.schedule.as_ref().map_or("", |schedule| &schedule.cron))),
        ];
        let table = self.table("jobs", jobs, &columns, |job| {
            [
                link("app", &job.key),
                job.latest.as_ref().map_or_else(no_value, |row| self.run_state(row)),
                job.latest.as_ref().map_or_else(no_value, |row| time(row.run.created_at.0)),
                job.schedule.as_ref().map_or_else(|| html! { span.quiet { "once" } }, |one| self.schedule(one)),
            ]
        });
        Ok(html! { (table) (section("Runs", self.runs(None).await?)) })
    }

    fn schedule(&self, schedule: &JobSchedule) -> Markup {
        html! {
            code.whole { (schedule.cron) } " " span.quiet { (schedule.time_zone) }
            @match schedule.times(self.source.now()) {
                Ok(times) => { @if let Some(next) = times.next { small { "next run " (time(next.0)) } } }
                Err((field, problem)) => { small.bad { code { "schedule." (field) } " " (problem) } }
            }
        }
    }

    fn run_state(&self, row: &RunRow) -> Markup {
        html! {
            (state_badge(row.state))
            @if let Some(replica) = row.replica.filter(|_| self.has_action(AccessAction::Logs)) {
                " " a href={ (url("/replica", &[("name", &replica.to_string())])) "#log" } { "Log" }
            }
            @if !row.detail.is_empty() { small.detail { (sentence(&row.detail)) } }
        }
    }

    /// Lists the runs of one app, or of all: those of jobs, migrations and commands.
    pub(super) async fn runs(&self, app: Option<AppId>) -> Result<Markup, Status> {
        let grant = self.grant();
        let runs = self.read(move |core| list_runs(core, &grant, app)).await?;
        let columns: [Column<(String, RunRow)>; 6] = [
            ("Run", |(_, row)| Number(row.run.id.0.into())),
            ("App", |(app, _)| text(app)),
            ("State", |(_, row)| text(row.state)),
            ("Trigger", |(_, row)| text(row.run.trigger.into())),
            ("Requested", |(_, row)| Number(row.run.created_at.0)),
            ("Took", |(_, row)| Number(took_ms(row).unwrap_or(0))),
        ];
        Ok(self.table("runs", runs, &columns, |(app, row)| {
            [
                html! { strong { (row.run.id.0) } },
                link("app", app),
                self.run_state(row),
                html! { (<&str>::from(row.run.trigger)) small { "by " (row.run.by) } },
                time(row.run.created_at.0),
                took_ms(row).map_or_else(no_value, |length| whole(duration(length))),
            ]
        }))
    }

    /// Returns the replica of the latest attempt of a run.
    pub(super) async fn replica_of_run(&self, run: &str) -> Result<ReplicaId, Status> {
        let (grant, id) = (self.grant(), run.parse().ok().map(AppId));
        let read = move |core: &Core| {
            let mut runs = core.view().readable_apps(&grant).into_iter().flat_map(|app| core.view().runs_of(app));
            core.view().run_row(runs.find(|run| Some(run.id) == id)?).replica
        };
        self.read(read).await?.ok_or_else(|| Status::not_found("there is no such run, or its program never started"))
    }
}

fn took_ms(row: &RunRow) -> Option<u64> {
    Some(row.run.changed_at.0.saturating_sub(row.run.started_at.filter(|_| row.has_ended)?.0))
}

fn list_jobs(core: &Core, grant: &Grant) -> Vec<ListedJob> {
    let jobs = core.view().readable_apps(grant).into_iter().filter_map(|app| {
        let spec = &app.current.spec;
        let declared_runs = core.view().runs_of(app).filter(|run| run.trigger != RunTrigger::Command);
        Some(ListedJob {
            schedule: spec.job()?.schedule.clone(),
            key: object_key(&spec.tenant, &spec.name),
            latest: declared_runs.max_by_key(|run| run.id).map(|run| core.view().run_row(run)),
        })
    });
    jobs.collect()
}

fn list_runs(core: &Core, grant: &Grant, app: Option<AppId>) -> Vec<(String, RunRow)> {
    let apps = selected_apps(core, grant, app).into_iter();
    let mut runs: Vec<_> = apps.flat_map(|app| core.view().runs_of(app).map(move |run| (app, run))).collect();
    runs.sort_unstable_by_key(|(_, run)| std::cmp::Reverse(run.id));
    let newest = runs.into_iter().take(MAX_RUNS);
    newest
        .map(|(app, run)| (object_key(&app.current.spec.tenant, &app.current.spec.name), core.view().run_row(run)))
        .collect()
}
