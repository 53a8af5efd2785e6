//! The autoscaling rule of Kubernetes' HorizontalPodAutoscaler with its default settings, applied to a simulated queue.
//!
//! The target is 0.7 requests per replica. Every 15 s the rule compares it with the mean of the last 30 s and ignores differences below
//! 10%. It at most doubles the replicas, or adds four, and removes one only when it was not needed for 300 s. A replica starts in 2 s.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

const TARGET: f64 = 0.7;
const SYNC: Duration = Duration::from_secs(15);
const WINDOW: Duration = Duration::from_secs(30);
const TOLERANCE: f64 = 0.1;
const STABILIZATION: Duration = Duration::from_secs(300);
const START: Duration = Duration::from_secs(2);

/// What the rule achieves.
#[derive(Debug, Default)]
pub struct HpaResult {
    /// Time of each request from its arrival to its response.
    pub took: Vec<Duration>,
    pub replica_seconds: f64,
}

/// Replicas that serve one request at a time, and the requests that wait for them.
struct Queue {
    now: Duration,
    service: Duration,
    ready: usize,
    /// When each starting replica is ready, in order.
    starting: VecDeque<Duration>,
    waiting: VecDeque<Duration>,
    /// When each request in progress ends.
    busy: BinaryHeap<Reverse<Duration>>,
    /// Since when how many requests were in progress or waiting.
    history: VecDeque<(Duration, usize)>,
    /// Earlier results of the rule with their time.
    recommendations: VecDeque<(Duration, usize)>,
    result: HpaResult,
}

/// Applies the rule to these arrivals.
pub fn simulate(arrivals: &[Duration], service: Duration) -> HpaResult {
    let mut queue = Queue {
        now: Duration::ZERO,
        service,
        ready: 1,
        starting: VecDeque::new(),
        waiting: VecDeque::new(),
        busy: BinaryHeap::new(),
        history: VecDeque::from([(Duration::ZERO, 0)]),
        recommendations: VecDeque::new(),
        result: HpaResult::default(),
    };
    let (mut arrivals, mut sync) = (arrivals.iter().copied().peekable(), SYNC);
    while arrivals.peek().is_some() || !queue.busy.is_empty() || !queue.waiting.is_empty() {
        let events =
            [Some(sync), arrivals.peek().copied(), queue.busy.peek().map(|end| end.0), queue.starting.front().copied()];
        queue.advance(events.into_iter().flatten().min().unwrap_or(sync));
        while let Some(at) = arrivals.next_if(|at| *at <= queue.now) {
            queue.waiting.push_back(at);
        }
        if queue.now >= sync {
            sync += SYNC;
            queue.scale();
        }
        queue.serve();
    }
    queue.result
}

impl Queue {
    fn replicas(&self) -> usize {
        self.ready + self.starting.len()
    }

    fn advance(&mut self, to: Duration) {
        self.result.replica_seconds += self.replicas() as f64 * (to - self.now).as_secs_f64();
        self.now = to;
        while self.busy.peek().is_some_and(|end| end.0 <= to) {
            self.busy.pop();
        }
        while self.starting.front().is_some_and(|ready| *ready <= to) {
            self.starting.pop_front();
            self.ready += 1;
        }
    }

    fn serve(&mut self) {
        while self.busy.len() < self.ready
            && let Some(arrival) = self.waiting.pop_front()
        {
            let end = self.now + self.service;
            self.busy.push(Reverse(end));
            self.result.took.push(end - arrival);
        }
        self.history.push_back((self.now, self.busy.len() + self.waiting.len()));
        while self.history.get(1).is_some_and(|(at, _)| *at + WINDOW <= self.now) {
            self.history.pop_front();
        }
    }

    fn scale(&mut self) {
        let replicas = self.replicas();
        let ratio = self.mean_requests() / (replicas as f64 * TARGET);
        let wanted =
            if (ratio - 1.0).abs() <= TOLERANCE { replicas } else { (replicas as f64 * ratio).ceil() as usize };
        self.recommendations.push_back((self.now, wanted));
        self.recommendations.retain(|(at, _)| *at + STABILIZATION >= self.now);
        if wanted > replicas {
            let most = (2 * replicas).max(replicas + 4);
            self.starting.extend((replicas..wanted.min(most)).map(|_| self.now + START));
        } else {
            let highest = self.recommendations.iter().map(|(_, wanted)| *wanted).max().unwrap_or(replicas);
            self.ready = highest.min(replicas).saturating_sub(self.starting.len()).max(1);
        }
    }

    /// Returns the mean number of requests over the window.
    fn mean_requests(&self) -> f64 {
        let begin = self.now.saturating_sub(WINDOW);
        let ends = self.history.iter().skip(1).map(|(at, _)| *at).chain([self.now]);
        let parts = self.history.iter().zip(ends);
        let sum: f64 =
            parts.map(|((at, count), end)| *count as f64 * end.saturating_sub((*at).max(begin)).as_secs_f64()).sum();
        sum / (self.now - begin).as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn every(interval_ms: u64, count: u64) -> Vec<Duration> {
        (1..=count).map(|number| Duration::from_millis(interval_ms * number)).collect()
    }

    #[test]
    fn a_light_load_needs_one_replica_and_no_request_waits() {
        let service = Duration::from_millis(200);
        let result = simulate(&every(1_000, 120), service);
        assert_eq!(result.took, vec![service; 120]);
        assert!((result.replica_seconds - 120.2).abs() < 0.01, "{}", result.replica_seconds);
    }

    #[test]
    fn every_request_of_the_whole_trace_is_served() {
        let arrivals = super::super::arrivals::until(Duration::from_secs(600));
        assert_eq!(simulate(&arrivals, Duration::from_millis(200)).took.len(), arrivals.len());
    }

    #[test]
    fn a_sudden_load_waits_for_the_next_sync() {
        let result = simulate(&every(20, 5_000), Duration::from_millis(200));
        assert_eq!(result.took.len(), 5_000);
        assert!(result.took.iter().max() > Some(&Duration::from_secs(10)));
        assert!(result.replica_seconds > 1_000.0, "{}", result.replica_seconds);
    }
}
