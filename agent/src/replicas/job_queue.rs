//! Blocking runtime calls, in order. The core starts at most one action per replica at a time, so the replicas bound the queue.
//!
//! A freeze is the exception: a user may request it beside another action. Every later order supersedes it, see [`JobQueue::supersede_freeze`].

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use bellows_agent_core::ReplicaId;
use bellows_proto::types::AppSpec;
use bellows_runtime::handle::Error;
use bellows_types::error_chain;

use super::containers::container_id;
use super::oom_scores::PendingOomScores;
use crate::event::FreezeReply;

pub(crate) enum Job {
    Launch {
        replica: ReplicaId,
        app: bellows_agent_core::AppId,
        attempt: u32,
        spec: Arc<AppSpec>,
        oom_score: i16,
        is_untried: bool,
    },
    /// Set those of [`JobQueue::oom_scores`].
    SetOomScores,
    /// Apply the app's own CPU limit after the start.
    LimitCpu {
        /// See `Effect::LimitCpu`.
        is_borrowed: bool,
        replica: ReplicaId,
        attempt: u32,
        spec: Arc<AppSpec>,
    },
    /// Tell the core when the attempt does not hold its busy mark.
    WatchBusyMark {
        replica: ReplicaId,
        attempt: u32,
    },
    /// Tell the core that the attempt has released its busy mark.
    BusyMarkReleased {
        replica: ReplicaId,
        attempt: u32,
    },
    /// Send the stop signal.
    Stop {
        replica: ReplicaId,
        attempt: u32,
        spec: Option<Arc<AppSpec>>,
    },
    Kill {
        replica: ReplicaId,
        attempt: u32,
    },
    /// Collect the exit of an attempt whose process has ended.
    Reap {
        replica: ReplicaId,
        attempt: u32,
    },
    /// Delete the files of a replica that has ended.
    DeleteFiles(ReplicaId),
    /// Keep the files of a replica that has ended before its stored layer has got them.
    StoreFiles(ReplicaId),
    /// Delete the attempt's log and record.
    Forget {
        replica: ReplicaId,
        attempt: u32,
    },
    Freeze {
        replica: ReplicaId,
        attempt: u32,
        request: u64,
        reply: Option<FreezeReply>,
    },
    /// Measure one attempt.
    Sample {
        replica: ReplicaId,
        attempt: u32,
    },
    /// Measure the node and all of these attempts.
    Measure(Vec<(ReplicaId, u32)>),
}

#[derive(Default)]
pub(crate) struct JobQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
    pub(crate) oom_scores: PendingOomScores,
}

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    /// Freezes that a worker is performing now.
    active_freezes: Vec<ActiveFreeze>,
    closed: bool,
}

struct ActiveFreeze {
    replica: ReplicaId,
    request: u64,
    superseded: bool,
}

impl JobQueue {
    pub(crate) fn push(&self, job: Job) {
        self.lock().jobs.push_back(job);
        self.changed.notify_one();
    }

    /// Queues a job before all others, such as a burst of launches.
    pub(crate) fn push_urgent(&self, job: Job) {
        self.lock().jobs.push_front(job);
        self.changed.notify_one();
    }

    /// Cancels the freezes of a replica that have not finished, and tells their callers. Call it before the replica is thawed,
    /// stopped or killed.
    pub(crate) fn supersede_freeze(&self, replica: ReplicaId) {
        let mut state = self.lock();
        state.active_freezes.iter_mut().filter(|freeze| freeze.replica == replica).for_each(|f| f.superseded = true);
        let is_freeze = |job: &Job| matches!(job, Job::Freeze { replica: id, .. } if *id == replica);
        if !state.jobs.iter().any(is_freeze) {
            return;
        }
        let (cancelled, kept): (VecDeque<Job>, VecDeque<Job>) =
            std::mem::take(&mut state.jobs).into_iter().partition(is_freeze);
        state.jobs = kept;
        drop(state);
        for job in cancelled {
            if let Job::Freeze { replica, attempt, reply: Some(reply), .. } = job {
                drop(reply.send(Err(error_chain(&Error::FreezeSuperseded(container_id(replica, attempt))))));
            }
        }
    }

    /// Drops a queued CPU limit, which would undo the limits that the caller is about to set.
    pub(crate) fn cancel_cpu_limit(&self, replica: ReplicaId) {
        self.lock().jobs.retain(|job| !matches!(job, Job::LimitCpu { replica: id, .. } if *id == replica));
    }

    /// Returns whether a freeze under way has not been superseded.
    pub(crate) fn is_freeze_wanted(&self, request: u64) -> bool {
        self.lock().active_freezes.iter().any(|freeze| freeze.request == request && !freeze.superseded)
    }

    pub(crate) fn finish_freeze(&self, request: u64) {
        self.lock().active_freezes.retain(|freeze| freeze.request != request);
    }

    /// Wakes all workers, which end. Queued jobs are dropped.
    pub(crate) fn close(&self) {
        self.lock().closed = true;
        self.changed.notify_all();
    }

    /// Waits for the next job. Returns `None` once the queue is closed.
    pub(crate) fn pop(&self) -> Option<Job> {
        let waiting = |state: &mut QueueState| state.jobs.is_empty() && !state.closed;
        let mut state = self.changed.wait_while(self.lock(), waiting).unwrap_or_else(PoisonError::into_inner);
        let job = if state.closed { None } else { state.jobs.pop_front() };
        if let Some(Job::Freeze { replica, request, .. }) = &job {
            let freeze = ActiveFreeze { replica: *replica, request: *request, superseded: false };
            state.active_freezes.push(freeze);
        }
        job
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use bellows_agent_core::Fence;
    use tokio::sync::oneshot;

    use super::*;

    const REPLICA: ReplicaId = ReplicaId { fence: Fence { incarnation: 1, term: 1 }, counter: 7 };
    const OTHER: ReplicaId = ReplicaId { counter: 8, ..REPLICA };

    fn push_freeze(queue: &JobQueue, request: u64) -> oneshot::Receiver<Result<(u64, u64), String>> {
        let (reply, result) = oneshot::channel();
        queue.push(Job::Freeze { replica: REPLICA, attempt: 1, request, reply: Some(reply) });
        result
    }

    #[test]
    fn a_queued_freeze_is_cancelled_by_a_later_order() {
        let queue = JobQueue::default();
        let mut result = push_freeze(&queue, 1);
        queue.push(Job::Stop { replica: REPLICA, attempt: 1, spec: None });
        queue.supersede_freeze(OTHER);
        assert!(result.try_recv().is_err(), "another replica was ordered to continue");
        queue.supersede_freeze(REPLICA);
        let superseded = error_chain(&Error::FreezeSuperseded(container_id(REPLICA, 1)));
        assert_eq!(result.try_recv().expect("the caller was told"), Err(superseded));
        assert!(matches!(queue.pop(), Some(Job::Stop { .. })), "the other job remains");
    }

    #[test]
    fn a_freeze_under_way_is_superseded_by_a_later_order() {
        let queue = JobQueue::default();
        let _first = push_freeze(&queue, 2);
        assert!(matches!(queue.pop(), Some(Job::Freeze { request: 2, .. })));
        queue.supersede_freeze(REPLICA);
        let _second = push_freeze(&queue, 3);
        assert!(matches!(queue.pop(), Some(Job::Freeze { request: 3, .. })));
        assert!(queue.is_freeze_wanted(3), "it was requested afterwards");
        assert!(!queue.is_freeze_wanted(2));
        queue.finish_freeze(3);
        assert!(!queue.is_freeze_wanted(3));
    }
}
