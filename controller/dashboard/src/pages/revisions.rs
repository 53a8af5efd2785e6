//! The revisions of an app: what each changed, and how its requests went.

use bellows_appfile::{changed_fields, to_app_file};
use bellows_core::model::rollout::RolloutPhase;
use bellows_core::model::{App, Revision};
use bellows_types::outcomes::OutcomeCounts;
use maud::{Markup, html};
use tonic::Status;

use super::parts::{Tone, badge, link, time};
use super::traffic::{failed_share, mean_time};
use super::view::PageView;

impl PageView<'_> {
    /// Lists at most so many revisions, the newest first.
    pub(super) async fn revisions(&self, app: &App, most: usize) -> Result<Markup, Status> {
        let (id, history) = (app.id, app.history());
        let numbers: Vec<_> = history.iter().take(most).map(|one| one.number).collect();
        let read = move |core: &bellows_core::Core| {
            numbers.into_iter().map(|number| core.view().revision_outcomes(id, number)).collect::<Vec<_>>()
        };
        let outcomes = self.read(read).await?;
        Ok(html! {
            ul.events.card { @for (index, (one, outcomes)) in history.iter().zip(outcomes).enumerate() { li {
                (time(one.at.0))
                div {
                    p { strong { "Revision " (one.number.0) } " " (state(app, one)) }
                    p.quiet {
                        @if let Some(before) = history.get(index + 1) { "changed " (changes(before, one)) "; " }
                        "image " (link("image", &one.spec.template.main.image)) ", by " (one.by)
                    }
                    (requests(outcomes))
                }
                @if one.number != app.current.number { (self.action("roll back", one.number.0)) }
            } } }
        })
    }
}

fn state(app: &App, revision: &Revision) -> Markup {
    let is_newest = revision.number == app.current.number;
    match app.canary_step() {
        _ if revision.number == app.serving().number && !app.is_stopped_for_run() => badge(Tone::Good, "serves"),
        _ if is_newest && matches!(app.rollout, RolloutPhase::Stopped(_)) => badge(Tone::Bad, "stopped"),
        Some(step) if is_newest => badge(Tone::Busy, &format!("canary, {}", step.share.percent())),
        _ if revision.proven => badge(Tone::Neutral, "worked"),
        _ => html! {},
    }
}

/// Names only the fields, because their values need a log-in.
fn changes(before: &Revision, after: &Revision) -> String {
    let file = |revision: &Revision| to_app_file(&(&*revision.spec).into());
    let changed = changed_fields(&file(before), &file(after));
    if changed.is_empty() { "no field".to_owned() } else { changed.join(", ") }
}

fn requests(outcomes: OutcomeCounts) -> Markup {
    html! {
        @if outcomes.requests > 0 {
            p.quiet { (outcomes.requests) " requests under this leader: " (failed_share(outcomes)) " failed, mean latency " (mean_time(outcomes)) }
        }
    }
}
