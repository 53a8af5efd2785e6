//! Which revision of an app serves, and which replicas can stay when another one is applied.

use super::apply::forget_oldest;
use super::{App, Revision, ScaleOverride};
use crate::ids::RevisionNumber;
use bellows_types::Timestamp;
use bellows_types::app::mounts::OnNewImage;
use bellows_types::app::{AppSpec, Route, Scale};

/// Changes back and forth that are remembered. After more of them replicas may be replaced that could stay.
const MAX_SAME_RANGES: usize = 16;

impl App {
    /// Returns the revision that replacements and growth use: while the newest one waits or is on trial, the last one that worked.
    pub fn serving(&self) -> &Revision {
        let is_kept = || self.runs.waits || self.rollout.keeps_previous() || !self.has_no_trial();
        self.fallback().filter(|_| is_kept()).unwrap_or(&self.current)
    }

    /// Returns the revision of a new replica, which is the newest one for a trial.
    pub fn revision_to_start(&self, is_trial: bool) -> &Revision {
        if is_trial { &self.current } else { self.serving() }
    }

    /// Returns the last revision that worked, while the newest one is not known to work.
    pub fn fallback(&self) -> Option<&Revision> {
        self.last_good.as_ref().filter(|good| !self.current.runs_like(good.number))
    }

    /// Returns whether newer code than that of the fallback has opened the app's data. Only a rollback starts the
    /// fallback then, because that gives it a new number.
    pub fn is_fallback_outdated(&self) -> bool {
        self.runs.data_opened_by.is_some_and(|opener| self.fallback().is_some_and(|good| good.number < opener))
    }

    /// Returns the routes that the nodes have. While a new revision is on trial, routes that lead to its new ports follow later.
    pub fn published_routes(&self) -> &[Route] {
        let revision = if self.publishes_earlier_routes() { self.serving() } else { &self.current };
        &revision.spec.traffic.routes
    }

    /// Another app may take such a route, because only those of the newest revision are reserved.
    pub fn publishes_earlier_routes(&self) -> bool {
        self.is_on_trial() && self.lacks_routed_port(self.serving())
    }

    /// Returns whether a route of the newest revision leads to a port that `earlier` does not have.
    pub fn lacks_routed_port(&self, earlier: &Revision) -> bool {
        self.current.spec.traffic.routes.iter().any(|route| route.protocol(earlier.spec.ports()).is_none())
    }

    /// Returns the specs from which replicas may start without another change by an operator.
    pub fn active_specs(&self) -> impl Iterator<Item = &AppSpec> {
        std::iter::once(&self.current).chain(self.fallback()).map(|revision| &*revision.spec)
    }

    /// With a volume for one writer, the old replica ends before the new one starts, and there is no trial.
    pub fn stops_first(&self) -> bool {
        self.active_specs().any(|spec| spec.template.main.mounts.has_one_writer())
    }

    pub fn recreates(&self) -> bool {
        self.active_specs().any(|spec| spec.release.recreates)
    }

    /// Returns whether the last good revision must not run beside the newest one.
    pub fn has_no_trial(&self) -> bool {
        self.stops_first() || self.recreates() || self.is_fallback_outdated()
    }

    pub fn has_volumes(&self) -> bool {
        self.active_specs().any(|spec| !spec.volumes().is_empty())
    }

    /// Returns all kept revisions, newest first.
    pub fn history(&self) -> Vec<&Revision> {
        let mut all: Vec<_> = self.revisions().chain(&self.earlier).collect();
        all.sort_by_key(|revision| std::cmp::Reverse(revision.number));
        all.dedup_by_key(|revision| revision.number);
        all
    }

    /// Returns a kept revision.
    pub fn revision(&self, number: RevisionNumber) -> Option<&Revision> {
        self.revisions().chain(&self.earlier).find(|revision| revision.number == number)
    }

    /// Returns the newest kept revision that runs the same program.
    pub fn newest_like(&self, number: RevisionNumber) -> Option<&Revision> {
        self.revisions().chain(&self.earlier).filter(|kept| kept.runs_like(number)).max_by_key(|kept| kept.number)
    }

    pub fn next_revision(&self) -> RevisionNumber {
        RevisionNumber(self.current.number.max(self.skipped_revision).0 + 1)
    }

    /// Returns whether applying this spec would change nothing.
    pub fn is_as_declared(&self, spec: &AppSpec) -> bool {
        *self.current.spec == *spec && !matches!(spec.scale, Scale::Fixed { replicas } if replicas != self.wanted)
    }

    /// Returns whether the spec is its newest revision with the number of replicas that it has now.
    pub fn is_as_scaled(&self, spec: &AppSpec) -> bool {
        let is_scaled = self.current.spec.scale != spec.scale && spec.scale == Scale::Fixed { replicas: self.wanted };
        self.is_as_declared(spec) || (is_scaled && self.with_wanted(*self.current.spec.clone()) == *spec)
    }

    /// Returns the override of its policy, unless that has expired.
    pub fn override_at(&self, now: Timestamp) -> Option<ScaleOverride> {
        self.scale_override.filter(|one| now < one.until)
    }

    /// Keeps the present number of replicas in a spec with a fixed number.
    pub fn with_wanted(&self, mut spec: AppSpec) -> AppSpec {
        let has_own_files = spec.layer_spec().is_some();
        match (&mut spec.scale, &self.current.spec.scale) {
            (Scale::Fixed { replicas }, Scale::Fixed { .. }) => *replicas = self.wanted,
            // A policy may be at zero. A service that returns to its stored layer needs its one replica.
            (Scale::Fixed { replicas }, Scale::Auto(_)) if !has_own_files => *replicas = self.wanted.max(*replicas),
            _ => {}
        }
        spec
    }

    /// Returns whether its first start waits for `depends_on` or `before_release`.
    pub fn is_serving_revision_waiting(&self) -> bool {
        self.runs.waits && !self.is_on_trial()
    }

    pub fn is_on_trial(&self) -> bool {
        self.serving().number != self.current.number
    }

    /// An app that is declared with 0 replicas stays at 0. With policies a replica may start at any moment, so the revision is tried.
    pub fn needs_trial(&self) -> bool {
        !self.runs.waits
            && !self.rollout.keeps_previous()
            && self.is_on_trial()
            && (self.wanted > 0 || matches!(self.current.spec.scale, Scale::Auto(_)))
    }

    /// Returns whether `next` only restarts a service that works and has a stored layer. Two replicas cannot share
    /// that layer, so such a revision counts as proven and gets no test replica.
    ///
    /// Other files for a volume can stop the rollout. An app that has no test replica anyway keeps its fallback for that.
    pub(super) fn restarts_in_layer(&self, next: &AppSpec) -> bool {
        let mounts = &next.template.main.mounts;
        let may_stop = mounts.has_any_source() && (mounts.has_one_writer() || next.release.recreates);
        let is_restart =
            |good: &Revision| good.spec.has_layer_of(next) && (!may_stop || good.spec.template.main.mounts == *mounts);
        self.wanted <= 1 && self.last_good.as_ref().is_some_and(is_restart)
    }

    /// Returns whether a volume follows a source in this revision, and the revision is not known to work.
    ///
    /// Only then may a conflict with the app's own files fail a launch: the last good revision returns, or there is none.
    pub fn has_untried_source(&self, number: RevisionNumber) -> bool {
        let current = &self.current;
        current.spec.template.main.mounts.has_any_source()
            && current.runs_like(number)
            && (self.last_good.is_none() || self.fallback().is_some())
    }

    /// Returns whether a revision that writes a source into a volume counts as proven because it has worked before.
    ///
    /// The volume has changed since, so only a rollback does. An `apply` of earlier files is checked like any other.
    pub(super) fn trusts_source(&self, next: &AppSpec, is_rollback: bool) -> Option<bool> {
        let mounts = &next.template.main.mounts;
        let writes = mounts.volumes.iter().any(|volume| !volume.read_only && mounts.has_source(volume));
        let is_return = writes && self.active_specs().all(|spec| !spec.runs_same(next));
        // A rollback changes the volumes of its revision, and their sources.
        let is_same = |old: &AppSpec| {
            old.runs_same(next) || (is_rollback && without_volumes(old).runs_same(&without_volumes(next)))
        };
        let has_worked = is_return && self.history().iter().any(|old| old.proven && is_same(&old.spec));
        has_worked.then(|| is_rollback && !self.may_hide_files_of(next))
    }

    /// Takes over what is known of an earlier revision that runs the same program.
    pub(super) fn inherit(&self, next: Revision) -> Revision {
        let works = |earlier: &Revision| {
            earlier.proven || self.last_good.as_ref().is_some_and(|good| earlier.runs_like(good.number))
        };
        if self.current.spec.runs_same(&next.spec) {
            let (runs_since, same_as) = (self.current.runs_since, self.current.same_as.clone());
            return Revision { runs_since, same_as, proven: works(&self.current), ..next };
        }
        let mut earlier = [self.last_good.as_ref(), self.previous.as_ref()].into_iter().flatten();
        let Some(same) = earlier.find(|earlier| earlier.spec.runs_same(&next.spec)) else {
            return next;
        };
        let mut same_as = same.same_as.clone();
        same_as.push((same.runs_since, same.number));
        forget_oldest(&mut same_as, MAX_SAME_RANGES);
        Revision { same_as, proven: works(same) && !self.may_hide_files_of(&next.spec), ..next }
    }

    /// Returns whether a volume may have the files of another image than that of the spec, whose start then fails.
    fn may_hide_files_of(&self, spec: &AppSpec) -> bool {
        let is_other = |good: &Revision| good.spec.template.main.image_digest != spec.template.main.image_digest;
        self.last_good.as_ref().is_some_and(is_other)
            && spec.volumes().iter().any(|mount| mount.on_new_image == OnNewImage::Stop)
    }
}

impl Revision {
    /// Returns its spec without [`Self::later_volumes`].
    pub fn as_applied(&self) -> AppSpec {
        let mut spec = *self.spec.clone();
        spec.template.main.mounts.volumes.retain(|mount| !self.later_volumes.contains(&mount.name));
        spec.volume_sizes.retain(|name, _| !self.later_volumes.contains(name));
        spec
    }

    /// Returns whether replicas of another revision run the same program.
    pub fn runs_like(&self, number: RevisionNumber) -> bool {
        let same = |(first, last): &(RevisionNumber, RevisionNumber)| (*first..=*last).contains(&number);
        (self.runs_since..=self.number).contains(&number) || self.same_as.iter().any(same)
    }
}

fn without_volumes(spec: &AppSpec) -> AppSpec {
    spec.clone().with_template(|template| {
        let mounts = &mut template.main.mounts;
        let volumes = std::mem::take(&mut mounts.volumes);
        mounts.files.retain(|file| volumes.iter().all(|volume| volume.path != file.path));
    })
}

/// With policies the count stays, within the new bounds.
pub(super) fn next_wanted(scale: &Scale, before: u32) -> u32 {
    match scale {
        Scale::Fixed { replicas } => *replicas,
        Scale::Auto(bounds) => before.clamp(bounds.min, bounds.highest_max()),
    }
}
