//! Room that the leader keeps on a node for an app whose replicas are about to start there.

use serde::{Deserialize, Serialize};

use crate::{AppId, Resources};

/// Tells an agent which room its wakes and allowances must leave to an app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptRoom {
    pub app: AppId,
    /// Includes what the app's replicas on the node reserve now, so it still holds when they end.
    pub total: Resources,
    /// Apps on the node that may take the room, usually because they have a higher priority.
    pub open_to: Vec<AppId>,
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::node as proto;

    use super::KeptRoom;
    use crate::AppId;

    impl From<KeptRoom> for proto::KeptRoom {
        fn from(KeptRoom { app, total, open_to }: KeptRoom) -> Self {
            Self { app: app.0, total: Some(total.into()), open_to: open_to.into_iter().map(|app| app.0).collect() }
        }
    }

    impl From<proto::KeptRoom> for KeptRoom {
        fn from(proto::KeptRoom { app, total, open_to }: proto::KeptRoom) -> Self {
            Self { app: AppId(app), total: total.into(), open_to: open_to.into_iter().map(AppId).collect() }
        }
    }
}
