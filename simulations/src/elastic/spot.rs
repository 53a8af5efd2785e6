//! Pools of three sizes follow a trace. Each size also exists as a spot server, which the cloud can take back.

use std::collections::BTreeMap;

use bellows_core::ids::NodeId;
use bellows_core::input::Request;
use bellows_types::pool::{HourlyPrice, PoolHeadroom, PoolSpec};
use bellows_types::{Millis, Resources, Timestamp};

use super::cluster::ElasticCluster;
use super::scenarios::{pool, web_app};
use super::traffic::RequestFlow;
use crate::random::RandomStream;

/// The replicas that a server holds, and its price on demand. Larger servers cost a little less for each replica.
const SIZES: [(u64, HourlyPrice); 3] =
    [(2, HourlyPrice(102_000)), (4, HourlyPrice(195_000)), (8, HourlyPrice(372_000))];
const SPOT_DISCOUNT: u64 = 3;
/// Each spot server is reclaimed with a chance of 5 % in an hour.
const SECONDS_PER_RECLAIM: u64 = 20 * 3_600;
const NOTICE: Millis = Millis(120_000);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpotReplayOutcome {
    pub requests: u64,
    pub late: u64,
    /// From each server's creation until its end, in millionths of the currency.
    pub cost: u64,
    /// Of the cheapest spot servers for the most replicas that are wanted in each minute, and for the headroom.
    pub cheapest_cost: u64,
    /// The same for the mean number of replicas in each minute, rounded up.
    pub cheapest_cost_of_mean: u64,
    pub servers_created: u64,
    pub reclaimed: u64,
    /// Servers that were ordered to replace a more expensive one.
    pub replacements: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReturnToSpotOutcome {
    /// From when spot servers are in stock again, until no other server is left.
    pub minutes: Option<u64>,
    /// Servers that are ordered as replacements in the hours after the second one.
    pub later_replacements: u64,
    pub late: u64,
}

/// A cluster whose only fixed node has the ingress, and no capacity for replicas.
struct SpotCluster {
    cluster: ElasticCluster,
    flow: RequestFlow,
    /// When each server that has got its notice disappears.
    notices: BTreeMap<String, Timestamp>,
    reclaimed: u64,
    /// Sum of the hourly prices of all seconds.
    price_seconds: u64,
    random: RandomStream,
}

impl SpotCluster {
    /// `headroom` counts the smallest servers.
    fn new(headroom: u32) -> Self {
        let both_kinds = |(replicas, price): (u64, HourlyPrice)| {
            let spot_price = HourlyPrice(price.0 / SPOT_DISCOUNT);
            [
                PoolSpec { price: Some(price), ..pool(&format!("fixed-{replicas}"), replicas, 100) },
                PoolSpec { price: Some(spot_price), is_spot: true, ..pool(&format!("spot-{replicas}"), replicas, 100) },
            ]
        };
        let mut pools: Vec<PoolSpec> = SIZES.into_iter().flat_map(both_kinds).collect();
        pools[0].headroom = if headroom > 0 { PoolHeadroom::Servers(headroom) } else { PoolHeadroom::None };
        let mut cluster = ElasticCluster::new(1, pools);
        cluster.join("ingress", Resources::default(), BTreeMap::new());
        cluster.request(Request::apply([web_app(2)]));
        Self {
            flow: RequestFlow::new(cluster.app("web"), NodeId(1)),
            cluster,
            notices: BTreeMap::new(),
            reclaimed: 0,
            price_seconds: 0,
            random: RandomStream::new(1, "reclaims"),
        }
    }

    /// Returns the replicas that were wanted in each second.
    fn run_minute(&mut self, requests: u64, reclaims: bool) -> Vec<u64> {
        let (app, mut wanted) = (self.cluster.app("web"), Vec::new());
        let Self { cluster, flow, notices, reclaimed, price_seconds, random } = self;
        flow.run_minute(cluster, requests, |cluster| {
            wanted.extend(cluster.core.view().cluster().map(|view| u64::from(view.wanted(app))));
            *price_seconds += cluster.cloud.servers.values().map(|server| server.pool.cost()).sum::<u64>();
            if reclaims {
                *reclaimed += reclaim(cluster, notices, random);
            }
        });
        wanted
    }
}

/// Gives notice to some spot servers, and removes those whose time is up. Returns the number of new notices.
fn reclaim(cluster: &mut ElasticCluster, notices: &mut BTreeMap<String, Timestamp>, random: &mut RandomStream) -> u64 {
    let now = cluster.now;
    for (key, _) in notices.iter().filter(|(_, ends)| **ends <= now) {
        cluster.cloud.servers.remove(key);
        cluster.agents.retain(|_, agent| agent.name != *key);
    }
    notices.retain(|_, ends| now < *ends);
    let running = cluster.cloud.servers.iter().filter(|(_, server)| server.pool.is_spot && server.joins_at.is_none());
    let keys = running.map(|(key, _)| key).filter(|key| !notices.contains_key(*key));
    let chosen: Vec<String> = keys.filter(|_| random.below(SECONDS_PER_RECLAIM) == 0).cloned().collect();
    for key in &chosen {
        notices.insert(key.clone(), now + NOTICE);
        for agent in cluster.agents.values_mut().filter(|agent| agent.name == *key) {
            agent.shuts_down_at = Some(now + NOTICE);
        }
    }
    chosen.len() as u64
}

/// Returns the lowest hourly price for each number of replicas up to `most`.
fn cheapest_prices(most: u64) -> Vec<u64> {
    let mut prices = vec![0];
    for replicas in 1..=most {
        let with = |(size, price): (u64, HourlyPrice)| {
            price.0 / SPOT_DISCOUNT + prices[replicas.saturating_sub(size) as usize]
        };
        let lowest = SIZES.into_iter().map(with).min();
        prices.extend(lowest);
    }
    prices
}

/// Serves requests per minute. `headroom` counts servers for two replicas.
pub fn replay_with_spot_servers(per_minute: &[u64], headroom: u32) -> SpotReplayOutcome {
    let mut own = SpotCluster::new(headroom);
    // The cluster has served before the trace begins.
    for requests in per_minute.iter().take(1).cycle().take(15) {
        own.run_minute(*requests, false);
    }
    let (earlier_requests, earlier_late, earlier_price) = (own.flow.arrivals, own.flow.late, own.price_seconds);

    let spare_replicas = u64::from(headroom) * SIZES[0].0;
    let (mut most, mut mean) = (Vec::new(), Vec::new());
    for requests in per_minute {
        let wanted = own.run_minute(*requests, true);
        most.extend(wanted.iter().max().map(|replicas| replicas + spare_replicas));
        mean.push(wanted.iter().sum::<u64>().div_ceil(60) + spare_replicas);
    }
    let prices = cheapest_prices(most.iter().copied().max().unwrap_or(0));
    let cheapest = |minutes: &[u64]| minutes.iter().map(|replicas| prices[*replicas as usize]).sum::<u64>() / 60;
    SpotReplayOutcome {
        requests: own.flow.arrivals - earlier_requests,
        late: own.flow.late - earlier_late,
        cost: (own.price_seconds - earlier_price) / 3_600,
        cheapest_cost: cheapest(&most),
        cheapest_cost_of_mean: cheapest(&mean),
        servers_created: own.cluster.cloud.created.len() as u64,
        reclaimed: own.reclaimed,
        replacements: own.cluster.replacements,
    }
}

/// Serves a constant load for some hours. Spot servers are out of stock until shortly before those begin.
pub fn return_to_spot_servers(requests_per_minute: u64, hours: u64) -> ReturnToSpotOutcome {
    let mut own = SpotCluster::new(1);
    own.cluster.cloud.is_spot_out_of_stock = true;
    for _ in 0..30 {
        own.run_minute(requests_per_minute, false);
    }

    own.cluster.cloud.is_spot_out_of_stock = false;
    let (earlier_late, mut minutes, mut earlier_replacements) = (own.flow.late, None, 0);
    for minute in 1..=60 * hours {
        own.run_minute(requests_per_minute, false);
        let is_all_spot = own.cluster.cloud.servers.values().all(|server| server.pool.is_spot);
        minutes = minutes.or(is_all_spot.then_some(minute));
        if minute <= 120 {
            earlier_replacements = own.cluster.replacements;
        }
    }
    ReturnToSpotOutcome {
        minutes,
        later_replacements: own.cluster.replacements - earlier_replacements,
        late: own.flow.late - earlier_late,
    }
}
