//! Ends the open streams to an app's volume when it is restored on another node.
//!
//! The previous replica may still run on a node that has no controller. A pool's connections would keep writing to its outdated data.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use bellows_agent_core::AppId;
use bellows_types::NodeId;

use super::LinkStream;
use crate::connections::deadline::{CloseMode, Expiring};

/// A thread's streams to remote replicas with volumes.
#[derive(Default)]
pub(crate) struct VolumeStreams(RefCell<BTreeMap<AppId, Vec<VolumeStream>>>);

struct VolumeStream {
    node: NodeId,
    stream: Weak<LinkStream>,
}

impl VolumeStreams {
    pub(crate) fn add(&self, app: AppId, node: NodeId, stream: &Rc<LinkStream>) {
        let mut all = self.0.borrow_mut();
        let streams = all.entry(app).or_default();
        if streams.len() == streams.capacity() {
            streams.retain(|one| one.stream.strong_count() > 0);
            streams.reserve(streams.len());
        }
        streams.push(VolumeStream { node, stream: Rc::downgrade(stream) });
    }

    /// Resets the app's streams to other nodes than the one that has its volumes now.
    pub(crate) fn close_outdated(&self, app: AppId, with_data: NodeId) {
        let mut all = self.0.borrow_mut();
        let outdated =
            all.get_mut(&app).into_iter().flat_map(|streams| streams.extract_if(.., |one| one.node != with_data));
        outdated.filter_map(|one| one.stream.upgrade()).for_each(|stream| stream.close(CloseMode::Both));
    }

    pub(crate) fn forget(&self, app: AppId) {
        self.0.borrow_mut().remove(&app);
    }
}
