//! Records reads and writes of one app at all members under faults, and checks them for linearizability.
//!
//! Each write has its own value, and the cluster numbers the writes with generations. That fixes the only possible order, so the check needs no
//! search: this order must agree with the values and with real time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bellows_cli::connection::Connection;
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_local::Cluster;
use bellows_local::processes::ProcessSelector;
use futures_util::future::try_join_all;
use rustix::process::{Pid, Signal, kill_process};

use super::hosts::LocalHosts;
use crate::controller_group::{read_register, write_register};
use crate::rows::Row;

const CLIENTS: u32 = 6;
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug)]
struct Operation {
    is_write: bool,
    value: u32,
    /// `None`: a write without an answer, which may take effect at any later time.
    generation: Option<u64>,
    start: Duration,
    end: Duration,
}

pub async fn run(duration: Duration, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let mut hosts = LocalHosts::start(1, globals).await?;
    let created =
        Operation { is_write: true, value: 0, generation: Some(1), start: Duration::ZERO, end: Duration::ZERO };
    let (history, began) = (RefCell::new(vec![created]), Instant::now());
    let members = bellows_local::servers::controller(&hosts.cluster.plan);
    let client = |number| {
        run_client(hosts.connection.clone(), &members[number as usize / 2], number, (began, duration), &history)
    };
    let (clients, mut faults) = (try_join_all((0..CLIENTS).map(client)), 0);
    let inject = async {
        while began.elapsed() < duration {
            inject_fault(&mut hosts, faults).await?;
            faults += 1;
        }
        Ok(())
    };
    tokio::try_join!(clients, inject)?;
    let history = history.into_inner();
    Ok(vec![
        Row::new(
            "operations answered",
            history.iter().filter(|one| one.generation.is_some()).count() as f64,
            "operations",
        ),
        Row::new("kills, cuts and pauses", faults.into(), "faults"),
        Row::new("violations of linearizability", violations(history) as f64, "operations").at_most(0.0),
    ])
}

/// Each member has one writer and one reader, which keeps asking a deposed leader while the writer waits.
async fn run_client(
    mut connection: Connection,
    member: &str,
    number: u32,
    (began, duration): (Instant, Duration),
    history: &RefCell<Vec<Operation>>,
) -> Result<(), Failure> {
    let is_write = number.is_multiple_of(2);
    for value in (number + 1..).step_by(CLIENTS as usize).take_while(|_| began.elapsed() < duration) {
        if !connection.address().ends_with(member) {
            connection.prefer(member).map_err(|error| Failure::from_error(&error))?;
        }
        let start = began.elapsed();
        let answer = match is_write {
            true => Some((value, write_register(&mut connection, value).await.ok())),
            false => read_register(&mut connection).await.ok().map(|(value, generation)| (value, Some(generation))),
        };
        history.borrow_mut().extend(answer.map(|(value, generation)| Operation {
            is_write,
            value,
            generation,
            start,
            end: began.elapsed(),
        }));
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

async fn inject_fault(hosts: &mut LocalHosts, number: u32) -> Result<(), Failure> {
    let wait = || tokio::time::sleep(Duration::from_millis(rand::random_range(300..2_500)));
    let leader = hosts.leader().await?;
    wait().await;
    let host = if rand::random_bool(0.7) { leader } else { format!("m{}", rand::random_range(1..=3)) };
    match number % 4 {
        0 => {
            hosts.kill(&host).await?;
            wait().await;
            hosts.change(&host, Cluster::restart).await.map(drop)
        }
        // Clients still reach it.
        cuts @ (1 | 2) => {
            for other in ["m1", "m2", "m3"].into_iter().filter(|other| *other != host).take(cuts as usize) {
                hosts.change(&host, move |cluster, host| cluster.cut(host, Some(other))).await?;
            }
            wait().await;
            hosts.change(&host, |cluster, _| cluster.heal(None)).await
        }
        _ => {
            let pids = hosts
                .change(&host, |cluster, host| {
                    Ok(cluster.processes(cluster.plan.host(host)?, ProcessSelector::Controller))
                })
                .await?;
            let send = |signal| {
                pids.iter()
                    .filter_map(|pid| Pid::from_raw(pid.cast_signed()))
                    .try_for_each(|pid| kill_process(pid, signal))
            };
            send(Signal::STOP).map_err(std::io::Error::from)?;
            wait().await;
            Ok(send(Signal::CONT).map_err(std::io::Error::from)?)
        }
    }
}

fn violations(mut history: Vec<Operation>) -> usize {
    let seen: BTreeMap<u32, u64> = history.iter().filter_map(|one| Some((one.value, one.generation?))).collect();
    for unanswered in history.iter_mut().filter(|one| one.generation.is_none()) {
        (unanswered.generation, unanswered.end) = (seen.get(&unanswered.value).copied(), Duration::MAX);
    }
    history.retain(|one| one.generation.is_some());
    history.sort_by_key(|one| (one.generation, !one.is_write, one.start));
    let (mut register, mut latest_start, mut count) = ((None, 0), Duration::ZERO, 0);
    for one in history {
        let fits = match one.is_write {
            true => std::mem::replace(&mut register, (one.generation, one.value)).0 != one.generation,
            false => register == (one.generation, one.value),
        };
        if !fits || one.end < latest_start {
            eprintln!("note: not linearizable: {one:?}");
            count += 1;
        }
        latest_start = latest_start.max(one.start);
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds operations (write, value, generation or 0, start, end) to two acknowledged writes.
    fn check(more: &[(bool, u32, u64, u64, u64)]) -> usize {
        let all = [(true, 10, 1, 0, 1), (true, 20, 2, 2, 4)].iter().chain(more);
        let operations = all.map(|&(is_write, value, generation, start, end)| Operation {
            is_write,
            value,
            generation: (generation > 0).then_some(generation),
            start: Duration::from_secs(start),
            end: Duration::from_secs(end),
        });
        violations(operations.collect())
    }

    #[test]
    fn each_kind_of_violation_is_found() {
        assert_eq!(check(&[(false, 10, 1, 3, 9), (true, 30, 0, 5, 6), (false, 20, 2, 7, 8), (false, 30, 3, 9, 10)]), 0);
        assert_eq!(check(&[(false, 10, 1, 5, 6)]), 1, "a stale read");
        assert_eq!(check(&[(true, 30, 2, 5, 6)]), 1, "a lost write");
        assert_eq!(check(&[(false, 10, 3, 5, 6)]), 1, "a write applied twice");
        assert_eq!(check(&[(false, 30, 3, 5, 6), (true, 30, 0, 7, 8)]), 1, "a read before its write");
    }
}
