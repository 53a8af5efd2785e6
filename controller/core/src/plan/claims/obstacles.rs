//! Finds out for `explain` what keeps a claim from getting capacity.

use bellows_types::capacity::Rank;
use bellows_types::{NodeId, Resources};

use super::claim::Claim;
use super::offers::OfferCache;
use crate::capacity::ledger::NodeLedger;
use crate::context::ClusterView;

/// What a claim can get on a set of nodes, and what is in its way.
#[derive(Default)]
pub struct Obstacles {
    /// Free, or held by replicas that it may evict.
    pub obtainable: Resources,
    /// One node has enough of that.
    pub fits: bool,
    /// One node would have enough if no replica held its busy mark.
    pub fits_without_marks: bool,
    /// The lowest rank of another app that keeps its capacity.
    pub lowest_kept: Option<Rank>,
    pub has_own_replicas: bool,
}

impl Obstacles {
    pub fn on(view: &ClusterView<'_>, nodes: impl Iterator<Item = NodeId>, claim: Claim, size: Resources) -> Self {
        let chain = claim.chain(view);
        let owner = view.model.active_run(claim.app).map(|run| run.app);
        let mut cache = OfferCache::default();
        let mut found = Self::default();
        for node in nodes {
            let ledger = NodeLedger::of(view, node);
            let mut here = ledger.rest.free();
            let mut marked = Resources::default();
            for offer in cache.offers(view, node, &ledger) {
                // A run has the priority of its app, so raising that would not help.
                if offer.app == claim.app || (Some(offer.app) == owner && !claim.outranks(&offer, &chain)) {
                    found.has_own_replicas = true;
                } else if !claim.outranks(&offer, &chain) {
                    found.lowest_kept = found.lowest_kept.into_iter().chain([offer.cost.rank]).min();
                } else if offer.is_marked_against(view, claim.app) {
                    marked += offer.amount;
                } else {
                    here += offer.amount;
                }
            }
            found.obtainable += here;
            found.fits |= size.fits(&here);
            found.fits_without_marks |= size.fits(&(here + marked));
        }
        found
    }
}
