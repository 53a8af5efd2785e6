//! Decides when each name server is asked for a name, and whose answer counts.
//!
//! The node's C library asks the next server after a whole `timeout`. By then the replica's library may have given up, so the next server is
//! asked earlier, and the earlier ones can still answer.

use super::{QueryOutcome, ResolverConfig};
use crate::units::{Millis, Timestamp};

/// Time that a server has before the next one is asked too.
const HEAD_START: Millis = Millis(1_000);
/// Time that a server has before a later server's "no such name" counts. The first server often knows private names that the others do not.
/// musl gives up after 5 s.
const PATIENCE: Millis = Millis(3_000);

/// Servers are positions in [`ResolverConfig::servers`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailoverStep {
    /// Send the question, and report its outcome within the timeout.
    Ask(usize),
    /// Wait for an outcome, at most until this time.
    Wait(Option<Timestamp>),
    /// Use the reply of this server.
    Accept(usize, QueryOutcome),
    Fail(QueryOutcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServerState {
    NotAsked,
    Asked(Timestamp),
    Ended(QueryOutcome),
}

/// The servers of one lookup, which may ask for several names in turn.
#[derive(Debug)]
pub struct ServerFailover {
    /// In the order in which they are asked.
    servers: Vec<(usize, ServerState)>,
    attempts: u32,
    attempt: u32,
}

impl ServerFailover {
    /// `lookups` counts the earlier lookups of the node.
    pub fn new(config: &ResolverConfig, lookups: usize) -> Self {
        let mut servers: Vec<_> = (0..config.servers.len()).map(|server| (server, ServerState::NotAsked)).collect();
        if config.rotate {
            servers.rotate_left(lookups.checked_rem(config.servers.len()).unwrap_or(0));
        }
        Self { servers, attempts: config.attempts, attempt: 1 }
    }

    /// Prepares for the next name. Silent servers go last, so that a search waits for them only once.
    pub fn next_name(&mut self) {
        let is_silent =
            |state: &ServerState| matches!(state, ServerState::Asked(_) | ServerState::Ended(QueryOutcome::Silent));
        self.servers.sort_by_key(|(_, state)| is_silent(state));
        self.begin_attempt(1);
    }

    pub fn record(&mut self, server: usize, outcome: QueryOutcome) {
        if let Some((_, state)) = self.servers.iter_mut().find(|(one, _)| *one == server) {
            *state = ServerState::Ended(outcome);
        }
    }

    pub fn step(&mut self, now: Timestamp) -> FailoverStep {
        if let Some(step) = self.use_reply(now).or_else(|| self.ask_next(now)) {
            return step;
        }
        if self.attempt < self.attempts {
            self.begin_attempt(self.attempt + 1);
            return self.step(now);
        }
        FailoverStep::Fail(self.outcomes().map(|(_, outcome)| outcome).max().unwrap_or(QueryOutcome::Refused))
    }

    /// Returns `None` if no server has replied usefully.
    fn use_reply(&self, now: Timestamp) -> Option<FailoverStep> {
        if let Some((position, outcome)) = self.outcomes().find(|(_, outcome)| *outcome == QueryOutcome::Answer) {
            return Some(FailoverStep::Accept(self.servers[position].0, outcome));
        }
        let (position, outcome) = self.outcomes().find(|(_, outcome)| !outcome.is_failure())?;
        Some(match self.last_asked_before(position).map(|at| at + PATIENCE) {
            Some(until) if now < until => FailoverStep::Wait(Some(until)),
            _ => FailoverStep::Accept(self.servers[position].0, outcome),
        })
    }

    /// Returns `None` if all servers have failed.
    fn ask_next(&mut self, now: Timestamp) -> Option<FailoverStep> {
        let Some(position) = self.servers.iter().position(|(_, state)| *state == ServerState::NotAsked) else {
            return self.last_asked_before(self.servers.len()).map(|_| FailoverStep::Wait(None));
        };
        if let Some(until) = self.last_asked_before(position).map(|at| at + HEAD_START).filter(|until| now < *until) {
            return Some(FailoverStep::Wait(Some(until)));
        }
        self.servers[position].1 = ServerState::Asked(now);
        Some(FailoverStep::Ask(self.servers[position].0))
    }

    fn begin_attempt(&mut self, attempt: u32) {
        self.attempt = attempt;
        self.servers.iter_mut().for_each(|(_, state)| *state = ServerState::NotAsked);
    }

    /// Returns the time of the latest open question among the servers before a position.
    fn last_asked_before(&self, position: usize) -> Option<Timestamp> {
        let asked_at =
            |(_, state): &(usize, ServerState)| if let ServerState::Asked(at) = state { Some(*at) } else { None };
        self.servers[..position].iter().filter_map(asked_at).max()
    }

    /// Returns positions with their outcomes.
    fn outcomes(&self) -> impl Iterator<Item = (usize, QueryOutcome)> {
        self.servers.iter().enumerate().filter_map(|(position, (_, state))| match state {
            ServerState::Ended(outcome) => Some((position, *outcome)),
            ServerState::NotAsked | ServerState::Asked(_) => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::FailoverStep::*;
    use super::QueryOutcome::*;
    use super::*;

    /// A server's delay in milliseconds, and its outcome.
    type MockServer = (u64, QueryOutcome);
    const DEAD: MockServer = (5_000, Silent);

    fn config(servers: usize) -> ResolverConfig {
        ResolverConfig { servers: vec![SocketAddr::from(([192, 0, 2, 1], 53)); servers], ..ResolverConfig::default() }
    }

    /// Returns the servers that were asked, the last step and its time.
    fn run(failover: &mut ServerFailover, servers: &[MockServer]) -> (Vec<usize>, FailoverStep, u64) {
        let mut now = 0;
        let mut asked = Vec::new();
        let mut due = std::collections::BTreeSet::new();
        loop {
            match failover.step(Timestamp(now)) {
                Ask(server) => {
                    asked.push(server);
                    due.insert((now + servers[server].0, server));
                }
                Wait(Some(until)) if due.first().is_none_or(|(at, _)| *at > until.0) => now = until.0,
                Wait(_) => {
                    let (at, server) = due.pop_first().expect("a question is open");
                    now = at;
                    failover.record(server, servers[server].1);
                }
                last => return (asked, last, now),
            }
        }
    }

    #[test]
    fn the_first_server_that_knows_decides() {
        let cases: [(&[MockServer], &[usize], FailoverStep, u64); 11] = [
            (&[(10, Answer), (10, Answer)], &[0], Accept(0, Answer), 10),
            (&[(10, NoName), (10, Answer)], &[0], Accept(0, NoName), 10),
            (&[(10, Refused), (10, ServerFailure), (10, Answer)], &[0, 1, 2], Accept(2, Answer), 30),
            (&[DEAD, (10, Answer)], &[0, 1], Accept(1, Answer), 1_010),
            (&[DEAD, DEAD, (10, Answer)], &[0, 1, 2], Accept(2, Answer), 2_010),
            (&[(2_500, Answer), (10, NoName), (10, NoName)], &[0, 1], Accept(0, Answer), 2_500),
            (&[DEAD, (10, NoName)], &[0, 1], Accept(1, NoName), 3_000),
            (&[(4_500, Answer), (10, Refused)], &[0, 1], Accept(0, Answer), 4_500),
            (&[DEAD, DEAD], &[0, 1, 0, 1], Fail(Silent), 12_000),
            (&[(10, ServerFailure), (10, Refused)], &[0, 1, 0, 1], Fail(ServerFailure), 40),
            (&[], &[], Fail(Refused), 0),
        ];
        for (servers, asked, last, at) in cases {
            let mut failover = ServerFailover::new(&config(servers.len()), 7);
            assert_eq!(run(&mut failover, servers), (asked.to_vec(), last, at), "{servers:?}");
        }
    }

    #[test]
    fn a_search_waits_for_a_dead_server_once() {
        let servers = [DEAD, (10, NoName)];
        let mut failover = ServerFailover::new(&config(2), 0);
        run(&mut failover, &servers);
        failover.next_name();
        assert_eq!(run(&mut failover, &servers), (vec![1], Accept(1, NoName), 10));
    }

    #[test]
    fn rotate_and_attempts_are_obeyed() {
        let config = ResolverConfig { rotate: true, attempts: 1, ..config(3) };
        let asked = |lookups| run(&mut ServerFailover::new(&config, lookups), &[(1, Refused); 3]).0;
        assert_eq!([0, 1, 5].map(asked), [[0, 1, 2], [1, 2, 0], [2, 0, 1]]);
    }
}
