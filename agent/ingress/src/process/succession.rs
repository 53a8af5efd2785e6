//! The socket on which an earlier ingress tells its successor how many requests it still has in each replica.
//!
//! It does not lead through the agent, so that a place in a replica is also freed while no agent runs.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bellows_agent_core::{AppId, ReplicaId};
use bellows_proto::ingress as wire;
use bellows_types::wire::convert_required;

use crate::Ingress;
use crate::handover::{DirectRequestWatch, DirectRequests};
use crate::protocol::MessageSocket;

/// How long a new ingress waits for the first numbers of an earlier one before it accepts connections.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_millis(250);

/// Reports the direct requests until the successor ends or is replaced.
pub(super) fn report_to_successor(watch: DirectRequestWatch, socket: OwnedFd) -> io::Result<()> {
    let successor = MessageSocket::new(socket);
    let report = move || {
        for changed in std::iter::once(watch.take()).chain(std::iter::from_fn(|| watch.next())) {
            let one = |DirectRequests { app, replica, count }| wire::ReplicaRequests {
                replica: Some(replica.into()),
                app: app.0,
                in_flight: count,
                last_ended_ago_ms: None,
                wake_ms: None,
            };
            let message = wire::DirectRequests { replicas: changed.into_iter().map(one).collect() };
            if let Err(error) = successor.send(&message, &[]) {
                return tracing::debug!(%error, "the successor of this ingress has exited");
            }
        }
    };
    std::thread::Builder::new().name("successor".to_owned()).spawn(report).map(drop)
}

/// The requests of all earlier ingresses.
#[derive(Debug)]
pub(super) struct Predecessors {
    ingress: Arc<Ingress>,
    totals: Mutex<BTreeMap<ReplicaId, u32>>,
}

type RequestsByReplica = BTreeMap<ReplicaId, DirectRequests>;

impl Predecessors {
    pub(super) fn new(ingress: Arc<Ingress>) -> Arc<Self> {
        Arc::new(Self { ingress, totals: Mutex::default() })
    }

    /// Applies the first report of an earlier ingress, and follows its further ones in a thread.
    pub(super) fn follow(self: &Arc<Self>, socket: OwnedFd) -> io::Result<()> {
        let (first_applied, first) = std::sync::mpsc::sync_channel::<()>(0);
        let predecessors = self.clone();
        let follow = move || {
            let (socket, mut known) = (MessageSocket::new(socket), RequestsByReplica::new());
            let mut applied = predecessors.apply_next(&socket, &mut known);
            drop(first_applied);
            while matches!(applied, Ok(true)) {
                applied = predecessors.apply_next(&socket, &mut known);
            }
            if let Err(error) = applied {
                tracing::warn!(%error, "cannot count the requests of an earlier ingress");
            }
            for requests in known.clone().into_values() {
                predecessors.apply(DirectRequests { count: 0, ..requests }, &mut known);
            }
        };
        std::thread::Builder::new().name("predecessor".to_owned()).spawn(follow)?;
        if first.recv_timeout(FIRST_REPORT_TIMEOUT) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("an earlier ingress is slow to report its requests; until it does, limits may be exceeded");
        }
        Ok(())
    }

    /// Returns false when the earlier ingress has ended.
    fn apply_next(&self, socket: &MessageSocket, known: &mut RequestsByReplica) -> io::Result<bool> {
        let Some(received) = socket.receive::<wire::DirectRequests>()? else { return Ok(false) };
        for requests in received.message.replicas {
            let replica = convert_required("replica", requests.replica).map_err(io::Error::other)?;
            self.apply(DirectRequests { app: AppId(requests.app), replica, count: requests.in_flight }, known);
        }
        Ok(true)
    }

    fn apply(&self, requests: DirectRequests, known: &mut RequestsByReplica) {
        let before = known.insert(requests.replica, requests).map_or(0, |before| before.count);
        let mut totals = self.totals.lock().unwrap_or_else(PoisonError::into_inner);
        let total = totals.entry(requests.replica).or_default();
        *total = total.saturating_sub(before).saturating_add(requests.count);
        self.ingress.set_earlier_requests(DirectRequests { count: *total, ..requests });
    }
}
