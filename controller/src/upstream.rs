//! The connection on which a follower forwards the streams of one client's connection to the leader.
//!
//! The streams of an HTTP/2 connection share its flow-control window. On a shared one, three clients that do not read would stall all others.

use std::sync::{Arc, Mutex, PoisonError};

use tonic::transport::{Channel, Endpoint};

#[derive(Default)]
pub(crate) struct LeaderUpstream(Mutex<Option<(Arc<Endpoint>, Channel)>>);

impl LeaderUpstream {
    /// Connects at the first call, and again for another endpoint. Open streams keep their connection.
    pub(crate) fn channel(&self, leader: &Arc<Endpoint>) -> Channel {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        current.take_if(|(endpoint, _)| !Arc::ptr_eq(endpoint, leader));
        current.get_or_insert_with(|| (leader.clone(), leader.connect_lazy())).1.clone()
    }
}
