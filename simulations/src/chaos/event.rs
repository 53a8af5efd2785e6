//! Events of the simulation.

use std::rc::Rc;

use super::network::{StreamEnd, StreamIndex, ToAgent, ToController};
use bellows_agent_core as agent;

/// Index in `Simulation::controllers`.
pub(crate) type ControllerIndex = usize;

/// Index in `Simulation::servers`.
pub(crate) type ServerIndex = usize;

pub(crate) type Attempt = (agent::ReplicaId, u32);

/// `life` and `boot` name the process or boot that an event is meant for. Later ones ignore it.
#[derive(Clone, Debug)]
pub(crate) enum SimulationEvent {
    ControllerTick {
        controller: ControllerIndex,
        life: u64,
    },
    RaftMessage {
        from: ControllerIndex,
        to: ControllerIndex,
        /// See `Simulation::raft_group`.
        group: u64,
        message: Rc<bellows_member::RaftMessage>,
    },
    DiskSynced {
        controller: ControllerIndex,
        life: u64,
        batch: u64,
    },
    ControllerStart {
        controller: ControllerIndex,
    },
    ToController {
        stream: StreamIndex,
        message: ToController,
    },
    ToAgent {
        stream: StreamIndex,
        message: Rc<ToAgent>,
    },
    /// One end notices that the stream is closed.
    StreamClosed {
        stream: StreamIndex,
        end: StreamEnd,
    },
    Connect {
        server: ServerIndex,
        life: u64,
    },
    GreetingTimeout {
        stream: StreamIndex,
    },
    /// An agent reads its counters and reports.
    Heartbeat {
        server: ServerIndex,
        life: u64,
    },
    /// An agent reaches a time at which it asked to be woken.
    Wake {
        server: ServerIndex,
        life: u64,
    },
    AgentStart {
        server: ServerIndex,
    },
    /// An agent's process crashes and is started again.
    AgentFailure {
        server: ServerIndex,
        back_after: u64,
    },
    Boot {
        server: ServerIndex,
    },
    Runtime {
        server: ServerIndex,
        boot: u64,
        news: RuntimeEvent,
    },
    /// The clients decide on the next change.
    ClientAction,
    Request {
        request: usize,
        attempt: u32,
        controller: ControllerIndex,
    },
    Response {
        request: usize,
        attempt: u32,
        answer: ClientResponse,
    },
    RequestTimeout {
        request: usize,
        attempt: u32,
    },
    InjectFault,
    HealPartition {
        partition: u64,
    },
    /// Checks whether the cluster is as declared.
    CheckSettled,
    /// Advances the scenario of a crashing release and checks its invariants.
    CheckRelease,
    /// Causes the event of that scenario.
    DisturbRelease,
    /// Advances the scenario of restored controllers.
    CheckRestore,
    Data(super::data::DataEvent),
    Traffic(super::traffic::TrafficEvent),
}

/// What happens to the containers of a server.
#[derive(Clone, Debug)]
pub(crate) enum RuntimeEvent {
    Pulled {
        image: String,
        fails: bool,
    },
    Launched {
        attempt: Attempt,
        outcome: LaunchOutcome,
    },
    Signalled {
        attempt: Attempt,
    },
    NotMounted {
        attempt: Attempt,
        failure: agent::input::LaunchFailure,
    },
    /// The replica listens on its port.
    Listens {
        attempt: Attempt,
    },
    Exits {
        attempt: Attempt,
        exit: agent::ExitStatus,
    },
    BusyMarkReleased {
        attempt: Attempt,
    },
    WorkerSampled {
        attempt: Attempt,
        /// `None` without connections.
        silent_ms: Option<u64>,
    },
    Checked {
        attempt: Attempt,
        probe: agent::Probe,
        outcome: agent::CheckOutcome,
    },
    Sampled {
        attempt: Attempt,
    },
    Standby {
        attempt: Attempt,
        life: u64,
        event: super::standby::StandbyEvent,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LaunchOutcome {
    Runs,
    Fails,
    Impossible,
}

#[derive(Clone, Debug)]
pub(crate) enum ClientResponse {
    Decided(bellows_core::model::command::Outcome),
    /// No decision: the client retries, perhaps at another controller.
    Undecided,
}
