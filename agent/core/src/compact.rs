//! The journal in its shortest form: the records from which the current state can be rebuilt.

use crate::core::AgentCore;
use crate::journal::Record;
use crate::replica::{AcceptedStart, ManagedReplica, Phase};
use crate::report::ReplicaReport;

impl AgentCore {
    /// Returns the records that a compacted journal begins with.
    pub fn records(&self) -> Vec<Record> {
        let mut records = vec![Record::Fence(self.leadership), Record::Boot(self.boot.clone())];
        records.extend(
            self.specs.iter().map(|(digest, run)| Record::Spec { digest: *digest, run: Box::new(run.clone()) }),
        );
        records.extend((!self.bookings.is_empty()).then(|| Record::Bookings(self.bookings.clone())));
        records.extend((!self.tenant_limits.0.is_empty()).then(|| Record::TenantLimits(self.tenant_limits.clone())));
        for replica in self.replicas.values() {
            add_replica(replica, &mut records);
        }
        self.remembered.iter().for_each(|ended| add_remembered(ended, &mut records));
        records
    }
}

fn add_remembered(report: &ReplicaReport, records: &mut Vec<Record>) {
    let Some(ended) = report.termination.clone() else { return };
    let start = AcceptedStart {
        replica: report.id,
        app: report.app,
        revision: report.revision,
        digest: report.digest,
        reason: report.reason.clone(),
        order: report.last_order,
        predecessor: None,
    };
    records.push(start.record());
    records.push(Record::Ended { replica: report.id, attempt: report.attempt, ended });
    records.push(Record::Forgotten { replica: report.id });
}

fn add_replica(r: &ManagedReplica, records: &mut Vec<Record>) {
    let (replica, order) = (r.id, r.desired.last_order);
    let (app, revision, digest, reason) = (r.app, r.revision, r.digest, r.reason.clone());
    let predecessor = r.desired.predecessor.clone();
    records.push(AcceptedStart { replica, app, revision, digest, reason, order, predecessor }.record());
    if r.desired.parked {
        records.push(Record::Parked { replica, parked: true, order });
    }
    records.extend(r.standby_record());
    if let Some(stop) = &r.desired.stop {
        records.push(stop.clone().record(replica, order));
    }
    let (attempt, crashes) = (r.observed.attempt, r.observed.consecutive_crashes);
    let quota_limit = r.observed.memory.quota_limit;
    match &r.observed.phase {
        Phase::New | Phase::Pulling => {}
        Phase::Ended(ended) => records.push(Record::Ended { replica, attempt, ended: ended.clone() }),
        // The next attempt has not begun. The runtime still has the exit of the previous one.
        Phase::BackingOff { .. } if attempt > 1 => {
            let (attempt, crashes) = (attempt - 1, crashes.saturating_sub(1));
            records.push(Record::Attempt { replica, attempt, crashes, last_exit: None, quota_limit });
        }
        _ => records.push(Record::Attempt { replica, attempt, crashes, last_exit: r.observed.last_exit, quota_limit }),
    }
}
