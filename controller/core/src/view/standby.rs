//! An app's standby replicas: how many there are, what they save, and whether the app would gain from some.

use serde::Serialize;

use super::View;
use super::explain::Answer;
use crate::ids::AppId;
use crate::model::App;
use crate::placement::filters::{has_reached_max_per_node, out_of_service};
use crate::placement::measured::{UnusedMemoryFilter, limit_warning, placed_resources};
use crate::plan::standby::{missing, refill_obstacle, target};
use crate::state::app::AppStatus;
use crate::state::replica::{Replica, ReplicaRole};
use bellows_types::app::{Scale, StandbyMode};
use bellows_types::reason::count;
use bellows_types::report::StandbyState;
use bellows_types::units::{Bytes, Millis};

/// Standby is suggested from this start time on. A wake takes up to a tenth of it.
const SLOW_START: Millis = Millis(200);
/// From this time on, `explain` says what a start in the background waits for.
const LONG_START: Millis = Millis(10_000);
/// From this time on, an app with such a start is not shown as settled.
const STUCK_START: Millis = Millis(30_000);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StandbyRow {
    /// `policy.standby`.
    pub declared: u32,
    /// A request wakes them.
    pub ready: u32,
    /// They start in the background, or wait for room to wake.
    pub preparing: u32,
    /// Memory that they reserve.
    pub reserved: Bytes,
    /// How much less they use than while they were awake.
    pub saved: Bytes,
    /// Under this leader.
    pub wakes: u64,
    /// From the first request of the latest wake until the beginning of its answer.
    pub wake_time: Option<Millis>,
}

impl StandbyRow {
    pub fn is_used(&self) -> bool {
        self.declared + self.ready + self.preparing > 0
    }
}

impl<'a> View<'a> {
    fn standby_replicas(&self, status: &'a AppStatus) -> impl Iterator<Item = &'a Replica> + use<'a> {
        let state = self.state();
        let replicas = status.standby.replicas.iter().filter_map(move |id| state?.replicas.get(*id));
        replicas.filter(|replica| replica.counts().standby > 0)
    }

    pub(super) fn standby_row(&self, declared: &App) -> StandbyRow {
        let mut row = StandbyRow {
            declared: declared.current.spec.standby().map_or(0, |policy| policy.replicas),
            ..StandbyRow::default()
        };
        let Some(status) = self.app_status(declared.id) else { return row };
        for replica in self.standby_replicas(status) {
            *if replica.is_wakeable() { &mut row.ready } else { &mut row.preparing } += 1;
            row.reserved += replica.resources.memory;
            row.saved += replica.standby.as_ref().map_or(Bytes(0), |standby| standby.report.saved);
        }
        // A new leader has seen no wake, but the agents still know the latest one of each replica.
        let all = status.standby.replicas.iter().filter_map(|id| self.state()?.replicas.get(*id));
        let reported = || all.filter_map(|replica| replica.standby.as_ref()?.report.wake_time).max();
        StandbyRow { wakes: status.standby.wakes, wake_time: status.standby.wake_time.or_else(reported), ..row }
    }

    /// Returns how long a new replica takes until its first answer, or until it is ready if that is all that was measured.
    pub(super) fn start_time(&self, status: &AppStatus) -> Option<Millis> {
        status.start_time.map(|_| crate::autoscale::evaluate::time_to_first_answer(status))
    }

    /// Returns whether starts in the background crash, or do not get ready.
    pub(super) fn is_standby_failing(&self, status: &'a AppStatus) -> bool {
        let is_stuck = |replica: &Replica| !replica.observed.ready && replica.observed.running_for >= STUCK_START;
        status.standby.crash_delay.is_pending(self.now()) || self.standby_replicas(status).any(is_stuck)
    }

    /// Returns what `--wait` still waits for. It waits for room only while other starts in the background take it.
    pub(super) fn unsettled_standby(&self, app: AppId) -> Option<String> {
        let (cluster, status) = self.cluster().zip(self.app_status(app))?;
        let is_done = |replica: &&Replica| replica.standby_state() == Some(StandbyState::SwappedOut);
        let done = u32::try_from(self.standby_replicas(status).filter(is_done).count()).unwrap_or(u32::MAX);
        let is_full = status.standby.lacks_room && !status.standby.awaits_other_starts;
        let expected = status.counts.standby + if is_full { 0 } else { missing(&cluster, app) };
        (done < expected).then(|| format!("{done} of {expected} replicas are in standby"))
    }

    pub(super) fn explain_standby(&self, declared: &App, status: &'a AppStatus) -> Option<Answer> {
        let Some(policy) = declared.current.spec.standby() else { return self.suggest_standby(declared, status) };
        let (cluster, row) = (self.cluster()?, self.standby_row(declared));
        let mode = if policy.mode == StandbyMode::Frozen { "frozen" } else { "running" };
        let answer = format!(
            "{} of {} in standby ({mode}), {} preparing; they reserve {} and save {}",
            row.ready, row.declared, row.preparing, row.reserved, row.saved
        );
        let mut facts = Vec::new();
        let start = self.start_time(status).map(|time| format!("a cold start takes {time}"));
        let wake = row.wake_time.map(|time| {
            format!("the latest of {} took {time} until the answer began", count(row.wakes.max(1), "wake", "wakes"))
        });
        facts.extend(start.into_iter().chain(wake));
        let declares = declared.serving().spec.resources().memory;
        let needs = placed_resources(&cluster, declared.id, declared.serving()).memory;
        if needs > declares {
            facts.push(format!("a replica needs {needs} after its start, and new ones are placed by that instead of the declared {declares}"));
        }
        let target = target(&cluster, declared.id);
        if target < row.declared && !cluster.is_paused(declared) {
            facts.push(format!("the replicas in service leave {target} of policy.max for the standby"));
        }
        facts.extend(self.refill_fact(declared, status));
        let problem = |replica: &Replica| {
            let report = &replica.standby.as_ref()?.report;
            let warning =
                limit_warning(&declared.serving().spec, report).filter(|_| replica.role == ReplicaRole::Current);
            Some(format!("{}: {}", replica.id, warning.as_ref().or(report.problem.as_ref())?))
        };
        facts.extend(self.standby_replicas(status).filter_map(problem));
        facts.extend(self.standby_replicas(status).filter_map(long_start_fact));
        let saves_nothing = |replica: &Replica| {
            let report = replica.standby.as_ref().map(|standby| &standby.report);
            report.is_some_and(|report| {
                report.state == StandbyState::SwappedOut && report.saved.0 < replica.observed.used.memory.0 / 4
            })
        };
        if let Some(replica) = self.standby_replicas(status).find(|replica| saves_nothing(replica)) {
            let (id, node) = (replica.id, self.node_name(replica.node));
            facts.push(format!("{id} saves little memory: either it keeps using it, or {node} has no free swap (run `bellows doctor` there)"));
        }
        facts.extend(awaited_starts_fact(declared, status));
        Some(Answer::new("What is in standby?", answer, facts))
    }

    fn refill_fact(&self, declared: &App, status: &AppStatus) -> Option<String> {
        let cluster = self.cluster()?;
        let missing = Some(missing(&cluster, declared.id)).filter(|missing| *missing > 0)?;
        let obstacle = refill_obstacle(&cluster, declared).map(str::to_owned);
        let why = match obstacle.or_else(|| cluster.volume_obstacle(declared.id, &declared.serving().spec)) {
            Some(obstacle) => obstacle,
            None if status.standby.lacks_room => self.unplaced_start_cause(declared, status)?,
            None => format!("the next one starts in {}", status.standby.refill_at - self.now()),
        };
        Some(format!("{missing} missing: {why}"))
    }

    /// Returns why the latest start in the background found no node.
    fn unplaced_start_cause(&self, declared: &App, status: &AppStatus) -> Option<String> {
        let (cluster, spec) = (self.cluster()?, &declared.serving().spec);
        let nodes = || cluster.state.nodes().map(|(node, _)| node);
        let usable = || nodes().filter(|node| out_of_service(&cluster, *node, spec).is_none());
        let cause = if usable().next().is_none() {
            "no node is in service and meets the app's constraints (`bellows nodes`)".to_owned()
        } else if usable().all(|node| has_reached_max_per_node(&cluster, declared.id, node, spec)) {
            "every node that the app may use has reached `max_per_node`, which counts standby replicas".to_owned()
        } else if status.standby.awaits_other_starts {
            "no node has capacity to start a standby replica yet; recent starts in the background may still free some"
                .to_owned()
        } else {
            let expected =
                UnusedMemoryFilter::for_background(&cluster, declared.id, declared.serving()).expected_memory;
            let expected = expected.map(|memory| format!(", and {memory} of unused memory beside the node's margin"));
            let which = if spec.spread.is_some() { "that its `spread` allows" } else { "that the app may use" };
            format!(
                "no node {which} has capacity to start a standby replica, which needs the full reservation{}",
                expected.unwrap_or_default()
            )
        };
        Some(cause)
    }

    fn suggest_standby(&self, declared: &App, status: &AppStatus) -> Option<Answer> {
        let spec = &declared.current.spec;
        let is_suited =
            matches!(spec.scale, Scale::Auto(_)) && !spec.ports().is_empty() && status.standby.awaited_starts > 0;
        let start = self.start_time(status).filter(|start| is_suited && *start >= SLOW_START)?;
        let starts = count(status.standby.awaited_starts, "start", "starts");
        let answer = format!(
            "yes: requests have waited for {starts}, and a cold start takes {start}. With `standby: 1` in the policy, a request wakes a started replica in milliseconds"
        );
        Some(Answer::new("Would standby replicas help?", answer, Vec::new()))
    }
}

fn long_start_fact(replica: &Replica) -> Option<String> {
    let (id, time) = (replica.id, replica.observed.running_for);
    let why = match replica.observed.ready {
        true => "it still uses CPU, or has not answered its warm-up request".to_owned(),
        false => format!("it is not ready (`bellows explain {id}`)"),
    };
    let is_long = replica.standby_state() == Some(StandbyState::Starting) && time >= LONG_START;
    is_long.then(|| format!("{id} has been preparing for {time}: {why}"))
}

/// Advises a higher `policy.standby` only if the app may have one.
fn awaited_starts_fact(declared: &App, status: &AppStatus) -> Option<String> {
    let Scale::Auto(bounds) = &declared.current.spec.scale else { return None };
    let starts = count(Some(status.standby.awaited_starts).filter(|starts| *starts > 0)?, "start", "starts");
    let may_grow = bounds.min + bounds.standby.replicas < bounds.max
        && !declared.current.spec.template.main.mounts.has_one_writer();
    let advice = if may_grow { "a higher `policy.standby` covers larger bursts; " } else { "" };
    Some(format!(
        "requests have still waited for {starts}; {advice}`bellows events` shows whether standby replicas were missing"
    ))
}

/// Describes a replica's standby for `bellows explain ID`.
pub(super) fn replica_facts(replica: &Replica) -> Vec<String> {
    let Some(standby) = replica.standby.as_deref() else { return Vec::new() };
    let report = &standby.report;
    let state = match report.state {
        StandbyState::Starting => {
            "it starts in the background, and is swapped out when it has loaded its app".to_owned()
        }
        StandbyState::SwappingOut => "its memory is being moved to swap; a request wakes it".to_owned(),
        StandbyState::SwappedOut => {
            format!("it reserves {} and saves {}; a request wakes it", report.reserved.memory, report.saved)
        }
        StandbyState::WaitingForRoom => "its node is freeing the capacity to wake it".to_owned(),
        StandbyState::WaitingForStops => "it wakes when other replicas on its node have stopped".to_owned(),
        StandbyState::NoRoom => "its node has no capacity to wake it".to_owned(),
        StandbyState::Awake => "it is awake".to_owned(),
    };
    let wake = report.wake_time.map(|time| format!("its latest wake took {time} until the answer began"));
    [format!("standby: {state}")].into_iter().chain(wake).chain(report.problem.clone()).collect()
}
