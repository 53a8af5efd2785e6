//! The bounds that apply to an app now: those of its policy, of its schedule, or of an override.

use std::sync::Arc;

use bellows_types::Timestamp;
use bellows_types::app::schedule::WindowPhase;
use bellows_types::app::{Autoscaling, ScheduleWindow};
use serde::Serialize;

#[derive(Clone, Debug, Default, Serialize)]
pub struct ActiveBounds {
    /// The policy with another `min` and `max`. `None` while its own apply.
    #[serde(skip)]
    pub policy: Option<Arc<Autoscaling>>,
    pub source: BoundsSource,
    /// What the tenant's quota leaves to the app.
    pub quota: Option<crate::model::quota::QuotaRoom>,
    /// `min` and `max` of the source. `None` until the first update.
    pub without_quota: Option<(u32, u32)>,
    /// An event has said that the app is at the quota.
    pub is_quota_reported: bool,
    /// In the order of the schedule.
    pub windows: Vec<WindowStatus>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum BoundsSource {
    #[default]
    Policy,
    Schedule,
    Override {
        until: Timestamp,
    },
}

#[derive(Clone, Debug, Serialize)]
pub struct WindowStatus {
    pub window: ScheduleWindow,
    pub phase: WindowPhase,
    /// It opens or closes within the time that replicas need to start. This stays set even if they turn out to start faster than expected.
    pub is_preparing: bool,
}

impl WindowStatus {
    pub fn is_open(&self) -> bool {
        matches!(self.phase, WindowPhase::Open { .. })
    }
}
