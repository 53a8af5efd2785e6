//! The workload with jobs, migrations, dependencies and recreating releases. Its invariants use what programs have really done.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::input::{Request, RunRequest};
use bellows_core::model::runs::{RunOutcome, RunTrigger};
use bellows_core::view::settled::Settled;
use bellows_types::app::{BeforeRelease, JobSchedule, JobSpec, Overlap, RunLimits};
use bellows_types::{AppId, AppSpec, ExitStatus, Millis, SpecDigest};

use super::client_workload::{RequestTarget, spec_of};
use super::event::{Attempt, ControllerIndex, RuntimeEvent, ServerIndex};
use super::simulation::Simulation;
use super::specs::find_spec;
use crate::random::RandomStream;

pub(crate) const JOB_SERVERS: u32 = 10;
/// Attempts on servers that were switched off, their retries, and the releases that wait for them.
pub(crate) const JOB_SETTLE_SECONDS: u64 = 600;
const NAMES: [&str; 6] = ["once", "dependent", "retrying", "scheduled", "migrating", "recreating"];
/// A third of the seeds also have these services, which follow Docker. `plain` depends on `seeder`, which exits.
const DOCKER_NAMES: [&str; 2] = ["seeder", "plain"];

pub(crate) struct JobWorkload {
    random: RandomStream,
    revision: u32,
    is_declared: bool,
    has_last_revisions: bool,
    has_docker: bool,
    /// How often the last revision of `seeder` has started.
    last_seeder_runs: u32,
    /// The programs that each run has started.
    started: BTreeMap<AppId, BTreeMap<Attempt, ServerIndex>>,
    /// Those that will return 0 unless they are stopped, and when.
    succeeding: BTreeMap<Attempt, u64>,
    succeeded_runs: BTreeSet<AppId>,
    /// Names of services that have had a replica.
    served: BTreeSet<String>,
    /// Of jobs and migrations. Each revision has its own.
    succeeded_images: BTreeSet<String>,
    /// The highest image tag of `recreating` that each server has run, in a replica or a migration.
    newest_tags: BTreeMap<ServerIndex, u32>,
}

impl JobWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            random: RandomStream::new(seed, "jobs"),
            revision: 0,
            is_declared: false,
            has_last_revisions: false,
            has_docker: RandomStream::new(seed, "docker").permille(333),
            last_seeder_runs: 0,
            started: BTreeMap::new(),
            succeeding: BTreeMap::new(),
            succeeded_runs: BTreeSet::new(),
            served: BTreeSet::new(),
            succeeded_images: BTreeSet::new(),
            newest_tags: BTreeMap::new(),
        }
    }

    fn all_names(&self) -> Vec<&'static str> {
        NAMES.into_iter().chain(DOCKER_NAMES.into_iter().filter(|_| self.has_docker)).collect()
    }

    fn next_spec(&mut self, name: &str) -> AppSpec {
        let base = |replicas| {
            AppSpec { name: name.to_owned(), ..spec_of(0, self.revision, replicas) }
                .with_image(format!("{name}:{}", self.revision))
        };
        let job = |limits, schedule| base(0).with_ports(Vec::new()).with_job(JobSpec { limits, schedule });
        let overlap = if self.random.permille(500) { Overlap::Skip } else { Overlap::Replace };
        let schedule =
            JobSchedule { cron: "* * * * *".to_owned(), time_zone: "UTC".to_owned(), overlap, skips_missed: false };
        let mut spec = match name {
            "once" => job(RunLimits::default(), None),
            "retrying" => job(RunLimits { retries: 2, deadline: Some(Millis(20_000)) }, None),
            "scheduled" => job(RunLimits::default(), Some(schedule)),
            "seeder" => {
                base(1).with_ports(Vec::new()).with_template(|template| template.like_docker = Some(Box::default()))
            }
            "plain" => {
                let mut spec = base(1).with_template(|template| template.like_docker = Some(Box::default()));
                spec.release.only_started = vec!["seeder".to_owned()];
                spec
            }
            _ => base(self.random.between(1, 5) as u32),
        };
        spec.release.recreates = name == "recreating";
        spec.release.depends_on.extend((name == "dependent").then(|| "once".to_owned()));
        spec.release.depends_on.extend((name == "plain").then(|| "seeder".to_owned()));
        if name == "migrating" || (spec.release.recreates && self.random.permille(500)) {
            spec.template.before_release =
                Some(BeforeRelease { args: vec!["migrate".to_owned()], ..BeforeRelease::default() });
        }
        spec
    }
}

fn recreated_tag(spec: &AppSpec) -> Option<u32> {
    spec.template.main.image.strip_prefix("recreating:")?.parse().ok()
}

impl Simulation {
    pub(crate) fn change_jobs(&mut self) {
        match self.jobs.random.below(30) as usize {
            _ if self.clients.open.contains_key(&RequestTarget::Jobs) => {}
            _ if !std::mem::replace(&mut self.jobs.is_declared, true) => self.apply_jobs(&self.jobs.all_names()),
            0 => self.apply_jobs(&NAMES[..2]),
            1 => {
                let run = RunRequest {
                    tenant: "default".to_owned(),
                    name: "dependent".to_owned(),
                    args: vec!["report".to_owned()],
                    ..RunRequest::default()
                };
                self.request(RequestTarget::Jobs, Request::StartRun(Box::new(run)));
            }
            index if index < NAMES.len() => self.apply_jobs(&[NAMES[index]]),
            6 if self.jobs.has_docker => self.apply_jobs(&DOCKER_NAMES),
            index @ 7..11 if self.jobs.has_docker => {
                let names = self.jobs.all_names();
                let name = names[self.jobs.random.below(names.len() as u64) as usize].to_owned();
                self.request(
                    RequestTarget::Jobs,
                    Request::SetStopped { tenant: "default".to_owned(), name, is_stopped: index < 9 },
                );
            }
            _ => {}
        }
    }

    pub(crate) fn start_seeder(&mut self, server: ServerIndex, attempt: Attempt, digest: SpecDigest) {
        let Some(spec) = self.specs.get(&digest).filter(|spec| spec.name == "seeder") else { return };
        let is_last =
            self.jobs.has_last_revisions && spec.template.main.image == format!("seeder:{}", self.jobs.revision);
        self.jobs.last_seeder_runs += u32::from(is_last);
        self.invariants.require(self.jobs.last_seeder_runs <= 1, 70, || {
            format!("{} runs again in {}", spec.template.main.image, attempt.0)
        });
        let fails = self.faults_active() && self.jobs.random.permille(300);
        let length = self.jobs.random.between(1, 12_000);
        self.schedule_runtime_event(
            server,
            length,
            RuntimeEvent::Exits { attempt, exit: ExitStatus::Code(fails.into()) },
        );
    }

    fn apply_jobs(&mut self, names: &[&str]) {
        self.jobs.revision += 1;
        let request = Request::apply(names.iter().map(|name| self.jobs.next_spec(name)));
        self.request(RequestTarget::Jobs, request);
    }

    /// Applies revisions whose programs succeed, once the cluster has recovered from the faults.
    pub(crate) fn apply_last_jobs(&mut self) {
        let has_recovered = self.clients.open.is_empty() && self.now > (self.options.fault_seconds + 60) * 1_000;
        if self.has_jobs() && has_recovered && !std::mem::replace(&mut self.jobs.has_last_revisions, true) {
            self.apply_jobs(&self.jobs.all_names());
        }
    }

    pub(crate) fn start_job(&mut self, server: ServerIndex, attempt: Attempt, run: AppId, digest: SpecDigest) {
        let Some(spec) = self.specs.get(&digest) else { return };
        if let Some(tag) = recreated_tag(spec) {
            let newest = self.jobs.newest_tags.entry(server).or_default();
            *newest = tag.max(*newest);
        }
        let Some(options) = spec.run_options() else { return };
        let started = self.jobs.started.entry(run).or_default();
        // No later leader can learn what a removed server has started.
        started.retain(|(earlier, _), server| earlier.fence == attempt.0.fence || !self.servers[*server].removed);
        started.insert(attempt, server);
        let is_within = started.len() <= 1 + options.limits.retries as usize;
        self.invariants.require(is_within, 59, || format!("run {run} of {} has started {started:?}", spec.name));
        let is_slow =
            self.faults_active() && self.jobs.random.permille(if spec.name == "scheduled" { 500 } else { 50 });
        let length = self.jobs.random.between(1, if is_slow { 90_000 } else { 5_000 });
        let fails = self.faults_active() && self.jobs.random.permille(300);
        self.jobs.succeeding.extend((!fails).then_some((attempt, self.now + length)));
        self.schedule_runtime_event(
            server,
            length,
            RuntimeEvent::Exits { attempt, exit: ExitStatus::Code(fails.into()) },
        );
    }

    pub(crate) fn end_job(&mut self, attempt: Attempt, run: AppId, digest: SpecDigest) {
        if self.jobs.succeeding.remove(&attempt) == Some(self.now) {
            self.jobs.succeeded_runs.insert(run);
            self.jobs.succeeded_images.insert(self.specs[&digest].template.main.image.clone());
        }
    }

    /// Checks a start order.
    pub(crate) fn check_release_rules(&mut self, leader: ControllerIndex, app: AppId, digest: SpecDigest) {
        let Some(view) = self.controllers[leader].core.view().cluster().filter(|_| self.has_jobs()) else { return };
        let Some(spec) = find_spec(view.model, app, digest) else { return };
        let migration = spec.template.before_release.as_ref().map(|_| spec.template.main.image.clone());
        let jobs = spec.release.depends_on.iter().filter(|name| *name != "seeder");
        for awaited in jobs.map(|job| spec.template.main.image.replace(&spec.name, job)).chain(migration) {
            let has_succeeded = self.jobs.succeeded_images.contains(&awaited);
            self.invariants.require(has_succeeded, 60, || {
                format!("{} starts before {awaited} has succeeded", spec.template.main.image)
            });
        }
        if let Some(tag) = recreated_tag(spec) {
            // No later leader can learn what a removed server has started.
            let known = self.jobs.newest_tags.iter().filter(|(server, _)| !self.servers[**server].removed);
            let newest = known.map(|(_, tag)| *tag).max().unwrap_or(0);
            self.invariants.require(tag >= newest, 68, || {
                format!("{} starts after tag {newest} has run", spec.template.main.image)
            });
        }
        if view.model.active_run(app).is_some_and(|run| run.trigger == RunTrigger::BeforeRelease) {
            let can_return = !self.jobs.served.contains(&spec.name)
                || view.model.app_named(spec).is_some_and(|owner| owner.is_on_trial());
            self.invariants.require(can_return, 22, || {
                format!("the migration of {} leaves no revision to return to", spec.template.main.image)
            });
        }
        self.jobs.served.extend(spec.run_options().is_none().then(|| spec.name.clone()));
        let is_exclusive = view.model.active_run(app).is_some_and(|run| run.trigger != RunTrigger::Command);
        let reached = self.servers.iter().filter(|server| server.node.is_some_and(|node| view.is_connected(node)));
        for (attempt, process) in reached.flat_map(|server| &server.runtime.processes) {
            let other = &self.specs[&process.spec];
            // An attempt that was given up may still be stopping on a node that has returned.
            let is_awaited = view.model.active_run(process.app).is_some_and(|run| run.awaits(attempt.0));
            let is_mixed = spec.name == "recreating"
                && other.template.main.image != spec.template.main.image
                && other.run_options().is_none();
            let conflicts = other.name == spec.name && (is_mixed || (is_exclusive && is_awaited));
            self.invariants.require(!conflicts, 61, || {
                format!("{} starts beside {} of {}", spec.template.main.image, attempt.0, other.template.main.image)
            });
        }
    }

    pub(crate) fn unsettled_jobs(&self, leader: ControllerIndex) -> Option<(u32, String)> {
        let view = self.controllers[leader].core.view();
        let mut wanted = 0;
        for app in self.controllers[leader].core.model().declared_apps() {
            let mut succeeded = app.runs.ended.iter().filter(|run| run.outcome() == Some(RunOutcome::Succeeded));
            if let Some(run) = succeeded.find(|run| !self.jobs.succeeded_runs.contains(&run.id)) {
                return Some((62, format!("{run:?}")));
            }
            let settled = view.settled(app.id, app.generation);
            if settled != Settled::Yes || !app.runs.active.is_empty() || !self.jobs.has_last_revisions {
                return Some((17, format!("{}: {settled:?}, with runs {:?}", app.current.spec.name, app.runs.active)));
            }
            wanted += if app.current.spec.name == "seeder" { 0 } else { app.wanted as usize };
        }
        if self.jobs.has_docker && self.jobs.last_seeder_runs == 0 {
            return Some((70, "the last revision of seeder has not run".to_owned()));
        }
        let running: usize = self.servers.iter().map(|server| server.runtime.processes.len()).sum();
        (running != wanted).then(|| (17, format!("{running} processes run, and {wanted} are wanted")))
    }
}
