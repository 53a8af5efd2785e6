//! What a member does by itself: it watches its disk, copies the history, and as the leader completes changes of the group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellows_core::input::Requester;
use bellows_member::MemberId;
use bellows_proto::member::HistoryPosition;
use bellows_registry::blocking;
use tonic::Status;

use super::GroupService;
use crate::history::History;

const INTERVAL: Duration = Duration::from_millis(250);
const COPY_INTERVAL: Duration = Duration::from_millis(500);
/// Room for the log's files and a snapshot while an operator reacts.
const DISK_RESERVE_BYTES: u64 = 128 << 20;
/// A shorter stall delays changes less than a new leader would.
const SLOW_WRITE: Duration = Duration::from_secs(2);
/// A disk that was slow is probably slow again soon.
const SLOW_DISK_MEMORY: Duration = Duration::from_secs(60);
/// Raft gives up a transfer after an election timeout.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

impl GroupService {
    pub(crate) async fn complete_changes(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if self.driver.leads()
                && let Err(status) = self.advance().await
            {
                tracing::debug!(cause = status.message(), "a change of the members is repeated");
            }
        }
    }

    async fn advance(&self) -> Result<(), Status> {
        let by = Requester::Controller("the leader".to_owned());
        self.update(by, |group| Ok(group.advance(self.peers.id, &self.observed())?.unwrap_or_default())).await?;
        self.raise_feature_level().await
    }

    pub(crate) async fn watch_disk(self: Arc<Self>) {
        let mut slow_until = Instant::now();
        loop {
            tokio::time::sleep(INTERVAL).await;
            if self.driver.consensus.write_delay() > SLOW_WRITE {
                slow_until = Instant::now() + SLOW_DISK_MEMORY;
            }
            let problem = match Instant::now() < slow_until {
                true => "its disk took more than 2 s for a write; check the disk",
                false if self.disk_space().await.is_some_and(|(free, _)| free < DISK_RESERVE_BYTES) => {
                    "its disk has less than 128 MiB free; delete files on that disk"
                }
                false => "",
            };
            self.peers.update_own(|own| problem.clone_into(&mut own.disk_problem));
            if !problem.is_empty() && self.hand_over().await {
                tracing::warn!(problem, "this controller has handed over the leadership");
            }
        }
    }

    /// Returns the free and the total bytes of the state directory's file system.
    pub(crate) async fn disk_space(&self) -> Option<(u64, u64)> {
        let dir = self.identity.dir().to_owned();
        let disk = blocking(move || nix::sys::statvfs::statvfs(&dir)).await.ok()?;
        Some((disk.blocks_available() * disk.fragment_size(), disk.blocks() * disk.fragment_size()))
    }

    /// Makes the best other voter the leader. Returns whether that happened.
    pub(crate) async fn hand_over(&self) -> bool {
        let (group, own) = (self.peers.group(), self.peers.id);
        let votes = |id| id != own && group.members.get(&id).is_some_and(|member| member.voter);
        let able =
            self.peers.reachable().into_values().filter(|other| votes(other.id) && other.disk_problem.is_empty());
        let Some(best) = able.max_by_key(|other| other.applied).filter(|_| self.driver.leads()) else { return false };
        let mut leader = self.driver.leader();
        self.driver.consensus.transfer_leadership(MemberId(best.id));
        let handed_over =
            async { leader.wait_for(|leader| leader.is_some_and(|leader| leader.id != own)).await.is_ok() };
        tokio::time::timeout(HAND_OVER_TIMEOUT, handed_over).await.unwrap_or(false)
    }

    /// Copies from all members, because each may have records of an earlier leader that the others lack.
    pub(crate) async fn copy_history(self: Arc<Self>, history: Arc<History>) {
        let mut positions: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        loop {
            tokio::time::sleep(COPY_INTERVAL).await;
            for (id, mut client) in self.peers.clients() {
                let after = positions.entry(id).or_insert_with(History::start_position);
                let copy = async {
                    loop {
                        let records =
                            client.read_history(HistoryPosition { after: after.clone() }).await?.into_inner().records;
                        if records.is_empty() {
                            return Ok::<_, Status>(());
                        }
                        for record in &records {
                            after.get_mut(record.series as usize).into_iter().for_each(|key| *key = record.key);
                        }
                        history.merge(records);
                        tokio::time::sleep(COPY_INTERVAL / 10).await;
                    }
                };
                if let Ok(Err(status)) = tokio::time::timeout(20 * COPY_INTERVAL, copy).await {
                    tracing::debug!(member = id, cause = status.message(), "cannot copy the history; retrying");
                }
            }
        }
    }
}
