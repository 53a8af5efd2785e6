//! Looks up names outside the cluster on behalf of replicas. [`bellows_agent_core::names`] decides; `exchange` talks to one server, and
//! `message` reads and writes DNS messages.
//!
//! It does not use hickory's resolver, which returns records: replicas get the server's own message, whatever its types and flags.

mod exchange;
mod message;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bellows_agent_core::names::{
    FailoverStep, NameSearch, OutsideName, QueryOutcome, ResolverConfig, SearchCandidate, ServerFailover,
};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

pub(crate) use exchange::{read_message, write_message};
pub(crate) use message::{DnsQuestion, DnsTransport};

use super::clock::IngressClock;
use exchange::exchange;

/// Lookups of one replica that use sockets at the same time.
const MAX_RUNNING: usize = 128;
/// The same with those that wait for their turn. Further ones fail at once, because the replica's socket must be read for app names.
const MAX_ADMITTED: usize = 1_024;
/// Clients have given up long before.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits the outside lookups of one replica.
#[derive(Debug)]
pub(crate) struct LookupLimits {
    admitted: Semaphore,
    running: Semaphore,
}

impl Default for LookupLimits {
    fn default() -> Self {
        Self { admitted: Semaphore::new(MAX_ADMITTED), running: Semaphore::new(MAX_RUNNING) }
    }
}

#[derive(Debug, Default)]
pub(crate) struct OutsideResolver {
    config: Mutex<Arc<ResolverConfig>>,
    lookups: AtomicUsize,
}

impl OutsideResolver {
    /// Lookups in progress keep the previous settings.
    pub(crate) fn configure(&self, config: ResolverConfig) {
        *self.config.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(config);
    }

    /// Returns the reply for the replica, or `None` if it cannot be encoded.
    pub(crate) async fn resolve(
        &self,
        question: &DnsQuestion,
        name: &OutsideName,
        limits: &LookupLimits,
    ) -> Option<Vec<u8>> {
        let config = self.config.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let ipv6 = question.record_type() == RecordType::AAAA;
        if (ipv6 || question.record_type() == RecordType::A)
            && let Some(addresses) = config.local_addresses(name, ipv6)
        {
            return question.reply_with_addresses(&addresses);
        }
        let limited = async {
            let _admitted = limits.admitted.try_acquire().ok()?;
            let _running = limits.running.acquire().await.ok()?;
            let failover = ServerFailover::new(&config, self.lookups.fetch_add(1, Ordering::Relaxed));
            OutsideLookup { config: &config, question, failover }.search(NameSearch::new(&config, name, ipv6)).await
        };
        let reply = timeout(LOOKUP_TIMEOUT, limited).await.ok().flatten();
        reply.or_else(|| question.reply_without_records(ResponseCode::ServFail))
    }
}

struct OutsideLookup<'l> {
    config: &'l ResolverConfig,
    question: &'l DnsQuestion,
    failover: ServerFailover,
}

impl OutsideLookup<'_> {
    /// Returns `None` if the servers failed.
    async fn search(mut self, mut search: NameSearch) -> Option<Vec<u8>> {
        // The server's own negative reply tells the client how long it may be cached.
        let mut reply_as_asked = None;
        while let Some(candidate) = search.next_candidate() {
            // A name that is too long with this domain does not exist.
            let Some(sent) = self.question.for_candidate(&candidate) else { continue };
            let (outcome, reply) = self.ask_servers(&sent).await;
            search.record(&candidate, outcome);
            match candidate {
                SearchCandidate::AsAsked => reply_as_asked = reply.map(|reply| (outcome, reply)),
                SearchCandidate::Searched(_) if outcome == QueryOutcome::Answer => {
                    return self.question.reply_with_alias(&sent, &reply?);
                }
                SearchCandidate::Searched(_) => {}
            }
            self.failover.next_name();
        }
        match (search.outcome(), reply_as_asked) {
            (outcome, Some((as_asked, reply))) if outcome == as_asked => self.question.fit(reply),
            (QueryOutcome::NoName, _) => self.question.reply_without_records(ResponseCode::NXDomain),
            (QueryOutcome::NoData, _) => self.question.reply_without_records(ResponseCode::NoError),
            _ => None,
        }
    }

    async fn ask_servers(&mut self, sent: &DnsQuestion) -> (QueryOutcome, Option<Vec<u8>>) {
        let clock = IngressClock::start();
        // Dropping it closes the sockets of the open questions.
        let mut open = JoinSet::new();
        let mut replies = vec![None; self.config.servers.len()];
        loop {
            let longest = match self.failover.step(clock.now()) {
                FailoverStep::Accept(server, outcome) => return (outcome, replies[server].take()),
                FailoverStep::Fail(outcome) => return (outcome, None),
                FailoverStep::Wait(until) => until.map_or(LOOKUP_TIMEOUT, |until| clock.until(until)),
                FailoverStep::Ask(server) => {
                    let reply = exchange(self.config, server, sent.clone());
                    open.spawn_local(async move { (server, reply.await) });
                    continue;
                }
            };
            match timeout(longest, open.join_next()).await {
                Ok(Some(Ok((server, (outcome, reply))))) => {
                    self.failover.record(server, outcome);
                    replies[server] = reply;
                }
                // The task has panicked, which its thread has reported.
                Ok(Some(Err(_)) | None) => return (QueryOutcome::ServerFailure, None),
                Err(_) => {}
            }
        }
    }
}
