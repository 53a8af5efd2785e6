//! One queue of requests before all replicas, in virtual time.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bellows_sim::chaos::{ReplayOutcome, ReplayedLoad};
use bellows_types::Millis;

use super::{ConcurrencyHistory, ModelRule, ModelledApp, RuleInput};

struct ModelQueue<'a> {
    app: &'a ModelledApp,
    load: &'a ReplayedLoad,
    now: u64,
    /// The number of requests that have arrived. Those without a latency yet are waiting.
    arrived: usize,
    ready: u64,
    /// When each starting replica is ready. All starts take equally long, so the times are ascending.
    starting: VecDeque<u64>,
    /// When each request in progress ends.
    in_progress: BinaryHeap<Reverse<u64>>,
    history: ConcurrencyHistory,
    outcome: ReplayOutcome,
}

pub(super) fn run<R: ModelRule>(app: &ModelledApp, mut rule: R, load: &ReplayedLoad) -> ReplayOutcome {
    let mut queue = ModelQueue {
        app,
        load,
        now: 0,
        arrived: 0,
        ready: app.min.into(),
        starting: VecDeque::new(),
        in_progress: BinaryHeap::new(),
        history: ConcurrencyHistory::starting_at(0),
        outcome: ReplayOutcome {
            latencies: Vec::with_capacity(load.arrivals.len()),
            replicas: vec![(0, app.min)],
            standby: Vec::new(),
        },
    };
    let mut next_decision = R::PERIOD_MS;
    while queue.now < load.until || queue.has_requests_left() {
        queue.advance(queue.next_event().map_or(next_decision, |at| at.min(next_decision)));
        if queue.now == next_decision {
            next_decision += R::PERIOD_MS;
            queue.scale_to(rule.decide(&queue.rule_input()));
        }
        queue.activate();
        queue.serve();
        queue.record();
    }
    queue.outcome
}

impl ModelQueue<'_> {
    fn has_requests_left(&self) -> bool {
        self.outcome.latencies.len() < self.load.arrivals.len() || !self.in_progress.is_empty()
    }

    /// Returns the arrival times of the waiting requests.
    fn waiting(&self) -> &[u64] {
        &self.load.arrivals[self.outcome.latencies.len()..self.arrived]
    }

    fn next_event(&self) -> Option<u64> {
        let timeout = self.waiting().first().map(|arrival| arrival + self.app.timeout.0);
        let end = self.in_progress.peek().map(|Reverse(end)| end);
        let others = [self.load.arrivals.get(self.arrived), self.starting.front(), end];
        others.into_iter().flatten().copied().chain(timeout).min()
    }

    fn advance(&mut self, now: u64) {
        self.now = now;
        while self.in_progress.peek().is_some_and(|Reverse(end)| *end <= now) {
            self.in_progress.pop();
        }
        while self.starting.front().is_some_and(|ready| *ready <= now) {
            self.starting.pop_front();
            self.ready += 1;
        }
        while self.load.arrivals.get(self.arrived).is_some_and(|arrival| *arrival <= now) {
            self.arrived += 1;
        }
    }

    fn rule_input(&self) -> RuleInput<'_> {
        RuleInput {
            now: self.now,
            history: &self.history,
            ready: self.ready,
            starting: self.starting.len() as u64,
            capacity: self.app.capacity.into(),
        }
    }

    /// Removes starting replicas before ready ones, as a ReplicaSet does.
    fn scale_to(&mut self, wanted: u64) {
        let wanted = wanted.max(self.app.min.into()).min(self.app.max.into());
        self.ready = self.ready.min(wanted);
        self.starting.resize((wanted - self.ready) as usize, self.now + self.app.start_time.0);
    }

    /// Starts the first replica without waiting for a decision, as Knative's activator has it do.
    fn activate(&mut self) {
        if self.ready == 0 && self.starting.is_empty() && !self.waiting().is_empty() {
            // The time at zero replicas must not lower the means of the next minute.
            self.history = ConcurrencyHistory::starting_at(self.now);
            self.scale_to(1);
        }
    }

    fn serve(&mut self) {
        while let Some(arrival) = self.waiting().first().copied() {
            if (self.in_progress.len() as u64) < self.ready * u64::from(self.app.capacity) {
                let duration = self.load.duration(self.outcome.latencies.len()).unwrap_or(self.app.service_time);
                let end = self.now + duration.0;
                self.in_progress.push(Reverse(end));
                self.outcome.latencies.push(Some(Millis(end - arrival)));
            } else if arrival + self.app.timeout.0 <= self.now {
                self.outcome.latencies.push(None);
            } else {
                break;
            }
        }
    }

    fn record(&mut self) {
        self.history.record(self.now, (self.in_progress.len() + self.waiting().len()) as u64);
        // Removed replicas finish their requests.
        let working = self.in_progress.len().div_ceil(self.app.capacity as usize);
        let alive = (working.max(self.ready as usize) + self.starting.len()) as u32;
        if self.outcome.replicas.last().is_none_or(|(_, before)| *before != alive) {
            self.outcome.replicas.push((self.now, alive));
        }
    }
}
