//! The page of one app: why it scaled, how it answers, what it uses, and what it consists of.

use bellows_appfile::to_app_file;
use bellows_core::model::grant::AccessAction;
use bellows_core::model::{App, object_key};
use bellows_core::state::schedule::BoundsSource;
use bellows_core::view::demand::SignalRow;
use bellows_core::view::rows::AppRow;
use bellows_proto::operator::Event;
use maud::{Markup, html};
use tonic::Status;

use super::app_list::app_state;
use super::chart::marks;
use super::events::{COARSE_STEPS_MS, FINE_STEPS_MS, event_list, is_landmark};
use super::lists::ReplicaSelection;
use super::parts::{
    badge, bytes, cores, count_of, duration, link, needs_login, number, section, section_with, tile, url,
};
use super::sizing::{MIN_HISTORY_MS, replica_hours, suggest_resources};
use super::suggestion::CurrentResources;
use super::timeline::{DAY_MS, TimelinePoint};
use super::view::PageView;
use super::{PageParts, charts, traffic};

const REVISIONS_IN_OVERVIEW: usize = 2;

impl PageView<'_> {
    pub(super) async fn app(&self) -> Result<PageParts, Status> {
        let app = self.named_app().await?;
        let (id, spec) = (app.id, &app.current.spec);
        let read = self.read(move |core| {
            Some((core.view().app(id)?, core.view().demand(id)?, core.view().recent_oom_kill(id).is_some()))
        });
        let (rows, problems) = tokio::try_join!(read, self.own_problems("app"))?;
        let (row, demand, lacks_memory) = rows.ok_or_else(|| Status::not_found("the app was removed"))?;
        let latest = self.source.traffic(id).latest;
        let is_job = spec.job().is_some();
        let content = match self.get("tab") {
            "replicas" => self.app_parts(&app).await?,
            "resources" => self.resources(&app, &demand.signals, lacks_memory),
            "history" => html! {
                div #past.columns {
                    (section("Events", event_list(&self.app_events(&app), COARSE_STEPS_MS, 30)))
                    (section("Revisions", self.revisions(&app, usize::MAX).await?))
                }
            },
            "explanation" => self.explain(&spec.tenant, &spec.name).await?,
            "configuration" => {
                let file = html! { pre.card tabindex="0" { (to_app_file(&(&**spec).into())) } };
                section("Configuration", if self.is_logged_in() { file } else { needs_login() })
            }
            _ => self.app_overview(&app, &row, &demand.signals, self.attention(&problems).await).await?,
        };
        let body = html! { (self.app_tabs()) (content) };
        let (tone, state) = app_state(&row, is_job, !problems.is_empty(), &latest);
        let heading = html! {
            (badge(tone, state))
            div.tools {
                @if !is_job { (self.action(if row.bounds.is_none() { "scale" } else { "override" }, row.wanted)) }
                @if matches!(row.bounds_source, BoundsSource::Override { .. }) { (self.action("resume", 0)) }
                (self.action("restart", 0))
                @if app.current.number.0 > 1 { (self.action("roll back", 0)) }
            }
        };
        Ok(PageParts::new(format!("App {}", self.get("name")), body).beside_title(heading))
    }

    pub(super) fn app_tabs(&self) -> Markup {
        let name = ("name", self.get("name"));
        let is_app_page = self.request.path == "/app";
        let tabs = ["Replicas", "Resources", "History", "Explanation", "Configuration"]
            .map(|title| (title, title.to_lowercase()));
        let is_overview = is_app_page && tabs.iter().all(|(_, tab)| tab != self.get("tab"));
        html! {
            p.tabs {
                a href=(url("/app", &[name])) aria-current=(is_overview) { "Overview" }
                @for (title, tab) in &tabs {
                    a href=(url("/app", &[name, ("tab", tab)])) aria-current=(is_app_page && tab == self.get("tab")) { (title) }
                }
                @if !self.is_logged_in() || self.has_action(AccessAction::Logs) {
                    a href=(url("/logs", &[name])) aria-current=(!is_app_page) { "Log" }
                }
            }
        }
    }

    async fn app_overview(
        &self,
        app: &App,
        row: &AppRow,
        signals: &[SignalRow],
        attention: Markup,
    ) -> Result<Markup, Status> {
        let (id, spec) = (app.id, &app.current.spec);
        let kinds: Vec<_> = signals.iter().map(|row| row.signal.clone()).collect();
        let points = self.timeline(id, &kinds, self.range().1);
        let has_requests = !spec.traffic.routes.is_empty() || points.iter().any(|one| one.sample.requests() > 0.0);
        let callees = self.read(move |core| core.view().callees(id)).await?;
        let calls = html! {
            @if callees.is_empty() { p.card.empty { "It has called no other app lately." } }
            @else { ul.events.card { @for name in &callees { li { (link("app", &object_key(&spec.tenant, name))) } } } }
        };
        Ok(html! {
            @if spec.job().is_some() {
                (attention) (section("Runs", self.runs(Some(id)).await?))
            } @else {
                dl.tiles {
                    (count_tiles(row))
                    @if has_requests { (traffic::tiles(&self.source.traffic(id).latest, None)) }
                    (hours_tile(&points, row.bounds.is_some()))
                }
                (attention) (self.scaling(&points, signals, &self.app_events(app)))
            }
            @if has_requests { (self.requests(app, &points)) }
            div #past.columns {
                (section("Revisions", self.revisions(app, REVISIONS_IN_OVERVIEW).await?))
                (section("Calls", calls))
            }
        })
    }

    fn app_events(&self, app: &App) -> Vec<Event> {
        let spec = &app.current.spec;
        self.source.latest_events(&spec.name, 500, &|event| event.app == spec.name && event.tenant == spec.tenant)
    }

    fn scaling(&self, points: &[TimelinePoint], signals: &[SignalRow], events: &[Event]) -> Markup {
        let decisions: Vec<Event> =
            events.iter().filter(|event| event.kind == "scaled" || is_landmark(event)).cloned().collect();
        let of_cluster = ["node_lost", "leads"]
            .map(|text| self.source.latest_events(text, 20, &|one| one.app.is_empty() && is_landmark(one)));
        let landmarks = events.iter().filter(|event| is_landmark(event)).chain(of_cluster.iter().flatten());
        let body = html! {
            div.card.tall { (charts::replicas(points, signals)) (charts::signals(points, signals)) }
            (marks(landmarks, points))
        };
        html! {
            div #top.columns {
                (section_with("Scaling", self.range_choice(points), body))
                (section("Decisions", event_list(&decisions, FINE_STEPS_MS, if signals.is_empty() { 3 } else { 5 })))
            }
        }
    }

    fn requests(&self, app: &App, points: &[TimelinePoint]) -> Markup {
        let counts = self.source.traffic(app.id).responses;
        let classes = counts.iter().enumerate().filter(|(_, count)| **count > 0);
        let totals: Vec<_> = classes.map(|(class, count)| format!("{count} × {}xx", class + 1)).collect();
        section_with(
            "Requests",
            html! { @if !totals.is_empty() { span.quiet { (totals.join(", ")) " under this leader" } } },
            html! { div.card.grid { (charts::latency(points)) (charts::requests(points)) (charts::held(points)) } },
        )
    }

    fn resources(&self, app: &App, signals: &[SignalRow], lacks_memory: bool) -> Markup {
        let signals = &signals.iter().map(|row| row.signal.clone()).collect::<Vec<_>>();
        let points = &self.timeline(app.id, &[], self.range().1);
        let suggested = suggest_resources(&self.timeline(app.id, &[], DAY_MS));
        let declared = app.current.spec.resources();
        let current =
            CurrentResources { declared, limits: &app.current.spec.template.main.limits, signals, lacks_memory };
        let body = html! {
            div.card {
                div.grid { (charts::cpu(points)) (charts::memory(points)) }
                div #suggestion {
                    @match suggested {
                        Some(suggested) => (current.advice(&suggested)),
                        None => p.quiet {
                            "Each replica reserves " (cores(declared.cpu.0)) " and " (bytes(declared.memory.0)) ". A suggestion for "
                            code { "resources" } " needs " (duration(MIN_HISTORY_MS)) " of history with running replicas."
                        },
                    }
                }
            }
        };
        section_with("Resources", self.range_choice(points), body)
    }

    /// Lists the runs, replicas, routes and volumes, as far as the app has any.
    async fn app_parts(&self, app: &App) -> Result<Markup, Status> {
        let mut lists = Vec::new();
        let is_job = app.current.spec.job().is_some();
        if is_job || !app.runs.active.is_empty() || !app.runs.ended.is_empty() {
            lists.push(("Runs", self.runs(Some(app.id)).await?));
        }
        if !is_job || !app.runs.active.is_empty() {
            lists.push(("Replicas", self.replicas(ReplicaSelection::OfApp(app.id)).await?));
        }
        if !app.published_routes().is_empty() {
            lists.push(("Routes", self.routes(Some(app.id)).await?));
        }
        if app.has_volumes() && self.whole_tenant().is_ok() {
            lists.push(("Volumes", self.volumes(Some(app.volume_keys().collect())).await?));
        }
        Ok(html! { @for (title, list) in lists { (section(title, list)) } })
    }
}

fn count_tiles(row: &AppRow) -> Markup {
    let standby = row.standby;
    let scaling = row.policy_text().unwrap_or_else(|| "a fixed number".to_owned());
    let wake =
        html! { @if let Some(time) = standby.wake_time { "a wake takes " (time) } @else { "until a replica answers" } };
    html! {
        (tile("Replicas ready", count_of(row.ready.into(), row.wanted.into()), scaling))
        @if standby.is_used() {
            (tile("Standby", format!("{} of {}", standby.ready, standby.declared), format!("reserves {}, saves {}", bytes(standby.reserved.0), bytes(standby.saved.0))))
        }
        @if let Some(time) = row.start_time { (tile("Cold start", time.to_string(), wake)) }
    }
}

/// An app with a fixed count is below its peak only by a failure or a release, which saves nothing.
fn hours_tile(points: &[TimelinePoint], has_policy: bool) -> Markup {
    let Some(hours) = replica_hours(points) else { return html! {} };
    let saved = (100.0 * (1.0 - hours.used / hours.at_peak)).round();
    let amount = |hours: f64| if hours < 0.1 { format!("{hours:.3}") } else { number(hours) };
    tile(
        "Replica-hours",
        html! { (amount(hours.used)) @if has_policy && saved >= 5.0 { span.good { " " (saved) " % saved" } } },
        html! { (amount(hours.at_peak)) " at the peak count of " (hours.peak) },
    )
}
