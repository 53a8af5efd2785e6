//! The other members: what they say about themselves, and a connection to each.
//!
//! Addresses are stored in the Raft log, but a member that has moved must be reachable before that can change. So members also learn addresses
//! from each other's introductions.

mod address;
mod link;
mod snapshot;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub(crate) use address::own_address_towards;
use bellows_core::model::group::GroupState;
use bellows_member::{MemberId, RaftMessage};
use bellows_proto::member::MemberStatus;
use bellows_proto::member::members_client::MembersClient;
use bellows_types::feature_level;
pub(crate) use snapshot::SnapshotReceiver;
use tokio::sync::{mpsc, watch};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::auth::RenewingCertificate;
use crate::clock::Clock;

/// A member counts as unreachable after four missed introductions.
const SILENT_AFTER: Duration = Duration::from_secs(2);

pub(crate) const JOIN_AGAIN: &str = "To use this server as a controller again, empty its state directory and join with a new token (`bellows member replace` or `bellows token --controller`)";

pub(crate) struct Peers {
    pub(crate) id: u64,
    pub(crate) certificate: Arc<RenewingCertificate>,
    authority_pem: String,
    clock: Clock,
    /// The port of a controller that listens on all addresses and advertises none.
    wildcard_port: Option<u16>,
    /// Runs the connections for other calls than Raft's.
    runtime: tokio::runtime::Handle,
    directory: Mutex<Directory>,
    /// Signals changed members and connections.
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct Directory {
    own: MemberStatus,
    group: Arc<GroupState>,
    heard: BTreeMap<u64, (MemberStatus, Instant)>,
    /// Addresses that third members have reported.
    reported: BTreeMap<u64, String>,
    connections: BTreeMap<u64, PeerConnection>,
}

struct PeerConnection {
    messages: mpsc::Sender<Vec<u8>>,
    /// Set while a snapshot is being sent.
    snapshot: watch::Sender<Option<Arc<Vec<u8>>>>,
    calls: PeerCalls,
}

/// How a member is called.
#[derive(Clone)]
pub(crate) struct PeerCalls {
    /// A second connection, so that images and forwarded calls do not delay Raft.
    pub(crate) shared: Channel,
    /// Opens further connections. It is replaced when the address or this member's certificate changes.
    pub(crate) endpoint: Arc<Endpoint>,
}

impl Directory {
    fn recently_heard(&self, id: u64) -> Option<&MemberStatus> {
        self.heard.get(&id).filter(|(_, at)| at.elapsed() < SILENT_AFTER).map(|(status, _)| status)
    }

    /// Returns the most trustworthy one first.
    fn addresses(&self, id: u64) -> Vec<String> {
        let heard = self.heard.get(&id).map(|(status, _)| &status.address);
        let stored = self.group.members.get(&id).map(|member| &member.address);
        [heard, self.reported.get(&id), stored].into_iter().flatten().cloned().collect()
    }

    fn check_key(&self, id: u64, key: &str) -> Result<(), Status> {
        if self.group.is_removed(id) {
            return Err(Status::permission_denied(format!("controller m{id} was removed from the cluster")));
        }
        match self.group.members.get(&id) {
            Some(member) if member.key != key => {
                Err(Status::permission_denied(format!("controller m{id} has another key than this controller")))
            }
            // An unknown one has joined while this member was away.
            _ => Ok(()),
        }
    }
}

impl Peers {
    pub(crate) fn new(
        own: MemberStatus,
        certificate: Arc<RenewingCertificate>,
        authority_pem: String,
        clock: Clock,
        wildcard_port: Option<u16>,
    ) -> Self {
        let (id, directory) = (own.id, Mutex::new(Directory { own, ..Directory::default() }));
        let runtime = tokio::runtime::Handle::current();
        Self { id, certificate, authority_pem, clock, wildcard_port, runtime, directory, changed: watch::channel(()).0 }
    }

    pub(crate) fn group(&self) -> Arc<GroupState> {
        self.lock().group.clone()
    }

    /// Takes over what the driver has applied.
    pub(crate) fn set_applied(&self, applied: u64, group: &GroupState) {
        let mut directory = self.lock();
        directory.own.applied = applied;
        if (directory.group.version, directory.group.feature_level) != (group.version, group.feature_level) {
            directory.group = Arc::new(group.clone());
            self.changed.send_replace(());
        }
    }

    pub(crate) fn update_own(&self, update: impl FnOnce(&mut MemberStatus)) {
        update(&mut self.lock().own);
    }

    pub(crate) fn own(&self) -> MemberStatus {
        let directory = self.lock();
        let heard = directory.connections.keys().filter_map(|id| directory.recently_heard(*id));
        let peers = heard.map(|status| (status.id, status.address.clone())).collect();
        MemberStatus { clock_unix_ms: self.clock.now().0, peers, ..directory.own.clone() }
    }

    /// Returns this member and those that answer it.
    pub(crate) fn reachable(&self) -> BTreeMap<u64, MemberStatus> {
        let (own, directory) = (self.own(), self.lock());
        let others = directory.connections.keys().filter_map(|id| directory.recently_heard(*id).cloned());
        others.chain([own]).map(|status| (status.id, status)).collect()
    }

    pub(crate) fn address_of(&self, id: u64) -> String {
        let directory = self.lock();
        if id == self.id {
            directory.own.address.clone()
        } else {
            directory.addresses(id).into_iter().next().unwrap_or_default()
        }
    }

    /// Returns the stored addresses of all members.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.group().members.values().map(|member| member.address.clone()).collect()
    }

    /// Returns the `HOST:PORT` of each controller, for a new server. A single controller may have no stored address.
    pub(crate) fn controller_addresses(&self) -> Vec<String> {
        let mut all = self.addresses();
        if all.is_empty() {
            all.push(self.address_of(self.id));
        }
        all.iter().map(|address| address.trim_start_matches("https://").to_owned()).collect()
    }

    /// Queues a message. Returns false if it was dropped; Raft repeats what matters.
    pub(crate) fn send(&self, message: RaftMessage) -> bool {
        match self.lock().connections.get(&message.to.0) {
            None => false,
            Some(peer) if message.is_snapshot => peer.snapshot.send(Some(Arc::new(message.bytes))).is_ok(),
            Some(peer) => peer.messages.try_send(message.bytes).is_ok(),
        }
    }

    pub(crate) fn receiving_snapshots(&self) -> Vec<MemberId> {
        self.lock()
            .connections
            .iter()
            .filter(|(_, peer)| peer.snapshot.borrow().is_some())
            .map(|(id, _)| MemberId(*id))
            .collect()
    }

    pub(crate) fn calls(&self, id: u64) -> Option<PeerCalls> {
        self.lock().connections.get(&id).map(|peer| peer.calls.clone())
    }

    /// Returns a client for each connected member.
    pub(crate) fn clients(&self) -> BTreeMap<u64, MembersClient<Channel>> {
        self.lock().connections.iter().map(|(id, peer)| (*id, MembersClient::new(peer.calls.shared.clone()))).collect()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Accepts the introduction of a member with this key. PERMISSION_DENIED makes that member stop.
    pub(crate) fn accept(&self, other: MemberStatus, key: &str) -> Result<(), Status> {
        let (directory, id) = (self.lock(), other.id);
        if other.group < directory.own.group {
            return Err(Status::permission_denied(format!(
                "the cluster was restored or recovered without controller m{id}"
            )));
        }
        if other.group > directory.own.group {
            return Err(Status::unavailable(
                "the controller there is from before the cluster was restored or recovered",
            ));
        }
        directory.check_key(id, key)?;
        let running = if id == self.id { Some(&directory.own) } else { directory.recently_heard(id) };
        if let Some(running) = running.filter(|running| running.address != other.address) {
            return Err(Status::already_exists(format!("controller m{id} already runs at {}", running.address)));
        }
        drop(directory);
        self.record(other)
    }

    /// Accepts calls only from a current member that has introduced itself.
    pub(crate) fn require_member(&self, id: u64, key: &str) -> Result<(), Status> {
        let directory = self.lock();
        match directory.check_key(id, key).is_ok() && directory.heard.contains_key(&id) {
            true => Ok(()),
            false => Err(Status::unavailable(format!(
                "m{id} is not a connected controller of this cluster; ask another controller"
            ))),
        }
    }

    /// A member that is too old keeps running and retries, so that it can be upgraded.
    fn record(&self, other: MemberStatus) -> Result<(), Status> {
        feature_level::check(&format!("controller m{}", other.id), other.feature_level)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        let mut directory = self.lock();
        directory.reported.extend(other.peers.clone());
        directory.heard.insert(other.id, (other, Instant::now()));
        self.changed.send_replace(());
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
