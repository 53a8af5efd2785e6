//! Stops a worker between two jobs: the stop signal waits until the worker does not hold its busy mark.
//!
//! SIGKILL comes after the whole deadline and the grace period, however early the signal was. So a worker without the mark can finish
//! its job too. But RQ drops a job if the signal arrives after it has left the queue and before it has begun. The signal therefore also
//! waits briefly while a worker without the mark exchanges data.

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::ReplicaId;
use crate::input::WorkerSample;
use crate::replica::Phase;
use crate::units::{Millis, Timestamp};

/// A queue answers within this time, also if its CPU limit throttles it for a period of 100 ms.
const ANSWERED_WITHIN: Millis = Millis(250);
const SAMPLE_EVERY: Millis = Millis(25);
/// A worker whose jobs move data all the time gets its signal after this.
const LONGEST_WAIT_FOR_FETCH: Millis = Millis(2_000);

/// A worker that waits for a child has begun its job. One that sleeps beside silent connections is within a job, or has none.
fn may_be_fetching(sample: WorkerSample) -> bool {
    !sample.waits_for_child && sample.silent_for.is_some_and(|silent| sample.is_running || silent < ANSWERED_WITHIN)
}

impl AgentCore {
    pub(crate) fn wait_for_job(&mut self, now: Timestamp, id: ReplicaId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let attempt = replica.observed.attempt;
        if let Phase::FinishingJob { next_sample, .. } = &mut replica.observed.phase {
            *next_sample = None;
            return self.effects.push(Effect::WatchBusyMark { replica: id, attempt });
        }
        replica.observed.phase = Phase::FinishingJob { since: now, next_sample: None };
        if std::mem::take(&mut replica.observed.frozen) {
            self.effects.push(Effect::Thaw { replica: id, attempt });
        }
        self.effects.push(Effect::WatchBusyMark { replica: id, attempt });
        self.mark_changed(id);
    }

    pub(crate) fn worker_sampled(&mut self, now: Timestamp, id: ReplicaId, attempt: u32, sample: WorkerSample) {
        let Some(replica) = self.live_attempt(id, attempt) else { return };
        let Phase::FinishingJob { since, next_sample } = &mut replica.observed.phase else { return };
        // A worker that marks its jobs is between two of them, and must not take the next one.
        if !replica.observed.activity.has_used_mark()
            && may_be_fetching(sample)
            && now < *since + LONGEST_WAIT_FOR_FETCH
        {
            let at = *next_sample.insert(now + SAMPLE_EVERY);
            self.timers.insert((at, id));
        } else {
            self.busy_mark_released(now, id, attempt);
        }
    }

    /// A periodic sample without the mark is no reason to send the signal: it may be older than the worker's current job.
    pub(crate) fn busy_mark_released(&mut self, now: Timestamp, id: ReplicaId, attempt: u32) {
        let finishing = self
            .live_attempt(id, attempt)
            .filter(|replica| matches!(replica.observed.phase, Phase::FinishingJob { .. }));
        let Some(replica) = finishing else { return };
        let Some(kill_at) = replica.desired.stop.as_ref().map(|stop| stop.kill_at(now)) else { return };
        replica.observed.activity.release_busy_mark();
        self.send_stop_signal(now, id, kill_at - now);
    }
}
