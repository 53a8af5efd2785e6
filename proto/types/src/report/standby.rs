//! What an agent reports about a replica that is in standby, or has been.

use serde::{Deserialize, Serialize};

use crate::app::StandbyTerms;
use crate::units::{Bytes, Millis, Resources};

/// Returns the memory use above which a node's agent ends standby replicas, and the leader starts none there.
pub fn memory_pressure_threshold(capacity: Bytes) -> Bytes {
    const MAX_MARGIN: Bytes = Bytes(1 << 30);
    capacity - Bytes(capacity.0 / 10).min(MAX_MARGIN)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyState {
    /// It starts in the background. No request wakes it yet.
    #[default]
    Starting,
    /// Its memory has not been moved out yet. A request wakes it.
    SwappingOut,
    SwappedOut,
    /// It is to be woken, and its agent is freeing the room for that.
    WaitingForRoom,
    /// The same, but the room comes from replicas that are slow to stop. A start on another node may be faster.
    WaitingForStops,
    /// It is to be woken, but its agent finds no room to free.
    NoRoom,
    /// It was woken, and is in service.
    Awake,
}

impl StandbyState {
    /// Returns whether ingresses may send it a request that no other replica accepts.
    pub fn is_wakeable(self) -> bool {
        matches!(self, Self::SwappingOut | Self::SwappedOut)
    }

    pub fn lacks_room(self) -> bool {
        self == Self::WaitingForRoom || self.is_delayed()
    }

    /// Returns whether its wake will not happen soon, so that the leader looks for room elsewhere.
    pub fn is_delayed(self) -> bool {
        matches!(self, Self::WaitingForStops | Self::NoRoom)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyReport {
    pub state: StandbyState,
    pub terms: StandbyTerms,
    /// What a start must leave to it: its measured use once it is swapped out, and its awake size while room is being freed for it.
    pub reserved: Resources,
    /// What a wake would add to `reserved`.
    pub needed_to_wake: Resources,
    /// In the state `NoRoom`: what its node must free for the wake. Agents count measured memory, so the leader cannot compute it.
    pub shortage: Resources,
    /// How much less memory it uses than before its swap-out.
    pub saved: Bytes,
    /// The memory that it needed after its start in the background, before any request.
    pub start_memory: Option<Bytes>,
    /// The least memory that a replacement will need: what its start has taken so far, or with a volume what it had while awake.
    pub replacement_memory: Option<Bytes>,
    /// Its current attempt has answered a client, so its agent knows which pages requests use.
    pub has_served: bool,
    /// It was woken during its start, and has not been ready since.
    pub is_woken_unready: bool,
    /// Counts since the agent started.
    pub wakes: u32,
    /// From the first request of its latest wake until the beginning of the answer.
    pub wake_time: Option<Millis>,
    /// Why its latest warm-up request or swap-out failed.
    pub problem: Option<String>,
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::node as proto;
    use proto::standby_report::State;

    use super::{StandbyReport, StandbyState};
    use crate::units::{Bytes, Millis};
    use crate::wire::{InvalidField, convert_required, truncated};

    impl From<StandbyReport> for proto::StandbyReport {
        fn from(report: StandbyReport) -> Self {
            let state = match report.state {
                StandbyState::Starting => State::Starting,
                StandbyState::SwappingOut => State::SwappingOut,
                StandbyState::SwappedOut => State::SwappedOut,
                StandbyState::WaitingForRoom => State::WaitingForRoom,
                StandbyState::WaitingForStops => State::WaitingForStops,
                StandbyState::NoRoom => State::NoRoom,
                StandbyState::Awake => State::Awake,
            };
            Self {
                state: state.into(),
                terms: Some((&report.terms).into()),
                reserved: Some(report.reserved.into()),
                needed_to_wake: Some(report.needed_to_wake.into()),
                shortage: Some(report.shortage.into()),
                saved_bytes: report.saved.0,
                replacement_memory_bytes: report.replacement_memory.map(|memory| memory.0),
                start_memory_bytes: report.start_memory.map(|memory| memory.0),
                has_served: report.has_served,
                is_woken_unready: report.is_woken_unready,
                wakes: report.wakes,
                wake_ms: report.wake_time.map(|time| time.0),
                problem: report.problem,
            }
        }
    }

    impl TryFrom<proto::StandbyReport> for StandbyReport {
        type Error = InvalidField;

        fn try_from(report: proto::StandbyReport) -> Result<Self, InvalidField> {
            let state = match State::try_from(report.state) {
                Ok(State::Starting) => StandbyState::Starting,
                Ok(State::SwappingOut) => StandbyState::SwappingOut,
                Ok(State::SwappedOut) => StandbyState::SwappedOut,
                Ok(State::WaitingForRoom) => StandbyState::WaitingForRoom,
                Ok(State::WaitingForStops) => StandbyState::WaitingForStops,
                Ok(State::NoRoom) => StandbyState::NoRoom,
                Ok(State::Awake) => StandbyState::Awake,
                Ok(State::Unspecified) | Err(_) => return Err(InvalidField::unknown_value("state", report.state)),
            };
            Ok(Self {
                state,
                terms: convert_required("terms", report.terms)?,
                reserved: report.reserved.into(),
                needed_to_wake: report.needed_to_wake.into(),
                shortage: report.shortage.into(),
                saved: Bytes(report.saved_bytes),
                replacement_memory: report.replacement_memory_bytes.map(Bytes),
                start_memory: report.start_memory_bytes.map(Bytes),
                has_served: report.has_served,
                is_woken_unready: report.is_woken_unready,
                wakes: report.wakes,
                wake_time: report.wake_ms.map(Millis),
                problem: report.problem.map(truncated),
            })
        }
    }
}
