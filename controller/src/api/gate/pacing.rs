//! Limits the calls of each tenant, and of each address without a valid credential.
//!
//! A call above the rate waits. A quick refusal would let a client that retries at once use as much CPU time as before.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bellows_core::model::access::Account;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

/// 100 calls a second.
const PER_CALL: Duration = Duration::from_millis(10);
/// After a quiet time, the calls of this long need not wait.
const BURST: Duration = Duration::from_secs(5);
const MAX_WAIT: Duration = Duration::from_secs(5);
const REFUSAL_DELAY: Duration = Duration::from_secs(1);
const BYTES_PER_CALL: u32 = 16 << 10;
/// What a refused call costs in addition.
const REFUSAL_COST: u32 = 4;
/// `logs --follow` has a call for each replica.
const OPEN_CALLS_OF_ACCOUNT: usize = 2_048;
const OPEN_CALLS_OF_ADDRESS: usize = 128;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum QueueOwner {
    Tenant(String),
    Account(String),
    Address(IpAddr),
}

struct CallQueue {
    /// Held by the call that is next. Tokio's mutex is fair.
    next: tokio::sync::Mutex<()>,
    open_calls: Arc<Semaphore>,
    /// When the calls so far would have been made at the permitted rate.
    paid_at: Mutex<Instant>,
}

#[derive(Default)]
struct CallQueues {
    all: BTreeMap<QueueOwner, Arc<CallQueue>>,
    /// Idle queues are dropped when there are more than this.
    limit: usize,
}

#[derive(Default)]
pub(crate) struct Pacer(Mutex<CallQueues>);

/// A call that counts as open until this is dropped.
pub(crate) struct PacedCall {
    /// The caller's own queue, and that of its tenant. The last one has the rate.
    queues: Vec<Arc<CallQueue>>,
    _open: OwnedSemaphorePermit,
}

impl Pacer {
    /// Waits for the turn of a call. Admins of the whole cluster have no limit, so that they can always revoke the cause of a flood.
    pub(crate) async fn admit(
        &self,
        account: Option<&Account>,
        address: IpAddr,
        cost: u32,
    ) -> Result<Option<Arc<PacedCall>>, Status> {
        let owners = match account {
            Some(account) if account.grant.is_unlimited() => return Ok(None),
            // Each account has one call in its tenant's queue, so a flooding token does not keep out its tenant's users.
            Some(account) => {
                [Some(QueueOwner::Account(account.id.clone())), account.grant.tenant.clone().map(QueueOwner::Tenant)]
            }
            None => [Some(QueueOwner::Address(network_of(address))), None],
        };
        let queues: Vec<_> = owners.into_iter().flatten().map(|owner| self.queue(owner)).collect();
        let too_many = |what| {
            let caller = account.map_or_else(|| format!("address {address}"), Account::full_name);
            Status::resource_exhausted(format!(
                "{}: {caller} {what}; make fewer API calls at once, and retry",
                bellows_http::TOO_MANY_CALLS
            ))
        };
        let Ok(open) = queues[0].open_calls.clone().try_acquire_owned() else {
            if account.is_some() {
                sleep(REFUSAL_DELAY).await;
            }
            return Err(too_many("has reached the limit of open API calls"));
        };
        let call = PacedCall { queues, _open: open };
        timeout(MAX_WAIT, call.wait(cost)).await.map_err(|_| too_many("has waited 5 s for its rate limit"))?;
        Ok(Some(Arc::new(call)))
    }

    fn queue(&self, owner: QueueOwner) -> Arc<CallQueue> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if queues.all.len() > queues.limit {
            queues.all.retain(|_, queue| Arc::strong_count(queue) > 1 || !queue.charge(Duration::ZERO).is_zero());
            queues.limit = 2 * queues.all.len() + 64;
        }
        let most = if matches!(owner, QueueOwner::Address(_)) { OPEN_CALLS_OF_ADDRESS } else { OPEN_CALLS_OF_ACCOUNT };
        let create = || CallQueue {
            next: Default::default(),
            open_calls: Arc::new(Semaphore::new(most)),
            paid_at: Mutex::new(Instant::now()),
        };
        queues.all.entry(owner).or_insert_with(|| create().into()).clone()
    }
}

/// One client usually has a whole /64 of IPv6 addresses.
fn network_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        IpAddr::V4(_) => address,
    }
}

impl CallQueue {
    /// Returns how far the calls are ahead of the rate.
    fn charge(&self, time: Duration) -> Duration {
        let now = Instant::now();
        let mut paid_at = self.paid_at.lock().unwrap_or_else(PoisonError::into_inner);
        *paid_at = now.max(*paid_at) + time;
        *paid_at - now
    }
}

impl PacedCall {
    async fn wait(&self, cost: u32) {
        let mut turns = Vec::new();
        for queue in &self.queues {
            turns.push(queue.next.lock().await);
        }
        if let Some(ahead) = self.charge(Duration::ZERO).checked_sub(BURST) {
            sleep(ahead).await;
        }
        self.charge(PER_CALL * cost);
    }

    /// Large requests and responses delay the following calls.
    pub(crate) fn charge_bytes(&self, bytes: usize) {
        self.charge(PER_CALL * u32::try_from(bytes).unwrap_or(u32::MAX) / BYTES_PER_CALL);
    }

    pub(crate) fn charge_refusal(&self) {
        self.charge(PER_CALL * REFUSAL_COST);
    }

    fn charge(&self, time: Duration) -> Duration {
        self.queues.last().map_or(Duration::ZERO, |queue| queue.charge(time))
    }
}

#[cfg(test)]
mod tests {
    use bellows_core::model::grant::{AccessRole, Grant};
    use futures_util::FutureExt;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn only_the_flooding_tenant_waits() {
        let user = |name, tenant: &str| Account {
            grant: Grant::new(AccessRole::Admin, Some(tenant.to_owned())),
            ..Account::built_in(name, AccessRole::Admin)
        };
        let pacer = Pacer::default();
        let passes = |account: &Account, cost| {
            pacer.admit(Some(account), ADDRESS, cost).now_or_never().is_some_and(|call| call.is_ok())
        };
        assert!(passes(&user("ann", "loud"), 100_000));
        assert!(!passes(&user("bob", "loud"), 1), "another account does not double the rate");
        assert!(passes(&user("eve", "quiet"), 1));
        assert!((0..2).all(|_| passes(&Account::built_in("admin", AccessRole::Admin), 100_000)));
    }

    #[tokio::test]
    async fn an_address_has_few_open_calls() {
        let pacer = Pacer::default();
        let calls = futures_util::future::join_all((0..200).map(|_| pacer.admit(None, ADDRESS, 0))).await;
        assert_eq!(calls.iter().flatten().count(), OPEN_CALLS_OF_ADDRESS);
        drop(calls);
        assert!(pacer.admit(None, ADDRESS, 0).await.is_ok());
    }
}
