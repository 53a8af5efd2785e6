//! The list of apps, with those in trouble first.

use std::collections::BTreeMap;

use bellows_core::Core;
use bellows_core::model::object_key;
use bellows_core::state::schedule::BoundsSource;
use bellows_core::view::rows::AppRow;
use bellows_proto::operator::ClusterProblem;
use maud::{Markup, html};
use tonic::Status;

use super::chart::sparkline;
use super::parts::{Tone, badge, count_of, link, no_value};
use super::table::SortKey::Number;
use super::table::{Column, text};
use super::text::sentence;
use super::traffic::{self, error_percent, is_slow};
use super::view::PageView;
use crate::source::AppSample;

pub(super) struct ListedApp {
    key: String,
    is_job: bool,
    state: (Tone, &'static str),
    /// The cause of its trouble, or what its release is doing.
    detail: String,
    latest: AppSample,
    pub(super) row: AppRow,
}

/// Returns the app with the highest latency, if it is slow.
pub(super) fn slowest(apps: &[ListedApp]) -> Option<&str> {
    let slow = apps.iter().filter(|app| is_slow(&app.latest));
    slow.max_by(|a, b| a.latest.p99_ms.total_cmp(&b.latest.p99_ms)).map(|app| &*app.key)
}

/// Returns an app's state in a word or two.
pub(super) fn app_state(row: &AppRow, is_job: bool, has_problem: bool, latest: &AppSample) -> (Tone, &'static str) {
    match () {
        () if has_problem => (Tone::Bad, "trouble"),
        () if row.release.as_ref().is_some_and(|why| matches!(&*why.code, "stopped" | "exited")) => {
            (Tone::Neutral, "stopped")
        }
        () if is_job => (Tone::Neutral, "job"),
        () if is_slow(latest) => (Tone::Warning, "slow"),
        () if row.limited.is_some() => (Tone::Warning, "at a limit"),
        () if row.release.is_some() || row.ready != row.wanted || row.starting + row.stopping > 0 => {
            (Tone::Busy, "settling")
        }
        () if row.wanted > 0 => (Tone::Good, "running"),
        () if row.standby.ready > 0 => (Tone::Neutral, "in standby"),
        () => (Tone::Neutral, "at zero"),
    }
}

impl PageView<'_> {
    pub(super) async fn app_rows(&self, problems: &[ClusterProblem]) -> Result<Vec<ListedApp>, Status> {
        let causes: BTreeMap<_, _> =
            problems.iter().rev().filter(|one| one.kind == "app").map(|one| (&one.name, &one.cause)).collect();
        let grant = self.grant();
        let row =
            |core: &Core, id| Some((core.view().app(id)?, core.model().apps.get(&id)?.current.spec.job().is_some()));
        let rows =
            crate::reading::read_rows(self.source, move |core| Ok(core.view().readable_ids(&grant)), row).await?;
        let listed = |(row, is_job): (AppRow, bool)| {
            let (key, latest) = (object_key(&row.tenant, &row.name), self.source.traffic(row.id).latest);
            let cause = causes.get(&key).copied();
            let detail = cause.or(row.release.as_ref().or(row.limited.as_ref()).map(|reason| &reason.text));
            let state = app_state(&row, is_job, cause.is_some(), &latest);
            ListedApp { is_job, state, detail: detail.cloned().unwrap_or_default(), key, latest, row }
        };
        let mut apps: Vec<_> = rows.into_iter().map(listed).collect();
        // Apps that settle keep their place, so that the rows do not jump.
        apps.sort_by_key(|app| (app.state.0.min(Tone::Busy), app.row.wanted == 0));
        Ok(apps)
    }

    pub(super) fn apps(&self, apps: Vec<ListedApp>) -> Markup {
        let columns: [Column<ListedApp>; 9] = [
            ("App", |app| text(&app.key)),
            ("State", |app| text(app.state.1)),
            ("Ready", |app| Number(app.row.ready.into())),
            ("Requests", |app| Number((app.latest.requests() * 10.0) as u64)),
            ("5xx", |app| Number((error_percent(&app.latest).unwrap_or(0.0) * 10.0) as u64)),
            ("p99", |app| Number((app.latest.p99_ms * 10.0) as u64)),
            ("Scaling", |app| Number(app.row.bounds.map_or(0, |(_, max)| max.into()))),
            ("Image", |app| text(&app.row.image)),
            ("Detail", |app| text(&app.detail)),
        ];
        // The start page has the causes above the list.
        let has_details = self.request.path != "/";
        self.table("apps", apps, &columns, |ListedApp { key, is_job, state, detail, latest, row }| {
            let samples = self.recent_samples(row.id);
            let has_requests = samples.iter().any(|(_, sample)| sample.requests() > 0.0);
            [
                html! { (link("app", key)) @if has_details { small { (row.image) } } },
                html! { (badge(state.0, state.1)) @if has_details && !detail.is_empty() { small.detail { (sentence(detail)) } } },
                html! { @if *is_job { (no_value()) } @else {
                    span.share { (sparkline(&samples, &[|one| one.ready, |one| one.wanted])) (count_of(row.ready.into(), row.wanted.into())) }
                    @if row.standby.ready > 0 { small { (row.standby.ready) " in standby" } }
                } },
                html! { @if has_requests { span.share { (sparkline(&samples, &[AppSample::requests])) (traffic::rate(latest)) } } @else { (no_value()) } },
                traffic::errors(latest),
                traffic::p99(latest),
                html! { @if *is_job { (no_value()) } @else { span.quiet.whole[!matches!(row.bounds_source, BoundsSource::Override { .. })] { (row.policy_text().as_deref().unwrap_or("fixed")) } } },
            ]
        })
    }
}
