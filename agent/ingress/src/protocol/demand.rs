//! The wire format of demand. It has ages, because the clocks of two processes differ when the server's clock was set between their starts.

use bellows_agent_core::traffic::{Demand, RejectedRequests};
use bellows_agent_core::{AppId, Millis, ReplicaId, Timestamp};
use bellows_proto::ingress::{AppDemand, ReplicaRequests};
use bellows_proto::node::{AppTraffic, RefusedRequest};
use bellows_types::wire::{InvalidField, convert_all, convert_required, required};
use std::collections::BTreeMap;

pub fn demand_to_wire(now: Timestamp, app: AppId, demand: Demand) -> AppDemand {
    let last_requests: BTreeMap<_, _> = demand.last_requests.into_iter().collect();
    let wake_times: BTreeMap<_, _> = demand.wake_times.into_iter().collect();
    let replica = |(replica, in_flight): (ReplicaId, u32)| ReplicaRequests {
        replica: Some(replica.into()),
        app: app.0,
        in_flight,
        last_ended_ago_ms: last_requests.get(&replica).map(|at| (now - *at).0),
        wake_ms: wake_times.get(&replica).map(|took| took.0),
    };
    let RejectedRequests { count: refused, why, at } = demand.refused;
    let traffic = AppTraffic {
        app: app.0,
        held: demand.held,
        arrivals: demand.arrivals,
        oldest_held_ms: demand.oldest_held.map_or(0, |since| (now - since).0),
        refused,
        last_refused: (refused > 0).then(|| RefusedRequest { why, ago_ms: (now - at).0 }),
        forwarded: Some(demand.forwarded),
        metered: Some(demand.metered.into()),
        callers: demand.callers.iter().map(|caller| caller.0).collect(),
        outcomes: demand.outcomes.into_iter().map(Into::into).collect(),
    };
    AppDemand { traffic: Some(traffic), replicas: demand.in_flight.into_iter().map(replica).collect() }
}

pub fn demand_from_wire(now: Timestamp, wire: AppDemand) -> Result<(AppId, Demand), InvalidField> {
    let before = |age_ms: u64| Timestamp(now.0.saturating_sub(age_ms));
    let traffic = required("traffic", wire.traffic)?;
    let rejected =
        |last: RefusedRequest| RejectedRequests { count: traffic.refused, why: last.why, at: before(last.ago_ms) };
    let mut demand = Demand {
        forwarded: traffic.forwarded.unwrap_or(0),
        held: traffic.held,
        arrivals: traffic.arrivals,
        oldest_held: (traffic.held > 0).then(|| before(traffic.oldest_held_ms)),
        refused: traffic.last_refused.map(rejected).unwrap_or_default(),
        metered: traffic.metered.map(Into::into).unwrap_or_default(),
        callers: traffic.callers.into_iter().map(AppId).collect(),
        outcomes: convert_all("outcomes", traffic.outcomes)?,
        ..Demand::default()
    };
    for requests in wire.replicas {
        let replica = convert_required("replica", requests.replica)?;
        demand.in_flight.push((replica, requests.in_flight));
        demand.last_requests.extend(requests.last_ended_ago_ms.map(|age| (replica, before(age))));
        demand.wake_times.extend(requests.wake_ms.map(|took| (replica, Millis(took))));
    }
    Ok((AppId(traffic.app), demand))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_arrive_on_the_clock_of_the_receiver() {
        let demand = |now: u64| Demand {
            in_flight: vec![(ReplicaId::default(), 2)],
            last_requests: vec![(ReplicaId::default(), Timestamp(now - 30))],
            wake_times: vec![(ReplicaId::default(), Millis(7))],
            forwarded: 2,
            held: 1,
            arrivals: 9,
            callers: vec![AppId(2)],
            oldest_held: Some(Timestamp(now - 20)),
            refused: RejectedRequests { count: 3, why: "full".to_owned(), at: Timestamp(now - 10) },
            ..Demand::default()
        };
        let wire = demand_to_wire(Timestamp(9_000_000), AppId(4), demand(9_000_000));
        assert_eq!(demand_from_wire(Timestamp(500), wire).expect("valid"), (AppId(4), demand(500)));
    }
}
