//! Decides when and where an agent connects next.
//!
//! All agents lose their sessions with the leader at once. So each one draws a turn within a period that the controllers
//! name, and that is zero in a small cluster. Until then it tries only its last leader, in case just the connection has
//! failed. If its attempt fails, it draws another turn. An agent that holds requests does not wait for its turn.

use std::time::Duration;

use bellows_agent_core::Fence;
use bellows_client::{connect_any, endpoint, with_scheme};
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{MemberAddresses, WatchMembersRequest};
use futures_util::FutureExt;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Status, Streaming};

use crate::backoff::Backoff;

const WATCH_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// The connection to a follower is idle, and only makes a failover faster. Its pings would be most of all packets.
const FOLLOWER_PING: Duration = Duration::from_secs(30);

/// What an agent knows about the controllers.
pub trait ControllerDirectory: Sync {
    /// Returns all addresses in random order, so that a member that is cut off from the others does not keep an agent.
    fn addresses(&self) -> Vec<String>;

    fn tls(&self) -> ClientTlsConfig;

    /// Takes in what the leader says about the controllers.
    fn update(&self, members: &MemberAddresses) -> impl Future<Output = ()> + Send;
}

pub struct LeaderFinder {
    /// True while requests wait on this node.
    holds_requests: watch::Receiver<bool>,
    backoff: Backoff,
    /// The next attempt waits for the back-off.
    must_pause: bool,
    /// The last attempt went to all controllers.
    has_asked_all: bool,
    /// The leader that a controller has named.
    named: Option<String>,
    /// `None` from this agent's turn until the next session.
    last_session: Option<LastSession>,
    /// The period within which the turn is drawn.
    spread: Duration,
    /// The address of a follower, and its list of the controllers. It outlives a session, and so names the next leader.
    follower: Option<(String, Streaming<MemberAddresses>)>,
}

struct LastSession {
    address: String,
    fence: Fence,
    /// Drawn when the session has ended.
    turn: Option<Instant>,
}

impl LeaderFinder {
    pub fn new(holds_requests: watch::Receiver<bool>) -> Self {
        Self {
            holds_requests,
            backoff: Backoff::default(),
            must_pause: false,
            has_asked_all: false,
            named: None,
            last_session: None,
            spread: Duration::ZERO,
            follower: None,
        }
    }

    /// Waits until the next attempt is due, and makes it. Returns the address that has answered, or else the first.
    pub async fn connect(&mut self, controllers: &impl ControllerDirectory) -> (String, Result<Channel, Status>) {
        // A busy leader may answer later than the followers, which would only name it again.
        let addresses = self.next_attempt().await.map_or_else(|| controllers.addresses(), |leader| vec![leader]);
        self.has_asked_all = addresses.len() > 1;
        match connect_with(&addresses, &controllers.tls(), |endpoint| endpoint).await {
            Ok((address, channel)) => (address, Ok(channel)),
            Err(status) => (addresses.first().cloned().unwrap_or_default(), Err(status)),
        }
    }

    /// Records that a session has begun.
    pub fn greeted(&mut self, address: &str, fence: Fence) {
        self.backoff.reset();
        self.last_session = Some(LastSession { address: address.to_owned(), fence, turn: None });
    }

    /// Records that a controller has named another one as the leader.
    pub fn redirected(&mut self, leader: String) {
        self.named = Some(leader);
        // Two controllers that name each other must not cause a busy loop.
        self.must_pause = !self.has_asked_all;
    }

    /// Returns the controller to try. `None` means all of them.
    async fn next_attempt(&mut self) -> Option<String> {
        let (now, spread) = (Instant::now(), self.spread);
        let pause =
            if std::mem::replace(&mut self.must_pause, true) { self.backoff.next_delay() } else { Duration::ZERO };
        let turn = self
            .last_session
            .as_mut()
            .map(|last| *last.turn.get_or_insert_with(|| now + spread.mul_f64(rand::random())));
        let Some(turn) = turn.filter(|turn| *turn > now && !*self.holds_requests.borrow()) else {
            sleep(pause).await;
            if turn.is_none() && !pause.is_zero() {
                self.wait_unless_needed(now + spread.mul_f64(rand::random())).await;
            }
            self.read_follower();
            self.last_session = None;
            return self.named.take();
        };

        let has_paused = self.wait_unless_needed(turn.min(now + pause)).await;
        self.read_follower();
        if has_paused && self.named.is_none() && Instant::now() < turn {
            return self.last_session.as_ref().map(|last| last.address.clone());
        }

        self.wait_unless_needed(turn).await;
        self.read_follower();
        self.last_session = None;
        self.backoff.reset();
        self.named.take()
    }

    /// Returns false if requests have ended the wait.
    async fn wait_unless_needed(&mut self, until: Instant) -> bool {
        tokio::select! {
            () = sleep_until(until) => true,
            Ok(_) = self.holds_requests.wait_for(|holds| *holds) => false,
        }
    }

    /// Takes in what the follower has sent since the session has ended.
    fn read_follower(&mut self) {
        while let Some(received) = self.follower.as_mut().and_then(|(_, updates)| updates.message().now_or_never()) {
            match received {
                Ok(Some(update)) => self.named = self.later_leader(&update).or(self.named.take()),
                // The next session connects to a follower again.
                Ok(None) | Err(_) => self.follower = None,
            }
        }
    }

    fn later_leader(&self, update: &MemberAddresses) -> Option<String> {
        let last = self.last_session.as_ref()?;
        (update.fence.map(Fence::from) > Some(last.fence)).then(|| with_scheme(&update.leader_address))
    }

    /// Follows the list of controllers during a session, and returns the address of the next leader.
    ///
    /// It asks a follower, which learns of a new leader seconds before the connection to a powerless server times out.
    pub async fn next_leader(&mut self, controllers: &impl ControllerDirectory, session: Channel) -> String {
        loop {
            match self.watch(controllers, session.clone()).await {
                Ok(Some(leader)) => return leader,
                Ok(None) => {}
                Err(status) => tracing::debug!(cause = status.message(), "cannot watch the controllers; retrying"),
            }
            sleep(WATCH_AGAIN_AFTER).await;
        }
    }

    async fn watch(
        &mut self,
        controllers: &impl ControllerDirectory,
        leader: Channel,
    ) -> Result<Option<String>, Status> {
        let mut at_leader = watch_members(leader).await?;
        loop {
            let at_follower = async {
                match &mut self.follower {
                    Some((_, updates)) => updates.message().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                update = at_leader.message() => match update? {
                    Some(update) => self.follow(controllers, update).await?,
                    None => return Ok(None),
                },
                update = at_follower => match update {
                    Ok(Some(update)) if self.later_leader(&update).is_some() => return Ok(self.later_leader(&update)),
                    Ok(Some(_)) => {}
                    ended => {
                        self.follower = None;
                        return ended.map(|_| None);
                    }
                },
            }
        }
    }

    /// Takes in the leader's list, and connects to one of the followers in it unless that was done before.
    async fn follow(&mut self, controllers: &impl ControllerDirectory, update: MemberAddresses) -> Result<(), Status> {
        controllers.update(&update).await;
        // A leader that has lost its quorum names neither itself nor a period.
        if update.fence.is_none() {
            return Ok(());
        }
        self.spread = Duration::from_millis(update.reconnect_spread_ms);

        let mut followers = update.addresses;
        followers.retain(|address| *address != update.leader_address);
        self.follower.take_if(|(address, _)| !followers.contains(address));
        if self.follower.is_none() && !followers.is_empty() {
            followers.shuffle(&mut rand::rng());
            let with_few_pings = |endpoint: Endpoint| endpoint.http2_keep_alive_interval(FOLLOWER_PING);
            let (address, channel) = connect_with(&followers, &controllers.tls(), with_few_pings).await?;
            self.follower = Some((address, watch_members(channel).await?));
        }
        Ok(())
    }
}

async fn watch_members(channel: Channel) -> Result<Streaming<MemberAddresses>, Status> {
    Ok(NodesClient::new(channel).watch_members(WatchMembersRequest {}).await?.into_inner())
}

/// Returns the first of these controllers that answers.
pub(super) async fn connect_with(
    addresses: &[String],
    tls: &ClientTlsConfig,
    adjust: fn(Endpoint) -> Endpoint,
) -> Result<(String, Channel), Status> {
    let endpoints: Result<Vec<_>, _> =
        addresses.iter().map(|address| endpoint(address, tls.clone()).map(adjust)).collect();
    let (index, channel) = connect_any(&endpoints.map_err(|error| Status::unavailable(error.to_string()))?).await?;
    Ok((addresses[index].clone(), channel))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: Duration = Duration::from_secs(3_600);
    const SOON: Duration = Duration::from_millis(200);

    /// Returns a finder whose session with `old` has just ended, and the sender of whether it holds requests.
    fn after_a_session(turn: Duration) -> (LeaderFinder, watch::Sender<bool>) {
        let (holds_requests, seen) = watch::channel(false);
        let mut finder = LeaderFinder::new(seen);
        finder.must_pause = true;
        let turn = Some(Instant::now() + turn);
        finder.last_session = Some(LastSession { address: "old".to_owned(), fence: Fence::default(), turn });
        (finder, holds_requests)
    }

    #[tokio::test]
    async fn only_the_last_leader_is_tried_until_the_turn() {
        assert_eq!(after_a_session(NEVER).0.next_attempt().await.as_deref(), Some("old"));
        assert_eq!(after_a_session(Duration::ZERO).0.next_attempt().await, None, "a small cluster asks all");

        let ended = Instant::now();
        let (mut finder, _holds_requests) = after_a_session(SOON);
        while let Some(address) = finder.next_attempt().await {
            assert_eq!(address, "old");
        }
        assert!(ended.elapsed() >= SOON);
    }

    #[tokio::test]
    async fn a_failed_attempt_waits_for_another_turn_unless_requests_wait() {
        let (mut finder, holds_requests) = after_a_session(Duration::ZERO);
        finder.spread = NEVER * 1_000_000;
        assert_eq!(finder.next_attempt().await, None);
        let mut attempt = std::pin::pin!(finder.next_attempt());
        assert!(tokio::time::timeout(SOON * 2, &mut attempt).await.is_err());
        holds_requests.send_replace(true);
        assert_eq!(attempt.await, None);
    }

    #[tokio::test]
    async fn a_new_leader_is_tried_at_the_turn_or_when_requests_wait() {
        let ended = Instant::now();
        let (mut finder, _holds_requests) = after_a_session(SOON);
        finder.redirected("new".to_owned());
        assert_eq!(finder.next_attempt().await.as_deref(), Some("new"));
        assert!(ended.elapsed() >= SOON);

        let (mut finder, holds_requests) = after_a_session(NEVER);
        finder.redirected("new".to_owned());
        let mut attempt = std::pin::pin!(finder.next_attempt());
        assert!(attempt.as_mut().now_or_never().is_none());
        holds_requests.send_replace(true);
        assert_eq!(attempt.await.as_deref(), Some("new"));
    }
}
