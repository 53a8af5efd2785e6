//! The page of one app: why it scaled, how it answers, what it uses, and what it consists of.

use bellows_appfile::to_app_file;
use bellows_core::model::App;
use bellows_core::model::grant::AccessAction;
use bellows_core::state::schedule::BoundsSource;
use bellows_core::view::demand::{ScalingSignal, SignalRow};
use bellows_core::view::rows::AppRow;
use bellows_proto::operator::Event;
use maud::{Markup, html};
use tonic::Status;

use super::app_list::app_state;
use super::chart::marks;
use super::events::{COARSE_STEPS_MS, FINE_STEPS_MS, event_list, is_landmark};
use super::lists::ReplicaSelection;
use super::parts::{
    Tone, badge, bytes, cores, count_of, duration, link, needs_login, number, section, section_with, tile, time, url,
};
use super::sizing::{MIN_HISTORY_MS, replica_hours, suggest_resources};
use super::suggestion::CurrentResources;
use super::timeline::{DAY_MS, TimelinePoint};
use super::view::PageView;
use super::{PageParts, charts, traffic};

impl PageView<'_> {
    pub(super) async fn app(&self) -> Result<PageParts, Status> {
        let app = self.named_app().await?;
        let (id, spec) = (app.id, &app.current.spec);
        let read = self.read(move |core| {
            Some((core.view().app(id)?, core.view().demand(id)?, core.view().recent_oom_kill(id).is_some()))
        });
        let (rows, problems, why, parts) = tokio::try_join!(
            read,
            self.own_problems("app"),
            self.explain(&spec.tenant, &spec.name),
            self.app_parts(&app)
        )?;
        let (row, demand, lacks_memory) = rows.ok_or_else(|| Status::not_found("the app was removed"))?;
        let events =
            self.source.latest_events(&spec.name, 500, &|event| event.app == spec.name && event.tenant == spec.tenant);
        let signals: Vec<_> = demand.signals.iter().map(|row| row.signal.clone()).collect();
        let points = self.timeline(id, &signals, self.range().1);
        let latest = self.source.traffic(id).latest;
        let is_job = spec.job().is_some();
        let has_requests = !spec.traffic.routes.is_empty() || points.iter().any(|one| one.sample.requests() > 0.0);
        let attention = self.attention(&problems).await;
        let file = html! { pre.card tabindex="0" { (to_app_file(&(&**spec).into())) } };
        let body = html! {
            (self.app_tabs())
            @if !is_job { dl.tiles { (count_tiles(&row)) @if has_requests { (traffic::tiles(&latest, None)) } (hours_tile(&points, row.bounds.is_some())) } }
            (attention)
            @if is_job { (parts) } @else { (self.scaling(&points, &demand.signals, &events)) }
            @if has_requests { (self.requests(&app, &points)) }
            (self.resources(&app, &points, &signals, lacks_memory))
            (why)
            @if !is_job { (parts) }
            div #past.columns {
                (section("Events", event_list(&events, COARSE_STEPS_MS, 12)))
                (section("Revisions", self.revisions(&app)))
            }
            (section("Configuration", if self.is_logged_in() { file } else { needs_login() }))
        };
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
        let tabs =
            [("/app", "Overview", true), ("/logs", "Log", !self.is_logged_in() || self.has_action(AccessAction::Logs))];
        html! {
            p.tabs { @for (path, name, _) in tabs.into_iter().filter(|(.., is_offered)| *is_offered) {
                a href=(url(path, &[("name", self.get("name"))])) aria-current=(self.request.path == path) { (name) }
            } }
        }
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

    fn resources(&self, app: &App, points: &[TimelinePoint], signals: &[ScalingSignal], lacks_memory: bool) -> Markup {
        let suggested = suggest_resources(&self.timeline(app.id, &[], DAY_MS));
        let declared = app.current.spec.resources;
        let current = CurrentResources { declared, limits: &app.current.spec.limits, signals, lacks_memory };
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
        let ranges = html! { @if app.current.spec.job().is_some() { (self.range_choice(points)) } };
        section_with("Resources", ranges, body)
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

    fn revisions(&self, app: &App) -> Markup {
        html! {
            ul.events.card { @for one in app.history() { li {
                (time(one.at.0))
                div {
                    p {
                        strong { "Revision " (one.number.0) } " "
                        @if one.number == app.serving().number { (badge(Tone::Good, "serves")) } @else if one.proven { (badge(Tone::Neutral, "worked")) }
                    }
                    p.quiet { "image " (link("image", &one.spec.image)) ", by " (one.by) }
                }
                @if one.number != app.current.number { (self.action("roll back", one.number.0)) }
            } } }
        }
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
