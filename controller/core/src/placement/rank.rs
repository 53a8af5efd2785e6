//! Ranks the nodes that can take a replica.

use crate::context::ClusterView;
use crate::ids::NodeId;
use crate::state::candidate_tree::Key;
use crate::state::node::NodeStatus;
use crate::state::placement::NodeRank;

/// Ranks a node for an app that has `same_app` replicas there and crashed there `crashes` times, without the spread.
pub fn rank(view: &ClusterView<'_>, node: NodeId, same_app: u32, crashes: u32) -> NodeRank {
    let Some(status) = view.state.node(node) else {
        return NodeRank::worst(node);
    };
    let rank = node_rank(view, node, status, same_app);
    NodeRank { distrust: rank.distrust + crashes, ..rank }
}

/// The part that is the same for all requests of an equivalence class.
pub fn node_rank(view: &ClusterView<'_>, node: NodeId, status: &NodeStatus, same_app: u32) -> NodeRank {
    let load = status.load();
    let load_step = load.0.saturating_add(sharing_penalty(same_app)) / view.limits.load_step.0.max(1);
    let draw = draw(view.seed, node, status.draws);
    NodeRank {
        skew: 0,
        distrust: status.distrust(),
        overloaded: status.is_overloaded(load),
        unneeded: view.state.pools.unneeded.contains_key(&node),
        load_step,
        same_app,
        draw,
        node,
    }
}

/// Returns the load, in thousandths, that weighs as much as an app's replicas on a node: 250 for one, 60 more for each doubling. The
/// limit keeps a large app from filling small nodes while large ones are idle.
fn sharing_penalty(same_app: u32) -> u32 {
    same_app.checked_ilog2().map_or(0, |doublings| (250 + 60 * doublings).min(500))
}

/// Positions of these fields in a key.
const OVERLOADED_SHIFT: u32 = 113;
pub const UNNEEDED_SHIFT: u32 = 112;
pub const SAME_APP_SHIFT: u32 = 64;

impl NodeRank {
    /// Packs all fields but the skew into one number that compares as they do.
    pub fn key(&self) -> Key {
        let narrow = |value: u32, bits: u32| Key::from(value.min((1 << bits) - 1));
        // 14 + 1 + 1 + 24 + 24 + 32 + 32 = 128 bits.
        narrow(self.distrust, 14) << 114
            | Key::from(self.overloaded) << OVERLOADED_SHIFT
            | Key::from(self.unneeded) << UNNEEDED_SHIFT
            | narrow(self.load_step, 24) << 88
            | narrow(self.same_app, 24) << SAME_APP_SHIFT
            | Key::from(self.draw) << 32
            | Key::from(self.node.0)
    }
}

pub fn is_overloaded(key: Key) -> bool {
    (key >> OVERLOADED_SHIFT) & 1 == 1
}

pub fn is_unneeded(key: Key) -> bool {
    (key >> UNNEEDED_SHIFT) & 1 == 1
}

/// Returns the same number for the same seed (the finisher of splitmix64).
fn draw(seed: u64, node: NodeId, round: u32) -> u32 {
    let mut z = seed ^ (u64::from(node.0) << 32 | u64::from(round)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    ((z ^ (z >> 31)) >> 32) as u32
}
