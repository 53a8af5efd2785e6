//! Stops a worker between two jobs: the stop signal waits until the worker does not hold its busy mark.
//!
//! SIGKILL comes after the whole deadline and the grace period, however early the signal was. So a worker without the mark can finish
//! its job too.

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::ReplicaId;
use crate::replica::Phase;
use crate::units::Timestamp;

impl AgentCore {
    pub(crate) fn wait_for_job(&mut self, id: ReplicaId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        replica.observed.phase = Phase::FinishingJob;
        let attempt = replica.observed.attempt;
        if std::mem::take(&mut replica.observed.frozen) {
            self.effects.push(Effect::Thaw { replica: id, attempt });
        }
        self.effects.push(Effect::WatchBusyMark { replica: id, attempt });
        self.mark_changed(id);
    }

    /// A sample without the mark is no reason to send the signal: it may be older than the worker's current job.
    pub(crate) fn busy_mark_released(&mut self, now: Timestamp, id: ReplicaId, attempt: u32) {
        let finishing = self.live_attempt(id, attempt).filter(|replica| replica.observed.phase == Phase::FinishingJob);
        let Some(replica) = finishing else { return };
        let Some(kill_at) = replica.desired.stop.as_ref().map(|stop| stop.kill_at(now)) else { return };
        replica.observed.activity.release_busy_mark();
        self.send_stop_signal(now, id, kill_at - now);
    }
}
