//! Answers `--wait`: does the cluster run an app as it was declared?

use serde::Serialize;

use super::View;
use crate::context::LEADER;
use crate::ids::{AppId, Generation, RevisionNumber};
use crate::model::{App, Revision};
use crate::state::app::AppStatus;
use crate::unused_layers::due_return;
use bellows_types::reason::count;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Settled {
    /// All wanted replicas of the current revision are ready, its standby is filled, and no others run.
    Yes,
    /// With the reason.
    NotYet(String),
    /// Waiting does not help, as when a run that it needs has failed.
    Failed(String),
    /// A later change replaced the one that was waited for.
    Superseded(Generation),
}

impl View<'_> {
    /// Returns the revision that took the place of this one, or of one that runs the same program, to return to one that worked.
    pub fn rolled_back(&self, app: AppId, revision: RevisionNumber) -> Option<&Revision> {
        let history = self.model().apps.get(&app)?.history();
        let is_rollback = |later: &Revision, earlier: &Revision| {
            let is_return = later.proven && !earlier.proven && !later.runs_like(revision) && !later.same_as.is_empty();
            (later.by == LEADER || is_return) && later.number > revision && earlier.runs_like(revision)
        };
        history.windows(2).find(|pair| is_rollback(pair[0], pair[1])).map(|pair| pair[0])
    }

    /// Returns whether a generation of an app is settled. A removed app is settled when none of its replicas runs.
    pub fn settled(&self, app: AppId, generation: Generation) -> Settled {
        let Some(status) = self.app_status(app) else {
            if self.state().is_some() && !self.model().apps.contains_key(&app) {
                // Removed before this leader's time, and no node has reported a replica of it.
                return self.settled_when_all_have_reported();
            }
            return Settled::NotYet("this controller is not the leader, or does not know the app yet".to_owned());
        };
        let counts = status.counts;
        let Some(declared) = self.model().apps.get(&app) else {
            return match counts.alive() + counts.lost + counts.held {
                0 => self.settled_when_all_have_reported(),
                left => Settled::NotYet(format!("{} left", count(left, "replica is", "replicas are"))),
            };
        };
        if declared.generation > generation {
            return Settled::Superseded(declared.generation);
        }
        if declared.generation < generation {
            return Settled::NotYet(format!("the app is still at generation {}", declared.generation));
        }
        if let Some(cause) = declared.stop_cause() {
            return self.settled_when_stopped(declared, cause.text);
        }
        if let Some(unsettled) = self.unsettled_run(declared) {
            return unsettled;
        }
        if let Some(unsettled) = self.unsettled_rollout(declared) {
            return unsettled;
        }
        if let Some(why) = self.unsettled_volume(declared) {
            return Settled::NotYet(why);
        }
        if self.cluster().is_some_and(|cluster| cluster.needs_trial(declared))
            && let Some(release) = self.release(app)
        {
            return Settled::NotYet(release.text);
        }
        self.settled_replicas(declared, status)
    }

    /// Returns whether the replicas of the app's newest revision run as declared, and no others do.
    fn settled_replicas(&self, declared: &App, status: &AppStatus) -> Settled {
        let (app, counts) = (declared.id, status.counts);
        let wanted = self.cluster().map_or(declared.wanted, |cluster| cluster.wanted(app));
        if counts.current_ready < wanted {
            if let Some(why) = self.refused_source(declared) {
                return Settled::Failed(why);
            }
            let why = self.release(app).map(|release| format!("; {}", release.text)).unwrap_or_default();
            return Settled::NotYet(format!("{} of {wanted} replicas are ready{why}", counts.current_ready));
        }
        if self.cluster().is_some_and(|cluster| due_return(&cluster, app).is_some()) {
            return Settled::NotYet("the service has yet to return to its own files outside volumes".to_owned());
        }
        if let Some(why) = self.crash_loop(app) {
            return Settled::NotYet(why);
        }
        if let Some(unsettled) = self.unsettled_health(declared) {
            return unsettled;
        }
        // With a volume for one writer there is no trial, but the release can still be rolled back.
        if wanted > 0 && declared.fallback().is_some() && declared.current.spec.rollback_after.is_some() {
            return Settled::NotYet(format!(
                "revision {} has not been ready for `min_ready` yet",
                declared.current.number
            ));
        }
        if let Some(why) = self.unsettled_standby(app) {
            let failure = self.release(app).map(|release| format!("; {}", release.text)).unwrap_or_default();
            return Settled::NotYet(why + &failure);
        }
        match (counts.alive() - counts.standby).saturating_sub(wanted) {
            0 if wanted == 0 || status.assumed > counts.alive() => self.settled_when_all_have_reported(),
            0 => Settled::Yes,
            surplus => {
                let surplus = count(surplus, "other has", "others have");
                Settled::NotYet(format!("{wanted} replicas are ready, {surplus} not stopped yet"))
            }
        }
    }

    /// Returns why a service without a previous revision cannot start with its folders, as after a conflict.
    fn refused_source(&self, declared: &App) -> Option<String> {
        let last = self.app_status(declared.id)?.terminated.back()?;
        let is_final = last.why.code == "cannot_start"
            && declared.last_good.is_none()
            && declared.has_untried_source(last.revision);
        is_final.then(|| format!("it cannot start: {}", last.why.text))
    }

    fn settled_when_stopped(&self, declared: &App, cause: String) -> Settled {
        let alive = self.app_status(declared.id).map_or(0, |status| status.counts.alive());
        if declared.has_failed_for_good() {
            Settled::Failed(cause)
        } else if alive > 0 {
            Settled::NotYet(format!("{} not stopped yet", count(alive, "replica has", "replicas have")))
        } else if declared.runs.is_stopped && self.model().active_runs(declared).any(|run| run.result.is_some()) {
            Settled::NotYet("a run has not stopped yet".to_owned())
        } else {
            self.settled_when_all_have_reported()
        }
    }

    /// A node that has not reported to a new leader may run replicas that have to stop.
    fn settled_when_all_have_reported(&self) -> Settled {
        match self.cluster().is_some_and(|cluster| cluster.may_miss_replicas()) {
            true => Settled::NotYet("some nodes have not reported their replicas to the new leader yet".to_owned()),
            false => Settled::Yes,
        }
    }
}
