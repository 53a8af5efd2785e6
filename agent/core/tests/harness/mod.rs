//! One agent core with a simulated leader and a simulated runtime. The leader also sends duplicate and outdated messages; the runtime
//! answers late. [`Invariants`] are checked after every step.

mod invariants;

use std::collections::BTreeSet;

use bellows_agent_core::input::{FoundAttempt, FoundState, LaunchFailure, ReplicaSample, UsageCounters};
use bellows_agent_core::{
    AgentCore, AgentCoreConfig, AppId, DisconnectPolicy, Effect, ExitStatus, Fence, Input, Millis, Order, OrderAction,
    OrderSequence, Reason, Record, ReplicaId, RevisionNumber, RunSpec, SessionId, SpecDigest, Timestamp,
};
use invariants::Invariants;

/// What happens, to which replica, and how.
pub type Event = (u8, u8, u8);

/// A bug that is simulated between the leader, the core and the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// Orders of an earlier leader are obeyed.
    IgnoreFence,
    /// Replicas that the first orders of a session do not mention are stopped.
    StopUnmentioned,
    /// Fences are not written to the journal.
    LoseFenceRecord,
}

pub struct Harness {
    pub core: AgentCore,
    fault: Fault,
    now: Timestamp,
    journal: Vec<Record>,
    /// Since the last restart, for the replay.
    pub inputs: Vec<(Timestamp, Input)>,
    pub effects: Vec<Effect>,
    leader: Leader,
    /// Changes with every reboot of the server.
    boot: u32,
    launching: BTreeSet<(ReplicaId, u32)>,
    running: BTreeSet<(ReplicaId, u32)>,
    invariants: Invariants,
}

struct Leader {
    fence: Fence,
    session: SessionId,
    sequence: u64,
    counter: u64,
    connected: bool,
    /// Batches to send again as duplicates.
    sent: Vec<Input>,
}

const STOP_AFTER: Millis = Millis(5_000);

fn spec(which: u8) -> (SpecDigest, RunSpec) {
    let on_disconnect =
        if which == 1 { DisconnectPolicy::StopAfter(STOP_AFTER) } else { DisconnectPolicy::KeepRunning };
    let ready_port = (which == 2).then_some(80);
    let run =
        RunSpec { image: "image".to_owned(), ready_port, on_disconnect, stop_grace: Millis(100), ..RunSpec::default() };
    (SpecDigest([which; 32]), run)
}

impl Harness {
    pub fn new(fault: Fault) -> Self {
        let fence = Fence { incarnation: 1, term: 1 };
        let leader =
            Leader { fence, session: SessionId(0), sequence: 0, counter: 0, connected: false, sent: Vec::new() };
        let mut harness = Self {
            core: AgentCore::new(AgentCoreConfig::default()),
            fault,
            now: Timestamp(1),
            journal: Vec::new(),
            inputs: Vec::new(),
            effects: Vec::new(),
            leader,
            boot: 0,
            launching: BTreeSet::new(),
            running: BTreeSet::new(),
            invariants: Invariants::default(),
        };
        harness.start_core(Vec::new()).expect("the first start violates nothing");
        harness
    }

    fn start_core(&mut self, found: Vec<FoundAttempt>) -> Result<(), String> {
        self.core = AgentCore::new(AgentCoreConfig::default());
        (self.inputs, self.effects) = (Vec::new(), Vec::new());
        let (records, boot) = (self.journal.clone(), format!("boot-{}", self.boot));
        self.step(Input::Adopted { records, found, held: Vec::new(), last_contact: self.now, boot })
    }

    /// Lets one event happen. Returns the invariant that it violated.
    pub fn handle(&mut self, (what, which, how): Event) -> Result<(), String> {
        self.now = self.now + Millis(u64::from(how) * 7);
        match what % 16 {
            0 => self.greet(false),
            1 => self.greet(true),
            2 => self.speak_as_old_leader(which),
            3..=5 => self.start(which % 3),
            6 => self.order_any(which, if how.is_multiple_of(2) { OrderAction::Park } else { OrderAction::Unpark }),
            7 if how.is_multiple_of(5) => self
                .order_any(which, OrderAction::StopAfterJob { deadline: Millis(3_000), grace: Millis(u64::from(how)) }),
            7 => {
                let (only_if_idle, grace) = (how.is_multiple_of(2), Millis(u64::from(how)));
                self.order_any(which, OrderAction::Stop { only_if_idle, grace })
            }
            8 => self.send_again(which),
            9 => self.disconnect(),
            10 => self.finish_pull(how),
            11 => self.finish_launch(which, how),
            12 => self.exit(which, how),
            13 => self.sample(which, how),
            14 => self.restart(how),
            _ => self.acknowledge_or_tick(how),
        }
    }

    fn step(&mut self, input: Input) -> Result<(), String> {
        self.invariants.note_input(self.now, &input);
        let received = self.inject_fault(input.clone());
        self.inputs.push((self.now, received.clone()));
        let effects = self.core.step(self.now, received);
        for effect in &effects {
            self.perform(effect)?;
        }
        self.effects.extend(effects.iter().cloned());
        self.invariants.check_acknowledged(&input, &effects)?;
        self.invariants.check_inventory(&self.core, self.now)
    }

    fn inject_fault(&self, input: Input) -> Input {
        let live = (self.leader.fence, self.leader.session);
        match (self.fault, input) {
            (Fault::IgnoreFence, Input::Orders { fence, specs, mut orders, .. }) if fence < live.0 => {
                orders.iter_mut().for_each(|order| order.sequence = OrderSequence(self.leader.sequence + 1));
                Input::Orders { fence: live.0, session: live.1, specs, orders }
            }
            (Fault::StopUnmentioned, Input::Orders { fence, session, specs, mut orders })
                if orders.iter().any(|order| order.sequence == OrderSequence(1)) =>
            {
                let inventory = self.core.inventory(self.now).into_iter().map(|report| report.id);
                let unmentioned: Vec<ReplicaId> =
                    inventory.filter(|id| !orders.iter().any(|order| order.replica == *id)).collect();
                orders.extend((2..).zip(unmentioned).map(|(sequence, replica)| stop_order(sequence, replica)));
                Input::Orders { fence, session, specs, orders }
            }
            (_, input) => input,
        }
    }

    fn perform(&mut self, effect: &Effect) -> Result<(), String> {
        match effect {
            Effect::Persist(Record::Fence(_)) if self.fault == Fault::LoseFenceRecord => {}
            Effect::Persist(record) => {
                self.journal.push(record.clone());
                self.invariants.check_record(record, self.now)?;
            }
            Effect::Launch { replica, attempt, .. } => {
                let processes = self.launching.iter().chain(&self.running);
                self.invariants.check_launch(*replica, *attempt, processes)?;
                self.launching.insert((*replica, *attempt));
            }
            Effect::Stop { replica, attempt, .. } if !self.running.contains(&(*replica, *attempt)) => {
                return Err(format!("{replica}.{attempt} is stopped but does not run"));
            }
            _ => {}
        }
        self.invariants.check_effect(effect)
    }

    fn greet(&mut self, new_term: bool) -> Result<(), String> {
        let leader = &mut self.leader;
        if new_term {
            (leader.fence.term, leader.counter) = (leader.fence.term + 1, 0);
        }
        (leader.session.0, leader.sequence, leader.connected) = (leader.session.0 + 1, 0, true);
        let input = Input::Greeting { leadership: leader.fence.into(), session: leader.session };
        self.step(input)
    }

    fn speak_as_old_leader(&mut self, which: u8) -> Result<(), String> {
        let fence = Fence { incarnation: 1, term: self.leader.fence.term.saturating_sub(1) };
        if which.is_multiple_of(2) {
            return self.step(Input::Greeting { leadership: fence.into(), session: SessionId(1_000) });
        }
        let Some(replica) = self.any_replica(which) else { return Ok(()) };
        let orders = vec![stop_order(1, replica)];
        self.step(Input::Orders { fence, session: SessionId(1_000), specs: Vec::new(), orders })
    }

    fn any_replica(&self, which: u8) -> Option<ReplicaId> {
        let known: Vec<ReplicaId> = self.invariants.known_replicas().collect();
        known.get(usize::from(which) % known.len().max(1)).copied()
    }

    fn start(&mut self, which: u8) -> Result<(), String> {
        self.leader.counter += 1;
        let replica = ReplicaId { fence: self.leader.fence, counter: self.leader.counter };
        let (digest, _) = spec(which);
        self.order(
            replica,
            OrderAction::Start {
                app: AppId(1),
                revision: RevisionNumber(1),
                digest,
                predecessor: None,
                measured_memory: Default::default(),
                is_untried: false,
            },
        )
    }

    fn order_any(&mut self, which: u8, action: OrderAction) -> Result<(), String> {
        match self.any_replica(which) {
            Some(replica) => self.order(replica, action),
            None => Ok(()),
        }
    }

    fn order(&mut self, replica: ReplicaId, action: OrderAction) -> Result<(), String> {
        if !self.leader.connected {
            return Ok(());
        }
        self.leader.sequence += 1;
        let sequence = OrderSequence(self.leader.sequence);
        let orders = vec![Order { sequence, replica, action, reason: Reason::new("test", "a random order") }];
        let specs = (0..3).map(spec).collect();
        let batch = Input::Orders { fence: self.leader.fence, session: self.leader.session, specs, orders };
        self.leader.sent.push(batch.clone());
        self.step(batch)
    }

    fn send_again(&mut self, which: u8) -> Result<(), String> {
        let sent = &self.leader.sent;
        match sent.get(usize::from(which) % sent.len().max(1)).cloned() {
            Some(batch) => self.step(batch),
            None => Ok(()),
        }
    }

    fn disconnect(&mut self) -> Result<(), String> {
        self.leader.connected = false;
        self.step(Input::Disconnected { session: self.leader.session })
    }

    fn finish_pull(&mut self, how: u8) -> Result<(), String> {
        let image = "image".to_owned();
        match how % 8 {
            0 => self.step(Input::ImageFailed { image, retry: true, message: "timeout".to_owned() }),
            1 => self.step(Input::ImageFailed { image, retry: false, message: "not found".to_owned() }),
            _ => self.step(Input::ImageReady { image }),
        }
    }

    fn finish_launch(&mut self, which: u8, how: u8) -> Result<(), String> {
        let Some((replica, attempt)) = nth(&self.launching, which) else { return Ok(()) };
        self.launching.remove(&(replica, attempt));
        let failure = match how % 8 {
            0 => LaunchFailure::Transient("no address is free".to_owned()),
            1 => LaunchFailure::Permanent("no such program".to_owned()),
            _ => {
                self.running.insert((replica, attempt));
                return self.step(Input::Launched { replica, attempt, address: "10.0.0.1".to_owned() });
            }
        };
        self.step(Input::LaunchFailed { replica, attempt, failure })
    }

    fn exit(&mut self, which: u8, how: u8) -> Result<(), String> {
        let Some((replica, attempt)) = nth(&self.running, which) else { return Ok(()) };
        self.running.remove(&(replica, attempt));
        self.step(Input::Exited { replica, attempt, exit: ExitStatus::Code(i32::from(how)) })
    }

    fn sample(&mut self, which: u8, how: u8) -> Result<(), String> {
        let Some((replica, attempt)) = nth(&self.running, which) else { return Ok(()) };
        if how.is_multiple_of(5) {
            return self.step(Input::Listening { replica, attempt, listening: how.is_multiple_of(2) });
        }
        let counters =
            UsageCounters { incoming_connections: u32::from(how.is_multiple_of(3)), ..UsageCounters::default() };
        self.step(Input::Sampled { samples: vec![ReplicaSample { replica, attempt, counters: Some(counters) }] })
    }

    /// Restarts the agent; sometimes with a compacted journal, sometimes after its processes were killed or the server was rebooted.
    fn restart(&mut self, how: u8) -> Result<(), String> {
        if how.is_multiple_of(2) {
            self.journal = self.core.records();
        }
        self.launching.clear(); // an unfinished launch is undone with the agent
        if how.is_multiple_of(5) {
            self.running.clear();
            self.boot += u32::from(how.is_multiple_of(2));
        }
        self.leader.connected = false;
        let alive = |(replica, attempt): &(ReplicaId, u32)| FoundAttempt {
            replica: *replica,
            attempt: *attempt,
            state: FoundState::Alive { address: "10.0.0.1".to_owned(), started_at: Timestamp(1), was_unready: false },
        };
        let found = self.running.iter().map(alive).collect();
        self.start_core(found)
    }

    fn acknowledge_or_tick(&mut self, how: u8) -> Result<(), String> {
        if how.is_multiple_of(2) || !self.leader.connected {
            return self.step(Input::Tick);
        }
        let inventory = self.core.inventory(self.now);
        let ended: Vec<ReplicaId> = inventory.iter().filter(|r| r.termination.is_some()).map(|r| r.id).collect();
        self.invariants.forget(&ended);
        self.step(Input::Acknowledged { session: self.leader.session, ended })
    }
}

fn stop_order(sequence: u64, replica: ReplicaId) -> Order {
    let action = OrderAction::Stop { only_if_idle: false, grace: Millis(10) };
    Order { sequence: OrderSequence(sequence), replica, action, reason: Reason::default() }
}

fn nth(set: &BTreeSet<(ReplicaId, u32)>, which: u8) -> Option<(ReplicaId, u32)> {
    set.iter().nth(usize::from(which) % set.len().max(1)).copied()
}
