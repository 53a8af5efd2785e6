//! Chooses the best node for one replica.

use super::classes::ClassOf;
use super::filters::PlacementRequest;
use super::rank::{SAME_APP_SHIFT, UNNEEDED_SHIFT, is_overloaded, is_unneeded, rank};
use crate::context::ClusterView;
use crate::ids::NodeId;
use crate::state::app::AppStatus;
use crate::state::candidate_tree::{CandidateTree, Key, Scorer};
use crate::state::placement::{NodeRank, PlacementDecision, StartReason};

/// Returns the best node and, for the record, the second best. `None` when no node can take a replica.
pub fn choose(
    view: &ClusterView<'_>,
    request: &PlacementRequest<'_>,
    class: &ClassOf<'_>,
    reason: StartReason,
) -> Option<PlacementDecision> {
    let app = view.state.apps.get(&request.app);
    let clean = app.is_none_or(|app| request.backoff(app).is_clean());
    let by_node = request.spread.as_ref().is_some_and(|spread| spread.by_node);
    let has_own_filter =
        !request.delayed_wakes.is_empty() || request.unused_memory.is_some() || request.files_to_move.is_some();
    let keys_are_final = class.is_own() && clean && !by_node && !has_own_filter;
    let mut top = TopCandidates { view, request, class, app, skew: 0, keys_are_final, best: None, second: None };
    top.search_zones(class);
    let for_image = top.prefer_node_with_image();
    let (skew, _, node) = top.best?;
    let runner_up = top.second.map(|(_, _, node)| node);
    let status = view.state.node(node)?;
    let staying = match keys_are_final {
        true => class.class.entry(node).map_or(0, |entry| entry.replicas),
        false => class.staying(node, view.replicas_on(request.app, node)),
    };
    let crashes = app.map_or(0, |app| request.backoff(app).distrust(node, view.now));
    let load_of = |node: NodeId| view.state.node(node).map(|status| (node, status.load()));
    let load_age = view.now - status.measured_at.unwrap_or(view.now);
    let rank = NodeRank { skew, ..rank(view, node, staying, crashes) };
    Some(PlacementDecision {
        rank,
        reason,
        for_image,
        load: status.load(),
        load_age,
        runner_up: runner_up.and_then(load_of),
        is_runner_up_overloaded: top.second.is_some_and(|(_, key, _)| is_overloaded(key)),
        is_runner_up_unneeded: top.second.is_some_and(|(_, key, _)| is_unneeded(key)),
    })
}

/// Bounds the work for one placement.
const MAX_IMAGE_HOLDERS: usize = 16;

/// Excess of the spread, key and node; the smallest is the best.
type Entry = (u32, Key, NodeId);

/// The best two candidates so far.
struct TopCandidates<'a> {
    view: &'a ClusterView<'a>,
    request: &'a PlacementRequest<'a>,
    class: &'a ClassOf<'a>,
    app: Option<&'a AppStatus>,
    /// Excess of the spread in the current zone.
    skew: u32,
    /// The keys in the tree already include this app's replicas, and no node has to be ranked lower for this app.
    keys_are_final: bool,
    best: Option<Entry>,
    second: Option<Entry>,
}

impl Scorer for TopCandidates<'_> {
    fn can_improve(&self, at_least: Key) -> bool {
        self.second.is_none_or(|(skew, key, _)| (self.skew, at_least) < (skew, key))
    }

    fn score(&mut self, node: NodeId, key: Key) {
        if let Some((skew, key)) = self.final_key(node, key) {
            self.add(skew, key, node);
        }
    }
}

impl TopCandidates<'_> {
    fn add(&mut self, skew: u32, key: Key, node: NodeId) {
        let entry = Some((skew, key, node));
        if self.best.is_none_or(|(best_skew, best, _)| (skew, key) < (best_skew, best)) {
            self.second = std::mem::replace(&mut self.best, entry);
        } else if self.second.is_none_or(|(second_skew, second, _)| (skew, key) < (second_skew, second)) {
            self.second = entry;
        }
    }

    /// Replaces the best node by an equally good one that has the image. Returns whether it did.
    ///
    /// For an app that wakes from zero, the image also outweighs any load short of overload, because requests wait for the download.
    fn prefer_node_with_image(&mut self) -> bool {
        let Some((skew, key, best)) = self.best else { return false };
        let mut holders = self.view.state.images.holders(self.request.spec.manifest_digests(), best).peekable();
        if holders.peek().is_none_or(|first| *first == best) {
            return false;
        }
        let wakes = self.request.spec.scales_to_zero() && self.app.is_none_or(|app| app.counts.alive() == 0);
        let ignored_bits = if wakes { UNNEEDED_SHIFT } else { SAME_APP_SHIFT };
        let holder = holders.take(MAX_IMAGE_HOLDERS).filter_map(|node| self.evaluate(node)).min();
        let holder = holder.filter(|holder| (holder.0, holder.1 >> ignored_bits) <= (skew, key >> ignored_bits));
        if holder.is_some() {
            self.second = std::mem::replace(&mut self.best, holder);
        }
        holder.is_some()
    }

    /// Filters and ranks one node without the tree.
    fn evaluate(&self, node: NodeId) -> Option<Entry> {
        let (view, request) = (self.view, self.request);
        let entry = self.class.class.entry(node).filter(|entry| entry.eligible)?;
        view.state.node(node).filter(|status| request.spec.resources().fits(&status.free()))?;
        let skew = request.spread.as_ref().map_or(Some(0), |spread| spread.zone_excess(entry.zone as usize))?;
        let key = rank(view, node, self.class.staying(node, view.replicas_on(request.app, node)), 0).key();
        let (skew, key) = Self { skew, keys_are_final: false, ..*self }.final_key(node, key)?;
        Some((skew, key, node))
    }

    /// Searches all zones, the most promising first.
    fn search_zones(&mut self, class: &ClassOf<'_>) {
        let zones = &class.class.zones;
        let spread = self.request.spread.as_ref();
        let excess = |at: usize| spread.map_or(Some(0), |spread| spread.zone_excess(at));
        let first = match &zones[..] {
            [_] => Some(0),
            many => (0..many.len())
                .filter_map(|at| Some((excess(at)?, many[at].tree.best_key(), at)))
                .min()
                .map(|(.., at)| at),
        };
        let Some(first) = first else { return };
        let others = (0..zones.len()).filter(|at| *at != first);
        for at in std::iter::once(first).chain(others) {
            if let Some(skew) = excess(at) {
                self.skew = skew;
                self.search_zone(class, &zones[at].tree);
            }
        }
    }

    /// Takes the best two of the tree when their keys are final, which is common. Searches otherwise.
    fn search_zone(&mut self, class: &ClassOf<'_>, tree: &CandidateTree) {
        if !self.can_improve(tree.best_key()) {
            return;
        }
        let need = &self.request.spec.resources();
        let is_final =
            |(node, key): (NodeId, Key)| self.keys_are_final || self.final_key(node, key) == Some((self.skew, key));
        match tree.first_two(need, |node| class.class.leaf_of(node)) {
            Some((first, second)) if is_final(first) && second.is_none_or(is_final) => {
                let skew = self.skew;
                for (node, key) in std::iter::once(first).chain(second) {
                    self.add(skew, key, node);
                }
            }
            _ => tree.search(need, self),
        }
    }

    /// Adds what the tree does not know: this app's replicas and crashes on the node. `None` when the node is filtered out.
    fn final_key(&self, node: NodeId, key: Key) -> Option<(u32, Key)> {
        if self.keys_are_final {
            return Some((self.skew, key));
        }
        let (view, request) = (self.view, self.request);
        if let Some(filter) = request.unused_memory
            && !filter.fits(view, node, request.spec)
        {
            return None;
        }
        if request.lacks_room_for_files(view, node) {
            return None;
        }
        let Some(app) = self.app else {
            return Some((self.skew, key));
        };
        let here = app.per_node.get(&node).copied().unwrap_or(0);
        let is_full = request.backoff(app).is_full(node, view.now) || request.delayed_wakes.contains_key(&node);
        if is_full || request.spec.max_per_node.is_some_and(|most| here >= most) {
            return None;
        }
        let skew = match &request.spread {
            Some(spread) if spread.by_node => {
                let excess = spread.excess(self.class.staying(node, here));
                (spread.relax || excess == 0).then_some(excess)?
            }
            _ => self.skew,
        };
        let crashes = request.backoff(app).distrust(node, view.now);
        if crashes == 0 && (self.class.is_own() || here == 0) {
            return Some((skew, key));
        }
        Some((skew, rank(view, node, self.class.staying(node, here), crashes).key()))
    }
}
