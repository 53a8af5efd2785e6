//! The leader's bookings, as an agent stores them.

use serde::{Deserialize, Serialize};

use crate::{AppId, ReplicaId, Resources};

/// Capacity on one node that wakes and allowances must leave to an app. The agent journals it, and reports it to the
/// next leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppBooking {
    #[serde(rename = "app")]
    pub app: AppId,
    /// Includes the app's replicas on the node, except those that are a source. So it stays right when the booked
    /// replica starts.
    #[serde(rename = "total")]
    pub total: Resources,
    /// The leaving replicas whose capacity goes to the app.
    #[serde(rename = "sources")]
    pub sources: Vec<ReplicaId>,
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::node as proto;

    use super::AppBooking;
    use crate::AppId;
    use crate::wire::{InvalidField, convert_required};

    impl From<AppBooking> for proto::KeptRoom {
        fn from(AppBooking { app, total, sources }: AppBooking) -> Self {
            let sources = sources.into_iter().map(Into::into).collect();
            Self { app: app.0, total: Some(total.into()), open_to: Vec::new(), sources }
        }
    }

    impl TryFrom<proto::KeptRoom> for AppBooking {
        type Error = InvalidField;

        fn try_from(booking: proto::KeptRoom) -> Result<Self, InvalidField> {
            let sources = booking.sources.into_iter().map(|id| convert_required("sources", Some(id)));
            Ok(Self {
                app: AppId(booking.app),
                total: booking.total.into(),
                sources: sources.collect::<Result<_, _>>()?,
            })
        }
    }
}
