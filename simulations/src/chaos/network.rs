//! The simulated network: raft messages between controllers, and streams between agents and controllers. Messages may
//! be late, lost or duplicated. A stream keeps its order and, like TCP, closes when a message is lost.
//! Only heartbeats also get lost in an open stream.

use super::event::{ControllerIndex, ServerIndex, SimulationEvent};
use super::simulation::Simulation;
use crate::random::RandomStream;
use bellows_agent_core as agent;
use bellows_core::input as leader;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Index in `Simulation::streams`. Never reused.
pub(crate) type StreamIndex = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamEnd {
    Agent,
    Controller,
}

/// From an agent to a controller.
#[derive(Clone, Debug)]
pub(crate) enum ToController {
    Connecting {
        agent: leader::AgentIdentity,
        obeyed: agent::Leadership,
    },
    Hello {
        facts: Box<leader::NodeFacts>,
        inventory: Vec<leader::ReplicaReport>,
        remembered: Vec<leader::ReplicaReport>,
    },
    /// Answers a probe.
    Alive {
        newcomer: bellows_core::ids::SessionId,
    },
    Report(leader::AgentReport),
    Volumes(bellows_types::volume::VolumeReport),
    Subscribe {
        apps: Vec<agent::AppId>,
        dropped: Vec<agent::AppId>,
    },
    Traffic(leader::TrafficReport),
}

/// From a controller to an agent.
#[derive(Clone, Debug)]
pub(crate) enum ToAgent {
    Assignments(Vec<agent::AppId>),
    TenantLimits {
        session: agent::SessionId,
        table: bellows_types::tenant_limits::TenantLimitsTable,
    },
    Greeting {
        leadership: agent::Leadership,
        session: agent::SessionId,
    },
    Orders {
        fence: agent::Fence,
        session: agent::SessionId,
        specs: Vec<(agent::SpecDigest, agent::RunSpec)>,
        orders: Vec<agent::Order>,
    },
    Entrances {
        whole: bool,
        apps: Vec<bellows_core::state::routes::PublishedApp>,
        gone: Vec<bellows_types::AppId>,
    },
    Routes(Vec<bellows_core::state::routes::RouteUpdate>),
    Allowances {
        fence: agent::Fence,
        session: agent::SessionId,
        version: u64,
        specs: Vec<(agent::SpecDigest, agent::RunSpec)>,
        allowances: Vec<agent::Allowance>,
        bookings: Vec<bellows_types::capacity::AppBooking>,
    },
    Acknowledged {
        session: agent::SessionId,
        ended: Vec<agent::ReplicaId>,
    },
    RequestInventory,
    /// Another agent with the same identity connects: is this one still alive?
    Probe {
        newcomer: bellows_core::ids::SessionId,
    },
}

/// One connection of one agent to one controller.
#[derive(Clone, Debug)]
pub(crate) struct AgentStream {
    pub(crate) server: ServerIndex,
    pub(crate) server_life: u64,
    pub(crate) controller: ControllerIndex,
    pub(crate) controller_life: u64,
    /// The controller's session id; 0 until the first message has arrived there.
    pub(crate) session: u64,
    pub(crate) fence: agent::Fence,
    pub(crate) greeted: bool,
    /// Specs that need not be sent again in this session.
    pub(crate) specs_sent: BTreeSet<agent::SpecDigest>,
    /// `None` before the hello, and for an agent that sends complete heartbeats.
    pub(crate) packer: Option<leader::ReportPacker>,
    pub(crate) to_controller_until: u64,
    pub(crate) to_agent_until: u64,
    pub(crate) closing: bool,
    pub(crate) closed_at_agent: bool,
    pub(crate) closed_at_controller: bool,
}

/// A bit set of endpoints: controllers, then servers, then the clients.
pub(crate) type EndpointSet = u128;

/// Drops messages from `left` to `right`, and in the other direction too unless `one_way`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Partition {
    pub(crate) id: u64,
    pub(crate) left: EndpointSet,
    pub(crate) right: EndpointSet,
    pub(crate) one_way: bool,
}

#[derive(Debug)]
pub(crate) struct SimulatedNetwork {
    pub(crate) random: RandomStream,
    pub(crate) partitions: Vec<Partition>,
    pub(crate) delays_until: u64,
    pub(crate) losses_until: u64,
    pub(crate) duplicates_until: u64,
    pub(crate) calm: bool,
    /// Messages are late, lost or duplicated only until the three times above.
    pub(crate) has_only_storms: bool,
}

impl SimulatedNetwork {
    pub(crate) fn new(seed: u64) -> Self {
        let random = RandomStream::new(seed, "network");
        Self {
            random,
            partitions: Vec::new(),
            delays_until: 0,
            losses_until: 0,
            duplicates_until: 0,
            calm: false,
            has_only_storms: false,
        }
    }

    pub(crate) fn blocked(&self, from: usize, to: usize) -> bool {
        let (from, to) = (1u128 << from, 1u128 << to);
        self.partitions.iter().any(|partition| {
            partition.left & from != 0 && partition.right & to != 0
                || !partition.one_way && partition.right & from != 0 && partition.left & to != 0
        })
    }

    fn draw_fault(&mut self, quiet: u64, storm: u64, storms: bool) -> bool {
        let share = if storms { storm } else { quiet };
        !self.calm && (storms || !self.has_only_storms) && self.random.permille(share)
    }
}

impl Simulation {
    pub(crate) fn controller_endpoint(&self, controller: ControllerIndex) -> usize {
        controller
    }

    pub(crate) fn server_endpoint(&self, server: ServerIndex) -> usize {
        self.controllers.len() + server
    }

    pub(crate) fn client_endpoint(&self) -> usize {
        self.controllers.len() + self.servers.len()
    }

    /// Returns how long the next message takes.
    pub(crate) fn delay(&mut self) -> u64 {
        let now = self.now;
        let usual = self.network.random.between(1, 8);
        let storm = now < self.network.delays_until;
        if self.network.draw_fault(10, 300, storm) {
            self.counts.count("messages late");
            return usual + self.network.random.between(20, 2_000);
        }
        usual
    }

    fn is_lost(&mut self, quiet: u64, storm: u64) -> bool {
        let storms = self.now < self.network.losses_until;
        let lost = self.network.draw_fault(quiet, storm, storms);
        if lost {
            self.counts.count("messages lost");
        }
        lost
    }

    fn is_duplicated(&mut self) -> bool {
        let storms = self.now < self.network.duplicates_until;
        let doubled = self.network.draw_fault(5, 200, storms);
        if doubled {
            self.counts.count("messages duplicated");
        }
        doubled
    }

    pub(crate) fn send_raft_message(
        &mut self,
        from: ControllerIndex,
        to: ControllerIndex,
        message: bellows_member::RaftMessage,
    ) {
        let message = Rc::new(message);
        if self.is_lost(5, 200) {
            return;
        }
        let copies = if self.is_duplicated() { 2 } else { 1 };
        for _ in 0..copies {
            let delay = self.delay();
            self.schedule_in(
                delay,
                SimulationEvent::RaftMessage { from, to, group: self.raft_group, message: message.clone() },
            );
        }
    }

    /// Opens a stream. The controller learns of it when the first message arrives.
    pub(crate) fn open_stream(&mut self, server: ServerIndex, controller: ControllerIndex) -> StreamIndex {
        self.streams.push(AgentStream {
            server,
            server_life: self.servers[server].life,
            controller,
            controller_life: self.controllers[controller].life,
            session: 0,
            fence: agent::Fence::default(),
            greeted: false,
            specs_sent: BTreeSet::new(),
            packer: None,
            to_controller_until: self.now,
            to_agent_until: self.now,
            closing: false,
            closed_at_agent: false,
            closed_at_controller: false,
        });
        self.streams.len() - 1
    }

    pub(crate) fn send_up(&mut self, stream: StreamIndex, message: ToController) {
        if !self.can_send(stream, StreamEnd::Agent) {
            return;
        }
        // TCP loses no single message. Here the digest of the next heartbeat must show what the leader has missed.
        let is_heartbeat =
            matches!(&message, ToController::Report(one) if one.usage.is_some() && one.rejected.is_empty());
        if is_heartbeat && self.now < self.network.losses_until && self.network.draw_fault(0, 200, true) {
            return self.counts.count("heartbeats lost");
        }
        let opening = matches!(message, ToController::Connecting { .. });
        let doubled = !opening && self.is_duplicated();
        let at = (self.now + self.delay()).max(self.streams[stream].to_controller_until);
        self.streams[stream].to_controller_until = at;
        if doubled {
            self.at(at, SimulationEvent::ToController { stream, message: message.clone() });
        }
        self.at(at, SimulationEvent::ToController { stream, message });
    }

    pub(crate) fn send_down(&mut self, stream: StreamIndex, message: ToAgent) {
        // It shares the packet of the previous message. A random delay of its own would change what each recorded seed shows.
        if matches!(message, ToAgent::TenantLimits { .. })
            && !self.streams[stream].closed_at_controller
            && !self.stream_blocked(stream, StreamEnd::Controller)
        {
            let at = self.now.max(self.streams[stream].to_agent_until);
            return self.at(at, SimulationEvent::ToAgent { stream, message: Rc::new(message) });
        }
        if !self.can_send(stream, StreamEnd::Controller) {
            return;
        }
        let message = Rc::new(message);
        let doubled = self.is_duplicated();
        let at = (self.now + self.delay()).max(self.streams[stream].to_agent_until);
        self.streams[stream].to_agent_until = at;
        if doubled {
            self.at(at, SimulationEvent::ToAgent { stream, message: message.clone() });
        }
        self.at(at, SimulationEvent::ToAgent { stream, message });
    }

    /// Returns whether a message can be sent from this end. A loss or a partition closes the stream.
    fn can_send(&mut self, stream: StreamIndex, from: StreamEnd) -> bool {
        let known = &self.streams[stream];
        let gone = match from {
            StreamEnd::Agent => known.closed_at_agent,
            StreamEnd::Controller => known.closed_at_controller,
        };
        if gone {
            return false;
        }
        if self.stream_blocked(stream, from) || self.is_lost(1, 30) {
            self.break_stream(stream);
            return false;
        }
        true
    }

    pub(crate) fn stream_blocked(&self, stream: StreamIndex, from: StreamEnd) -> bool {
        let known = &self.streams[stream];
        let (server, controller) = (self.server_endpoint(known.server), self.controller_endpoint(known.controller));
        match from {
            StreamEnd::Agent => self.network.blocked(server, controller),
            StreamEnd::Controller => self.network.blocked(controller, server),
        }
    }

    /// Closes the stream; each end notices after a delay of its own.
    pub(crate) fn break_stream(&mut self, stream: StreamIndex) {
        if std::mem::replace(&mut self.streams[stream].closing, true) {
            return;
        }
        self.counts.count("streams broken");
        for end in [StreamEnd::Agent, StreamEnd::Controller] {
            let delay = self.network.random.between(200, 3_500);
            self.schedule_in(delay, SimulationEvent::StreamClosed { stream, end });
        }
    }

    /// Closes the stream at one end. The other end notices soon, or later when a partition separates them.
    pub(crate) fn close_stream(&mut self, stream: StreamIndex, by: StreamEnd) {
        self.mark_closed(stream, by);
        let (other, blocked) = match by {
            StreamEnd::Agent => (StreamEnd::Controller, self.stream_blocked(stream, StreamEnd::Agent)),
            StreamEnd::Controller => (StreamEnd::Agent, self.stream_blocked(stream, StreamEnd::Controller)),
        };
        if std::mem::replace(&mut self.streams[stream].closing, true) {
            return;
        }
        let delay = if blocked { self.network.random.between(2_000, 3_500) } else { self.delay() };
        // Messages that were sent before the close arrive before it.
        let sent = match by {
            StreamEnd::Agent => self.streams[stream].to_controller_until,
            StreamEnd::Controller => self.streams[stream].to_agent_until,
        };
        let at = (self.now + delay).max(sent);
        self.at(at, SimulationEvent::StreamClosed { stream, end: other });
    }

    pub(crate) fn mark_closed(&mut self, stream: StreamIndex, end: StreamEnd) {
        match end {
            StreamEnd::Agent => self.streams[stream].closed_at_agent = true,
            StreamEnd::Controller => self.streams[stream].closed_at_controller = true,
        }
    }

    pub(crate) fn deliver_to_controller(&mut self, stream: StreamIndex, message: ToController) {
        if self.stream_blocked(stream, StreamEnd::Agent) {
            return self.break_stream(stream);
        }
        let known = &self.streams[stream];
        let controller = &self.controllers[known.controller];
        if !controller.up() || controller.life != known.controller_life {
            return self.close_stream(stream, StreamEnd::Controller);
        }
        self.receive_from_agent(stream, message);
    }

    pub(crate) fn deliver_to_agent(&mut self, stream: StreamIndex, message: &ToAgent) {
        if self.stream_blocked(stream, StreamEnd::Controller) {
            return self.break_stream(stream);
        }
        let known = &self.streams[stream];
        let server = &self.servers[known.server];
        if server.agent.is_none() || server.life != known.server_life {
            return;
        }
        self.receive_from_controller(stream, message);
    }

    pub(crate) fn stream_closed(&mut self, stream: StreamIndex, end: StreamEnd) {
        let gone = match end {
            StreamEnd::Agent => self.streams[stream].closed_at_agent,
            StreamEnd::Controller => self.streams[stream].closed_at_controller,
        };
        if gone {
            return;
        }
        self.mark_closed(stream, end);
        match end {
            StreamEnd::Agent => self.agent_lost_stream(stream),
            StreamEnd::Controller => self.controller_lost_stream(stream),
        }
    }
}
