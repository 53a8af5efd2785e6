//! What orders change. The absence of an order changes nothing.

use bellows_types::{Order, OrderAction};

use crate::borrowed_cpu::without_cpu;
use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::{Fence, LastOrder, ReplicaId, SessionId, SpecDigest};
use crate::input::RunSpec;
use crate::journal::{JobDeadline, Record};
use crate::replica::{AcceptedStart, ConditionalStop, ManagedReplica, Phase, StopRequest};
use crate::report::{AgentReport, Reason, RejectedOrder, RejectionCause};
use crate::units::{Millis, Resources, Timestamp};

/// What the live replicas of this node take.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reserved {
    /// Declared by their apps, or measured in standby.
    pub(crate) resources: Resources,
    /// Replicas without a process yet, which measurements do not include.
    starting: u32,
}

/// Why an order is rejected: a code and a message.
pub(crate) type Rejection = (RejectionCause, String);

impl AgentCore {
    pub(crate) fn take_orders(
        &mut self,
        now: Timestamp,
        fence: Fence,
        session: SessionId,
        specs: Vec<(SpecDigest, RunSpec)>,
        orders: Vec<Order>,
    ) {
        if fence < self.fence() {
            return self.reject_fenced(fence, session, &orders);
        }
        if self.session.is_none_or(|live| (live.fence, live.id) != (fence, session)) {
            return;
        }
        self.learn_specs(specs);
        let mut reserved = self.reserved();
        for order in orders {
            self.take_order(now, (fence, session), order, &mut reserved);
        }
        self.acknowledge = true;
    }

    pub(crate) fn learn_specs(&mut self, specs: Vec<(SpecDigest, RunSpec)>) {
        for (digest, run) in specs {
            if !self.specs.contains_key(&digest) {
                self.persist(Record::Spec { digest, run: Box::new(run.clone()) });
                self.specs.insert(digest, run);
            }
        }
    }

    pub(crate) fn reserved(&self) -> Reserved {
        let mut reserved = Reserved::default();
        for replica in self.replicas.values().filter(|replica| replica.is_live()) {
            reserved.resources += replica.claimed();
            reserved.starting += u32::from(!replica.has_process());
        }
        reserved
    }

    /// Rejects orders with a lower fence. Only their sender gets the rejection.
    fn reject_fenced(&mut self, fence: Fence, session: SessionId, orders: &[Order]) {
        let message = format!("the command to the agent has fence {fence}, but this agent has obeyed {}", self.fence());
        let reject = |order: &Order| RejectedOrder {
            sequence: order.sequence,
            replica: order.replica,
            cause: RejectionCause::Fenced,
            message: message.clone(),
        };
        let acknowledged = orders.iter().map(|order| order.sequence).max().unwrap_or_default();
        let report =
            AgentReport { acknowledged, rejected: orders.iter().map(reject).collect(), ..AgentReport::default() };
        self.effects.push(Effect::Report { fence, session, report });
    }

    fn take_order(
        &mut self,
        now: Timestamp,
        (fence, session): (Fence, SessionId),
        order: Order,
        reserved: &mut Reserved,
    ) {
        let Some(live) = &mut self.session else { return };
        if order.sequence <= live.acknowledged {
            return; // a duplicate
        }
        live.acknowledged = order.sequence;
        let (sequence, replica) = (order.sequence, order.replica);
        if let Err((cause, message)) = self.obey(now, LastOrder { fence, session, sequence }, order, reserved) {
            self.rejected.push(RejectedOrder { sequence, replica, cause, message });
        }
    }

    fn obey(&mut self, now: Timestamp, id: LastOrder, order: Order, reserved: &mut Reserved) -> Result<(), Rejection> {
        let Order { replica, action, reason, .. } = order;
        match action {
            OrderAction::Start { app, revision, digest, predecessor, measured_memory, is_untried } => {
                let start = AcceptedStart { replica, app, revision, digest, reason, order: id, predecessor };
                self.start_replica(now, start, reserved)?;
                self.replicas.entry(replica).and_modify(|started| {
                    started.desired.measured_memory = measured_memory;
                    started.desired.is_untried = is_untried;
                });
                Ok(())
            }
            OrderAction::Standby(terms) => self.order_standby(now, id, replica, *terms),
            OrderAction::Wake(terms) => {
                let before = self.live_replica(replica)?.claimed();
                self.order_wake(now, id, replica, *terms)?;
                if let Some(pending) = self.standby_mut(replica).and_then(|standby| standby.pending_wake.as_mut()) {
                    pending.may_borrow_cpu |= reason.borrows_cpu();
                }
                reserved.resources += self.live_replica(replica)?.claimed() - before;
                Ok(())
            }
            OrderAction::HoldFiles(volumes) => {
                self.held_files.insert(replica, volumes);
                // The stop that follows is rejected if the replica is unknown.
                let attempt = self.current_attempt(replica).map(|(attempt, _)| attempt);
                self.effects.extend(attempt.map(|attempt| Effect::HoldFiles { replica, attempt }));
                Ok(())
            }
            OrderAction::Park => self.park(id, replica),
            OrderAction::Unpark => self.unpark(id, replica),
            OrderAction::Stop { only_if_idle, grace } => {
                self.stop_replica(now, id, replica, only_if_idle, StopRequest::at_once(grace, reason))
            }
            OrderAction::StopAfterJob { deadline, grace } => {
                let uptime = self.replicas.get(&replica).map_or(Millis(0), |known| now - known.observed.started_at);
                let after_job = Some(JobDeadline { ordered_at: now, uptime, length: deadline });
                self.stop_replica(
                    now,
                    id,
                    replica,
                    false,
                    StopRequest { after_job, ..StopRequest::at_once(grace, reason) },
                )
            }
        }
    }

    fn start_replica(
        &mut self,
        now: Timestamp,
        start: AcceptedStart,
        reserved: &mut Reserved,
    ) -> Result<(), Rejection> {
        let (id, digest) = (start.replica, start.digest);
        if self.replicas.contains_key(&id) {
            self.mark_changed(id);
            return Ok(()); // it exists already: report its state again
        }
        if self.remembered.iter().any(|ended| ended.id == id) {
            return Err((RejectionCause::UnknownReplica, format!("replica {id} no longer runs"))); // ids are never reused
        }
        let unknown = || (RejectionCause::Failed, format!("this session has not carried the spec {digest}"));
        let spec = self.specs.get(&digest).cloned().ok_or_else(unknown)?;
        let borrows_cpu = start.reason.borrows_cpu();
        if borrows_cpu {
            // Otherwise it would take the CPU of a wake that the leader has ordered before it.
            self.settle_wakes(now);
        }
        let resources = reserved.resources - self.claims_that_yield_to(start.app);
        let needed = if borrows_cpu { without_cpu(spec.resources) } else { spec.resources };
        self.check_capacity(needed, &Reserved { resources, ..*reserved })?;
        reserved.resources += spec.resources;
        reserved.starting += 1;
        self.create_replica(now, start, spec);
        Ok(())
    }

    pub(crate) fn create_replica(&mut self, now: Timestamp, start: AcceptedStart, spec: RunSpec) {
        let id = start.replica;
        // The leader may order the replica of an allowance, so that one wake does not start two.
        self.demand.allowances.remove(&id);
        self.persist(start.clone().record());
        self.replicas.insert(id, ManagedReplica::new(now, start, spec));
        self.mark_changed(id);
    }

    pub(crate) fn check_capacity(&self, requested: Resources, reserved: &Reserved) -> Result<(), Rejection> {
        if let Some(headroom) = self.headroom.as_ref().filter(|headroom| reserved.starting >= headroom.replicas) {
            return Err((RejectionCause::NoRoom, headroom.limited_by.clone()));
        }
        let reserved = reserved.resources;
        match self.config.capacity {
            Some(capacity) if !requested.fits(&(capacity - reserved)) => {
                let free = capacity - reserved;
                let text = format!(
                    "it needs {} CPU and {} memory; this node has {} and {} free of {} and {}",
                    requested.cpu, requested.memory, free.cpu, free.memory, capacity.cpu, capacity.memory
                );
                Err((RejectionCause::NoRoom, text))
            }
            _ => Ok(()),
        }
    }

    /// Returns a live replica, or the rejection. An ended one is reported again.
    pub(crate) fn live_replica(&mut self, id: ReplicaId) -> Result<&mut ManagedReplica, Rejection> {
        let text = match self.replicas.get(&id) {
            None => format!("replica {id} is not known on this node"),
            Some(replica) if !replica.is_live() => {
                self.unreported.insert(id);
                format!("replica {id} no longer runs")
            }
            Some(_) => String::new(),
        };
        self.replicas.get_mut(&id).filter(|replica| replica.is_live()).ok_or((RejectionCause::UnknownReplica, text))
    }

    fn park(&mut self, order: LastOrder, id: ReplicaId) -> Result<(), Rejection> {
        self.live_replica(id)?.desired.parked = true;
        self.parked_or_unparked(order, id, true);
        Ok(())
    }

    fn unpark(&mut self, order: LastOrder, id: ReplicaId) -> Result<(), Rejection> {
        self.return_to_rotation(id)?;
        self.parked_or_unparked(order, id, false);
        Ok(())
    }

    /// Returns whether it was parked.
    pub(crate) fn return_to_rotation(&mut self, id: ReplicaId) -> Result<bool, Rejection> {
        let replica = self.live_replica(id)?;
        if replica.desired.stop.is_some() {
            return Err((RejectionCause::Failed, format!("replica {id} is being stopped")));
        }
        let was_parked = std::mem::take(&mut replica.desired.parked);
        let was_frozen = std::mem::take(&mut replica.observed.frozen);
        let attempt = replica.observed.attempt;
        if let Some(stop) = replica.desired.stop_if_idle.take() {
            self.reject_stop(id, &stop, "it was unparked in the meantime".to_owned());
        }
        if was_frozen {
            self.effects.push(Effect::Thaw { replica: id, attempt });
        }
        Ok(was_parked)
    }

    fn parked_or_unparked(&mut self, order: LastOrder, id: ReplicaId, parked: bool) {
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.desired.last_order = order;
        }
        self.persist(Record::Parked { replica: id, parked, order });
        self.mark_changed(id);
    }

    fn stop_replica(
        &mut self,
        now: Timestamp,
        order: LastOrder,
        id: ReplicaId,
        only_if_idle: bool,
        request: StopRequest,
    ) -> Result<(), Rejection> {
        let replica = self.live_replica(id)?;
        if only_if_idle && replica.observed.phase == Phase::Running && replica.desired.stop.is_none() {
            let attempt = replica.observed.attempt;
            replica.desired.stop_if_idle = Some(ConditionalStop { order, request });
            self.effects.push(Effect::Sample { replica: id, attempt });
            return Ok(());
        }
        // A conditional stop must not cut a job short.
        let after_job = replica.desired.stop.clone().filter(|stop| only_if_idle && stop.after_job.is_some());
        self.begin_stop(now, id, order, after_job.unwrap_or(request));
        Ok(())
    }

    /// Records the decision to end a replica. It is irrevocable, and a later one can only bring the end forward.
    pub(crate) fn begin_stop(&mut self, now: Timestamp, id: ReplicaId, order: LastOrder, request: StopRequest) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        replica.desired.last_order = order;
        replica.desired.stop_if_idle = None;
        let was_signalled = replica.desired.stop.as_ref().is_some_and(|earlier| earlier.kill_uptime.is_some());
        let mut request =
            replica.desired.stop.take().filter(|earlier| !request.replaces(earlier, now)).unwrap_or(request);
        if let Phase::Stopping { kill_at, .. } = &mut replica.observed.phase {
            *kill_at = request.kill_at(now).min(*kill_at);
            request.kill_uptime = was_signalled.then(|| *kill_at - replica.observed.started_at);
        }
        replica.desired.stop = Some(request.clone());
        self.persist(request.record(id, order));
        self.mark_changed(id);
    }

    /// Ends a replica without an order.
    pub(crate) fn end_by_itself(&mut self, now: Timestamp, id: ReplicaId, code: &str, text: &str) {
        let Some(replica) = self.replicas.get(&id) else { return };
        let request = StopRequest::at_once(replica.spec.stop_grace, Reason::new(code, text));
        self.begin_stop(now, id, replica.desired.last_order, request);
    }

    pub(crate) fn reject_stop(&mut self, id: ReplicaId, stop: &ConditionalStop, message: String) {
        if self.session() == Some(stop.order.session) {
            let (sequence, cause) = (stop.order.sequence, RejectionCause::Busy);
            self.rejected.push(RejectedOrder { sequence, replica: id, cause, message });
            self.unreported.insert(id);
        }
    }
}
