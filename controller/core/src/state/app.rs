//! What the leader knows of one app beyond its declaration.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::Serialize;

use super::backoff::CrashBackoff;
use super::calls::CallerNeeds;
use super::crashes::CrashLoopEnd;
use super::outcomes::AppOutcomes;
use super::rebalance::AppMoves;
use super::rejections::Rejections;
use super::release_check::ReleaseCheck;
use super::replica::ReplicaCounts;
use super::replica_index::ReplicaIndex;
use super::requests::RequestCounts;
use super::rollout::RolloutProgress;
use super::routes::{PublishedApp, RouteTable};
use super::scaling::ScalingState;
use super::standby::AppStandby;
use super::trial::TrialStatus;
use crate::ids::{AppId, NodeId, ReplicaId, RevisionNumber, SessionId};
use crate::model::TerminatedReplica;
use bellows_types::ExitStatus;
use bellows_types::app::{DockerHealth, DockerState};
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use bellows_types::volume::HeldLayer;

/// Outlives the declaration while replicas of a removed app run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct AppStatus {
    /// Empty when the app was removed before this leader's time.
    pub name: String,
    /// Empty if `name` is.
    pub tenant: String,
    /// From SIGTERM to SIGKILL.
    pub stop_grace: Millis,
    /// The longest of its kept revisions.
    pub longest_stop_grace: Millis,
    /// A parked replica that stays busy is stopped after this time.
    pub drain_deadline: Millis,
    /// See `succession::revision_that_stays`.
    pub keeps_old_ports: bool,
    /// The `VOLUME`s of the image of an app that an earlier release has stored.
    pub image_folders: Vec<String>,
    /// The cluster had no nodes when these became known, as after `bellows restore --new-servers`.
    pub is_on_new_servers: bool,
    /// The stored layer for which a replica was last replaced, and the session of its agent. That is tried only once.
    pub returned_to: Option<(HeldLayer, SessionId)>,
    /// See `AppSpec::takes_jobs`.
    pub is_worker: bool,
    /// Its replicas when `drain_deadline` was lowered. A stopping one stays here until the leader has sent its agent the new stop order.
    pub stops_to_shorten: BTreeSet<ReplicaId>,
    /// All replicas, also lost ones.
    pub replicas: ReplicaIndex,
    pub per_node: BTreeMap<NodeId, u32>,
    /// Of these, the ones that are outdated or retiring. They do not count for the spread of new replicas.
    pub leaving_per_node: BTreeMap<NodeId, u32>,
    pub counts: ReplicaCounts,
    /// For each number of requests above zero, how many replicas have that many.
    pub replicas_by_requests: BTreeMap<u64, u64>,
    pub retiring: BTreeSet<ReplicaId>,
    /// Oldest first.
    pub terminated: VecDeque<TerminatedReplica>,
    pub requests: RequestCounts,
    /// From the start of a process until it is ready. It follows a slower start at once, and faster ones gradually.
    pub start_time: Option<Millis>,
    /// The replica that last lost a process for lack of memory, and when.
    pub last_oom_kill: Option<(ReplicaId, bellows_types::Timestamp, bellows_types::Reason)>,
    /// What subscribed ingresses know; none without subscribers.
    pub routes: Option<Box<RouteTable>>,
    /// Replicas that agents may start without an order, with their nodes.
    #[serde(serialize_with = "crate::pairs::serialize")]
    pub allowances: BTreeMap<ReplicaId, NodeId>,
    /// What every ingress knows of the app's routes.
    pub published: Option<PublishedApp>,
    /// The replicas that every ingress knows.
    pub fallback: Vec<bellows_types::app::FallbackReplica>,
    /// Replicas that served when their node was lost, and are not replaced yet.
    pub last_resorts: BTreeSet<ReplicaId>,
    /// Their `Replica::is_last_resort`. `None` after one was added.
    pub uses_last_resorts: Option<bool>,
    /// Present when policies decide the count.
    pub scaling: Option<ScalingState>,
    /// The apps of its tenant that it has called, each with the time of the last call. Time without demand does not
    /// count.
    pub callees: BTreeMap<AppId, Timestamp>,
    pub callers: CallerNeeds,
    pub backoff: CrashBackoff,
    pub last_crash_loop: Option<CrashLoopEnd>,
    /// The latest replica that has ended crashed without ever being ready.
    pub failed_start: Option<(RevisionNumber, ExitStatus)>,
    pub trial: TrialStatus,
    #[serde(skip)]
    pub release: ReleaseCheck,
    #[serde(skip)]
    pub outcomes: AppOutcomes,
    /// Replicas that fail more than their siblings, or that an operator has restarted.
    #[serde(serialize_with = "crate::pairs::serialize")]
    pub to_replace: BTreeMap<ReplicaId, bellows_types::Reason>,
    pub standby: AppStandby,
    pub memory: super::memory::AppMemory,
    pub moves: AppMoves,
    /// First revisions of the serving and of the newest program, to notice when either changes.
    pub runs_since: (RevisionNumber, RevisionNumber),
    /// Replicas that get fewer requests, so that they become idle.
    pub surplus: BTreeSet<ReplicaId>,
    /// Replicas that may run on nodes which have not reported to this leader: the wanted count when it began.
    pub assumed: u32,
    pub unplaced: Option<Unplaced>,
    /// Number of current replicas when an outdated one was last evicted to make room. More must exist before the next eviction.
    pub evicted_at: Option<u32>,
    /// An event announced the current rollout.
    pub rollout_announced: bool,
    pub rollout: Option<RolloutProgress>,
    /// The last revision proposed to Raft as working.
    pub recorded_good: u32,
    /// Keys of the volumes in its kept revisions.
    pub volumes: BTreeSet<String>,
    /// Some of its replicas are discarded, and may need a stop order.
    pub has_discarded: bool,
    /// Its active runs when it last changed.
    pub runs: BTreeSet<AppId>,
    /// For a run: the app that it belongs to.
    pub run_of: Option<AppId>,
    /// Set until that step is committed.
    pub run_step_proposed_at: Option<Timestamp>,
    /// The replica that has last reported a warning.
    pub warned: Option<ReplicaId>,
    pub opened: OpenedPorts,
}

/// What the replicas of a service with `like_docker` have reported since it was started, or since this leader leads.
#[derive(Clone, Debug, Default, Serialize)]
pub struct OpenedPorts {
    pub ports: BTreeSet<u16>,
    pub was_healthy: bool,
}

impl OpenedPorts {
    /// Returns whether the state has something new.
    pub fn add(&mut self, state: &DockerState) -> bool {
        let before = (self.ports.len(), self.was_healthy);
        self.ports.extend(&state.ports);
        self.was_healthy |= state.health == Some(DockerHealth::Healthy);
        before != (self.ports.len(), self.was_healthy)
    }
}

impl AppStatus {
    /// Returns whether a replica of the serving revision has crashed, in service or in standby.
    pub fn has_crashed(&self) -> bool {
        self.backoff.delay.level + self.standby.crash_delay.level > 0
    }

    /// Returns whether a replica of the serving revision waits to be replaced after a crash, in service or in standby.
    pub fn is_backing_off(&self, now: Timestamp) -> bool {
        self.backoff.delay.is_pending(now) || self.standby.crash_delay.is_pending(now)
    }

    /// Makes the newest revision the one that the next revision is compared with.
    pub fn accept_release(&mut self) {
        let check = std::mem::take(&mut self.release);
        if check.totals.requests > 0 {
            self.outcomes.of_good_revision = check.latest;
        }
    }

    pub fn note_start(&mut self, took: Millis) {
        let earlier = self.start_time.unwrap_or(took);
        self.start_time = Some(took.max(Millis((3 * earlier.0 + took.0) / 4)));
    }

    /// Returns how many replicas on a node are not outdated or retiring.
    pub fn staying_on(&self, node: NodeId) -> u32 {
        self.per_node.get(&node).map_or(0, |replicas| self.without_leaving(node, *replicas))
    }

    /// The same for each node that the app uses.
    pub fn staying_per_node(&self) -> impl Iterator<Item = (NodeId, u32)> {
        self.per_node.iter().map(|(node, replicas)| (*node, self.without_leaving(*node, *replicas)))
    }

    fn without_leaving(&self, node: NodeId, replicas: u32) -> u32 {
        replicas.saturating_sub(self.leaving_per_node.get(&node).copied().unwrap_or(0))
    }

    /// Returns the requests in all replicas, counting at most `each` for one.
    pub fn requests_up_to(&self, each: u64) -> u64 {
        self.replicas_by_requests.iter().map(|(requests, replicas)| each.min(*requests) * replicas).sum()
    }

    fn move_between_request_counts(&mut self, before: u64, after: u64) {
        if after > 0 {
            *self.replicas_by_requests.entry(after).or_default() += 1;
        }
        match self.replicas_by_requests.get_mut(&before) {
            Some(replicas) if *replicas > 1 => *replicas -= 1,
            _ => drop(self.replicas_by_requests.remove(&before)),
        }
    }

    /// Replaces what one replica on `node` adds to the counts.
    pub fn update_counts(&mut self, node: NodeId, before: &ReplicaCounts, after: &ReplicaCounts) {
        self.counts.replace(before, after);
        self.move_between_request_counts(before.in_flight, after.in_flight);
        match (before.leaving(), after.leaving()) {
            (0, 1) => *self.leaving_per_node.entry(node).or_default() += 1,
            (1, 0) => {
                let left = self.leaving_per_node.get_mut(&node).map_or(0, |count| {
                    *count -= 1;
                    *count
                });
                if left == 0 {
                    self.leaving_per_node.remove(&node);
                }
            }
            _ => {}
        }
    }
}

/// Replicas that no node can take. Reported, not treated as an error.
#[derive(Clone, Debug, Serialize)]
pub struct Unplaced {
    pub count: u32,
    /// Only the trial replica of a new revision is missing.
    pub trial: bool,
    pub since: Timestamp,
    /// Nodes that rejected them, summed over all filters.
    pub rejected_nodes: u32,
    /// One sentence, with what would help most.
    pub text: String,
    /// What `text` sums up, unless a volume is the obstacle. On a large cluster its counts may be out of date.
    #[serde(skip)]
    pub rejections: Option<Rejections>,
}
