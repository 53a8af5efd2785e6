//! Decides whether a replica is busy or idle. Idle: no request in flight, no open incoming connection, no data on outgoing ones,
//! CPU below the threshold, no busy mark.

use crate::config::AgentCoreConfig;
use crate::input::UsageCounters;
use crate::report::Activity;
use crate::units::{Bytes, CpuMilli, Millis, Permille, Resources, Timestamp};

/// Throttling is averaged over this time, so that one expensive request does not show as a problem.
const THROTTLING_WINDOW: Millis = Millis(5_000);

/// Activity of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ActivityTracker {
    /// CPU time in microseconds, oldest first. The first sample is the newest one that is at least a window old.
    cpu_samples: Vec<(Timestamp, u64)>,
    latest: UsageCounters,
    has_used_mark: bool,
    used: Resources,
    /// When the current window of throttling began, and the counter then.
    throttling_base: Option<(Timestamp, u64)>,
    /// In the last complete window.
    throttled: Permille,
    requests: u32,
    /// When a request last began or ended.
    last_request: Option<Timestamp>,
    /// Why the usage counters say busy; `None` when they say idle.
    usage_busy_reason: Option<String>,
    idle_since: Timestamp,
}

impl ActivityTracker {
    /// For an attempt that was launched now and has used no CPU yet.
    pub(crate) fn launched(now: Timestamp) -> Self {
        Self {
            cpu_samples: vec![(now, 0)],
            latest: UsageCounters::default(),
            has_used_mark: false,
            used: Resources::default(),
            throttling_base: None,
            throttled: Permille(0),
            requests: 0,
            last_request: None,
            usage_busy_reason: None,
            idle_since: now,
        }
    }

    /// For an attempt that was found running. It counts as busy until its CPU time was read twice.
    pub(crate) fn adopted(now: Timestamp) -> Self {
        let reason = "its CPU use has not been measured since the agent started".to_owned();
        Self { cpu_samples: Vec::new(), usage_busy_reason: Some(reason), ..Self::launched(now) }
    }

    /// Returns whether the replica changed between busy and idle, or took or released its busy mark.
    pub(crate) fn add_sample(&mut self, now: Timestamp, counters: UsageCounters, config: &AgentCoreConfig) -> bool {
        let was_busy = self.busy_reason().is_some();
        let mark_changed = counters.busy_mark != self.latest.busy_mark;
        let since_previous = self.cpu_samples.last().map_or(Millis(0), |(at, _)| now - *at);
        let base = self.base_sample(now, config.idle_window);
        self.cpu_samples.push((now, counters.cpu_us));
        self.has_used_mark |= counters.busy_mark;
        self.latest = counters;
        self.used.memory = counters.memory;
        self.measure_throttling(now);
        let cpu = self.measure_cpu(now, base);
        self.usage_busy_reason = self.evaluate(cpu, since_previous.max(config.idle_window), config);
        self.note_change(was_busy, now) || mark_changed
    }

    pub(crate) fn has_used_mark(&self) -> bool {
        self.has_used_mark
    }

    /// The replica counts as busy until the next sample.
    pub(crate) fn release_busy_mark(&mut self) {
        self.latest.busy_mark = false;
    }

    /// Returns whether the replica changed between busy and idle.
    pub(crate) fn set_requests(&mut self, now: Timestamp, requests: u32) -> bool {
        let was_busy = self.busy_reason().is_some();
        if std::mem::replace(&mut self.requests, requests) != requests {
            self.last_request = Some(now);
        }
        self.note_change(was_busy, now)
    }

    /// Notes the end of a request, which may have been too short to be seen in flight.
    pub(crate) fn note_request(&mut self, ended: Timestamp) {
        self.idle_since = self.idle_since.max(ended);
        self.last_request = self.last_request.max(Some(ended));
    }

    pub(crate) fn restart_idle_time(&mut self, now: Timestamp) {
        self.idle_since = now;
    }

    /// Returns the memory that the kernel cannot take from it without swap.
    pub(crate) fn needed_memory(&self) -> Bytes {
        self.latest.memory - self.latest.cache
    }

    pub(crate) fn last_request(&self) -> Option<Timestamp> {
        self.last_request
    }

    /// Returns whether it has a request or holds its busy mark. Unlike CPU use, that must never be interrupted.
    pub(crate) fn has_work(&self) -> bool {
        self.requests > 0 || self.latest.busy_mark
    }

    /// Returns the requests in flight, as counted by the ingress.
    pub(crate) fn requests(&self) -> u32 {
        self.requests
    }

    /// Returns `None` when the replica is idle.
    pub(crate) fn busy_reason(&self) -> Option<String> {
        self.busy_reason_with(self.requests)
    }

    pub(crate) fn busy_reason_with(&self, requests: u32) -> Option<String> {
        match requests {
            0 => self.usage_busy_reason.clone(),
            requests => Some(format!("{requests} requests are in flight")),
        }
    }

    pub(crate) fn activity(&self, now: Timestamp) -> Activity {
        match (self.requests, &self.usage_busy_reason) {
            (0, None) => Activity::Idle { duration: now - self.idle_since },
            (requests, _) => Activity::Busy { requests },
        }
    }

    pub(crate) fn used(&self) -> Resources {
        self.used
    }

    /// Returns the beginning of the time over which the CPU in [`Self::used`] is averaged.
    pub(crate) fn cpu_measured_since(&self) -> Timestamp {
        self.cpu_samples.first().map_or(Timestamp(0), |(at, _)| *at)
    }

    pub(crate) fn throttled(&self) -> Permille {
        self.throttled
    }

    pub(crate) fn latest(&self) -> &UsageCounters {
        &self.latest
    }

    fn note_change(&mut self, was_busy: bool, now: Timestamp) -> bool {
        let is_busy = self.busy_reason().is_some();
        if was_busy && !is_busy {
            self.idle_since = now;
        }
        was_busy != is_busy
    }

    /// Returns the newest sample that is at least a window old, else the oldest one. Drops the samples before it.
    fn base_sample(&mut self, now: Timestamp, window: Millis) -> Option<(Timestamp, u64)> {
        let base = self.cpu_samples.iter().rposition(|(at, _)| now - *at >= window).unwrap_or(0);
        self.cpu_samples.drain(..base);
        self.cpu_samples.first().copied()
    }

    /// `silence_needed`: connections that moved data within this time are work.
    fn evaluate(&self, cpu: Option<(Millis, u64)>, silence_needed: Millis, config: &AgentCoreConfig) -> Option<String> {
        if self.latest.busy_mark {
            return Some("the app holds its busy mark".to_owned());
        }
        if self.latest.incoming_connections > 0 {
            return Some(format!("{} incoming TCP connections are open", self.latest.incoming_connections));
        }
        if let Some(silent_for) = self.latest.silent_for.filter(|silent_for| *silent_for < silence_needed) {
            return Some(format!("one of its TCP connections moved data {silent_for} ago"));
        }
        let Some((elapsed, spent_us)) = cpu else {
            return Some("its CPU use has been measured only once since the agent started".to_owned());
        };
        // milli x ms = us: one CPU spends 1,000 us in 1 ms. A shorter span is compared with the limit for a whole window.
        let idle_limit_us = config.idle_cpu.0.saturating_mul(elapsed.max(config.idle_window).0);
        (spent_us > idle_limit_us).then(|| {
            let (idle_cpu, window) = (config.idle_cpu, config.idle_window);
            format!("it used {spent_us} us of CPU in {elapsed}; idle is below {idle_cpu} of a CPU over {window}")
        })
    }

    fn measure_throttling(&mut self, now: Timestamp) {
        let (since, before_us) = *self.throttling_base.get_or_insert((now, self.latest.throttled_us));
        if now - since >= THROTTLING_WINDOW {
            // Microseconds per millisecond are thousandths.
            let share = self.latest.throttled_us.saturating_sub(before_us) / (now - since).0;
            self.throttled = Permille(share.min(1_000) as u32);
            self.throttling_base = Some((now, self.latest.throttled_us));
        }
    }

    fn measure_cpu(&mut self, now: Timestamp, base: Option<(Timestamp, u64)>) -> Option<(Millis, u64)> {
        let (at, cpu_us) = base?;
        let (elapsed, spent_us) = (now - at, self.latest.cpu_us.saturating_sub(cpu_us));
        self.used.cpu = CpuMilli(spent_us / elapsed.0.max(1));
        Some((elapsed, spent_us))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(cpu_us: u64) -> UsageCounters {
        UsageCounters { cpu_us, ..UsageCounters::default() }
    }

    #[test]
    fn cpu_time_of_the_start_does_not_make_busy() {
        let mut tracker = ActivityTracker::launched(Timestamp(0));
        assert!(!tracker.add_sample(Timestamp(10), cpu(15_000), &AgentCoreConfig::default()));
        assert_eq!(tracker.busy_reason(), None);
    }

    #[test]
    fn cpu_use_is_judged_over_a_whole_window_even_between_close_samples() {
        let config = AgentCoreConfig::default();
        let mut tracker = ActivityTracker::launched(Timestamp(0));
        tracker.add_sample(Timestamp(1_000), cpu(1_000), &config);
        assert!(tracker.add_sample(Timestamp(2_000), cpu(501_000), &config));
        assert_eq!(tracker.used().cpu, CpuMilli(500));
        assert!(!tracker.add_sample(Timestamp(2_005), cpu(501_000), &config), "the last second still counts");
        assert_eq!(tracker.activity(Timestamp(2_005)), Activity::Busy { requests: 0 });
        assert!(tracker.add_sample(Timestamp(3_100), cpu(501_000), &config));
        assert_eq!(tracker.activity(Timestamp(3_600)), Activity::Idle { duration: Millis(500) });
    }

    #[test]
    fn cpu_is_measured_and_the_mark_reported_while_the_replica_stays_busy() {
        let config = AgentCoreConfig::default();
        let mut tracker = ActivityTracker::launched(Timestamp(0));
        tracker.add_sample(Timestamp(1_000), cpu(300_000), &config);
        assert!(tracker.add_sample(Timestamp(2_000), UsageCounters { busy_mark: true, ..cpu(800_000) }, &config));
        assert_eq!(tracker.used().cpu, CpuMilli(500));
        assert!(tracker.add_sample(Timestamp(3_000), cpu(900_000), &config));
    }

    #[test]
    fn outgoing_connections_are_work_only_if_they_moved_data_since_the_previous_sample() {
        let mut tracker = ActivityTracker::launched(Timestamp(0));
        let mut is_busy = |at, silent_ms| {
            let counters = UsageCounters { connections: 4, silent_for: Some(Millis(silent_ms)), ..cpu(0) };
            tracker.add_sample(Timestamp(at), counters, &AgentCoreConfig::default());
            tracker.busy_reason().is_some()
        };
        assert!(is_busy(1_000, 500));
        assert!(is_busy(1_005, 505), "a sample right after another looks at a whole window");
        assert!(!is_busy(2_000, 1_500));
        assert!(is_busy(7_000, 4_000));
    }

    #[test]
    fn throttling_is_the_share_of_the_last_whole_window() {
        let mut tracker = ActivityTracker::launched(Timestamp(0));
        let mut throttled = |at, throttled_us| {
            tracker.add_sample(Timestamp(at), UsageCounters { throttled_us, ..cpu(0) }, &AgentCoreConfig::default());
            tracker.throttled().0
        };
        assert_eq!([throttled(1_000, 70_000_000), throttled(2_000, 71_000_000)], [0, 0]);
        assert_eq!([throttled(6_000, 72_000_000), throttled(7_000, 72_000_000)], [400, 400]);
        assert_eq!(throttled(11_000, 72_000_000), 0);
    }

    #[test]
    fn an_adopted_attempt_is_busy_until_it_was_measured_twice() {
        let config = AgentCoreConfig::default();
        let mut tracker = ActivityTracker::adopted(Timestamp(0));
        assert!(tracker.busy_reason().is_some());
        tracker.add_sample(Timestamp(5), cpu(90_000_000), &config);
        assert!(tracker.busy_reason().is_some());
        assert!(tracker.add_sample(Timestamp(1_005), cpu(90_000_000), &config));
        assert_eq!(tracker.busy_reason(), None);
    }

    #[test]
    fn requests_connections_and_the_busy_mark_make_busy() {
        let config = AgentCoreConfig::default();
        let mut tracker = ActivityTracker::launched(Timestamp(0));
        assert!(tracker.set_requests(Timestamp(1), 2));
        assert_eq!(tracker.activity(Timestamp(1)), Activity::Busy { requests: 2 });
        assert!(tracker.set_requests(Timestamp(2), 0));
        assert!(tracker.add_sample(
            Timestamp(3),
            UsageCounters { incoming_connections: 1, ..UsageCounters::default() },
            &config
        ));
        assert!(tracker.add_sample(Timestamp(4), UsageCounters::default(), &config));
        assert!(tracker.add_sample(
            Timestamp(5),
            UsageCounters { busy_mark: true, ..UsageCounters::default() },
            &config
        ));
    }
}
