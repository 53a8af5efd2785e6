//! One replica as an ingress sees it: its load, its share while it is new, its failures.

use super::balancer::DeclineReason;
use super::eligibility::BackendOrigin;
use super::outliers::{ReplicaHealth, pause};
use super::route_table::RoutedApp;
use super::update::Owner;
use super::wake::{WAKE_TIMEOUT, WakeProgress};
use crate::ids::ReplicaId;
use crate::units::{Millis, Timestamp};

/// After this many failed connections in a row, a replica is avoided for a while.
const MAX_FAILED_CONNECTIONS: u32 = 3;
/// Requests for a new revision's replica that has answered nothing. One would not tell a hang from a long request.
const TEST_REQUESTS: u32 = 3;
/// Delay before an unreachable replica is tried again. One that is about to listen needs about as long.
const RECONNECT_DELAY: Millis = Millis(5);
/// The owner of a full replica reports when there is room. If that message is lost, the replica is tried again after this delay.
const RECHECK_DELAY: Millis = Millis(1_000);
/// How long the number of other ingresses' requests counts. Without this limit, a replica that was busy once would never be chosen again, and
/// its number never be updated.
const MAX_COUNT_AGE: Millis = Millis(250);
/// Smallest share of a new replica, in thousandths. Without it the replica would never get a first request.
const MIN_SLOW_START_SHARE: u64 = 100;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    pub replica: ReplicaId,
    pub owner: Owner,
    /// Only known for local replicas, like `address`.
    pub attempt: u32,
    pub address: String,
    pub(super) origin: Option<BackendOrigin>,
    /// It belongs to another app, or has outdated data.
    pub(super) excluded: bool,
    pub(super) ready: bool,
    pub(super) parked: bool,
    /// A request may wake it. `parked` is set too.
    pub(super) standby: bool,
    pub(super) wake: WakeProgress,
    /// Requests that this ingress has in the replica. For a local replica these and the next are all.
    pub(super) own_requests: u32,
    /// Requests that earlier ingress processes of this node still have in a local replica.
    pub(super) earlier_requests: u32,
    /// Requests of other ingresses, as the owner reported last. Zero for a local replica.
    other_requests: u32,
    counted_at: Timestamp,
    /// The autoscaler does not need this replica any more.
    pub(super) surplus: bool,
    /// See `LocalReplica::trial`.
    pub(super) trial: bool,
    /// The leader has named it as a replica for requests.
    pub(super) routed: bool,
    /// Number of the latest request that was sent to the replica.
    pub(super) last_chosen: u64,
    /// The owner declined a request: the replica is not tried before this time.
    pub(super) retry_at: Option<Timestamp>,
    /// Why it has declined a request, until it accepts one or becomes ready again.
    pub(super) last_decline: Option<DeclineReason>,
    /// When its latest request ended.
    pub(super) last_request: Option<Timestamp>,
    /// When this attempt first responded to this ingress.
    first_answer: Option<Timestamp>,
    /// Requests that wait for that first response.
    sent_while_new: u32,
    ready_since: Option<Timestamp>,
    /// See `RoutedReplica::is_canary`.
    pub(super) is_canary: bool,
    pub(super) health: ReplicaHealth,
    failed_connections: u32,
    /// How often in a row it was avoided because no connection reached it, and until when.
    times_unreachable: u32,
    unreachable_until: Option<Timestamp>,
    /// Removed replicas stay known until their last request has ended.
    removed: bool,
}

impl Backend {
    pub(super) fn new(replica: ReplicaId, owner: Owner) -> Self {
        Self {
            replica,
            owner,
            attempt: 0,
            address: String::new(),
            origin: None,
            excluded: false,
            ready: false,
            parked: false,
            standby: false,
            wake: WakeProgress::NotRequested,
            own_requests: 0,
            earlier_requests: 0,
            other_requests: 0,
            counted_at: Timestamp(0),
            surplus: false,
            trial: false,
            routed: false,
            last_chosen: 0,
            retry_at: None,
            last_decline: None,
            last_request: None,
            first_answer: None,
            sent_while_new: 0,
            ready_since: None,
            is_canary: false,
            health: ReplicaHealth::default(),
            failed_connections: 0,
            times_unreachable: 0,
            unreachable_until: None,
            removed: false,
        }
    }

    /// Returns the number of requests in the replica, as far as this ingress knows.
    pub fn in_flight(&self, now: Timestamp) -> u32 {
        let others = if now - self.counted_at < MAX_COUNT_AGE { self.other_requests } else { 0 };
        self.counted_requests().saturating_add(others)
    }

    /// Returns the requests that count against the limit.
    pub(super) fn counted_requests(&self) -> u32 {
        self.own_requests.saturating_add(self.earlier_requests)
    }

    /// Tells whether a request may be sent. Requests of other ingresses do not count against the limit: their number is outdated once
    /// `retry_at` has passed, and the owner declines what is too much.
    pub(super) fn accepts(&self, now: Timestamp, limit: Option<u32>) -> bool {
        self.is_in_rotation() && !self.is_backing_off(now) && self.is_below(limit)
    }

    pub(super) fn is_backing_off(&self, now: Timestamp) -> bool {
        self.retry_at.is_some_and(|at| at > now)
    }

    pub(super) fn is_below(&self, limit: Option<u32>) -> bool {
        limit.is_none_or(|limit| self.counted_requests() < limit)
    }

    /// Tells whether a request may wait for the replica's wake.
    ///
    /// The agent reports a replica as only parked while it frees memory for the wake. Further requests join that wake, because
    /// another one would need more memory. They do so only briefly: a replica that is about to stop is reported the same way.
    pub(super) fn can_wake(&self, now: Timestamp) -> bool {
        let is_waking = self.own_requests > 0 && self.wake.since().is_some_and(|since| now - since < WAKE_TIMEOUT);
        self.ready && self.parked && !self.excluded && (self.standby || is_waking)
    }

    /// Takes in a report about the replica. Returns whether a local one has entered standby with requests.
    pub(super) fn set_standby(&mut self, now: Timestamp, standby: bool) -> bool {
        let was_standby = std::mem::replace(&mut self.standby, standby);
        if was_standby || !standby {
            return false;
        }
        // It has loaded its app, so the time of its next answer is not part of a start.
        self.first_answer.get_or_insert(now);
        let has_requests = self.own_requests > 0 && self.owner == Owner::Local;
        self.wake = if has_requests { WakeProgress::Since(now) } else { WakeProgress::NotRequested };
        has_requests
    }

    /// Starts to measure a wake, before a request is counted. Returns whether it is the first request in a local standby replica.
    ///
    /// The measurement starts again if all earlier requests have left without an answer.
    pub(super) fn begin_wake(&mut self, now: Timestamp) -> bool {
        let is_first = self.own_requests == 0 && self.owner == Owner::Local;
        if is_first && (self.standby || self.measures_wake()) {
            self.wake = WakeProgress::Since(now);
        }
        is_first && self.standby
    }

    /// Tells whether a request has asked for a wake, and the replica has not answered since.
    pub fn measures_wake(&self) -> bool {
        self.wake.since().is_some()
    }

    /// Returns whether this answer is the first after a wake.
    pub(super) fn end_wake(&mut self, now: Timestamp) -> bool {
        let Some(since) = self.wake.since().filter(|_| !self.parked) else { return false };
        self.wake = WakeProgress::Took(now - since);
        true
    }

    /// Marks a remote replica as awake. Without a leader, no report would do so.
    pub(super) fn admitted_by_owner(&mut self) {
        if self.standby && self.owner != Owner::Local {
            self.standby = false;
            self.parked = false;
        }
    }

    /// A trial replica gets requests only once the leader routes to it.
    pub(super) fn is_released(&self) -> bool {
        self.routed || !self.trial
    }

    pub(super) fn serves(&self) -> bool {
        self.is_in_rotation() && self.is_released()
    }

    /// Tells whether it gets a request in its turn, however busy it is. A replica that hangs stays busy, and would
    /// never be judged.
    pub(super) fn needs_test(&self) -> bool {
        self.health.is_retest_due
            || (self.is_canary && self.first_answer.is_none() && self.own_requests < TEST_REQUESTS)
    }

    pub(super) fn is_in_rotation(&self) -> bool {
        self.ready && !self.parked && !self.excluded
    }

    pub(super) fn set_attempt(&mut self, attempt: u32) {
        if std::mem::replace(&mut self.attempt, attempt) != attempt {
            self.first_answer = None;
            self.wake = WakeProgress::NotRequested;
        }
    }

    /// Counts a request of this ingress's own clients.
    pub(super) fn request_sent(&mut self, now: Timestamp) {
        self.health.is_retest_due = false;
        if self.health.is_outlier() && self.health.is_probe_due(now) {
            self.health.probe_sent(now);
        }
        self.sent_while_new = self.unanswered_while_new() + u32::from(self.first_answer.is_none());
        self.own_requests += 1;
    }

    /// Returns whether the request has spent most of its time before the replica's first response.
    pub(super) fn responded(&mut self, now: Timestamp, sent_at: Timestamp) -> bool {
        let is_first = self.first_answer.is_none_or(|first| first - sent_at > now - first);
        self.first_answer.get_or_insert(now);
        self.last_decline = None;
        self.sent_while_new = 0;
        is_first
    }

    /// Returns an upper bound, because requests that end without a response are not told apart.
    pub(super) fn unanswered_while_new(&self) -> u32 {
        self.sent_while_new.min(self.own_requests)
    }

    /// Excludes nothing while the app is not known: other nodes may forward requests before this agent has reached a leader.
    pub(super) fn check_origin(&mut self, app: Option<&RoutedApp>) {
        self.excluded = app.zip(self.origin.as_ref()).is_some_and(|(app, origin)| !app.may_use(origin));
    }

    pub(super) fn is_unreachable(&self, now: Timestamp) -> bool {
        self.unreachable_until.is_some_and(|until| until > now)
    }

    /// Takes in a report about the replica. It may accept requests again that it declined before.
    pub(super) fn set_state(&mut self, now: Timestamp, ready: bool, parked: bool) {
        if ready && !self.ready {
            self.ready_since = Some(now);
            self.last_decline = None;
            self.failed_connections = 0;
            self.unreachable_until = None;
        }
        (self.ready, self.parked, self.retry_at, self.removed) = (ready, parked, None, false);
    }

    pub(super) fn remove(&mut self) {
        (self.ready, self.removed) = (false, true);
    }

    /// Tells whether the replica is removed and its last request has ended.
    pub(super) fn is_drained(&self) -> bool {
        self.removed && self.own_requests == 0
    }

    pub(super) fn declined(&mut self, now: Timestamp, reason: DeclineReason) {
        let delay = match reason {
            DeclineReason::Full(count) => {
                self.set_total(now, count);
                RECHECK_DELAY
            }
            // The agent's report has arrived just after the timeout.
            DeclineReason::NotWoken if self.is_in_rotation() => return,
            DeclineReason::Parked | DeclineReason::NotWoken => RECHECK_DELAY,
            DeclineReason::Unreachable | DeclineReason::NoLink(_) => {
                self.connection_failed(now);
                RECONNECT_DELAY
            }
        };
        self.last_decline = Some(reason);
        self.retry_at = Some(now + delay);
    }

    /// The owner reported room after it had declined a request.
    pub(super) fn reopened(&mut self) {
        self.retry_at = None;
        self.other_requests = self.other_requests.saturating_sub(1);
    }

    /// Takes in the owner's count of all requests in the replica.
    pub(super) fn set_total(&mut self, now: Timestamp, count: u32) {
        self.counted_at = now;
        self.last_decline = None;
        self.other_requests = if self.owner == Owner::Local { 0 } else { count.saturating_sub(self.own_requests) };
    }

    /// Returns the load in thousandths of a request. Requests count more in a replica that is still in its slow start.
    pub(super) fn weighted_load(&self, now: Timestamp, slow_start: Millis) -> u64 {
        u64::from(self.in_flight(now)) * 1_000_000 / self.slow_start_share(now, slow_start)
    }

    fn slow_start_share(&self, now: Timestamp, slow_start: Millis) -> u64 {
        let age = self.ready_since.map_or(Millis(0), |since| now - since);
        if age >= slow_start {
            return 1_000;
        }
        (age.0 * 1_000 / slow_start.0.max(1)).clamp(MIN_SLOW_START_SHARE, 1_000)
    }

    pub(super) fn was_reached(&mut self) {
        self.failed_connections = 0;
        self.times_unreachable = 0;
    }

    /// No limit applies to the number of such replicas, because a failed node can have most of them.
    fn connection_failed(&mut self, now: Timestamp) {
        self.failed_connections += 1;
        if self.failed_connections >= MAX_FAILED_CONNECTIONS {
            self.failed_connections = 0;
            self.unreachable_until = Some(now + pause(self.times_unreachable));
            self.times_unreachable = self.times_unreachable.saturating_add(1);
        }
    }
}
