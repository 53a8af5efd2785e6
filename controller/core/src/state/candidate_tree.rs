//! Finds the best node that has enough room without looking at all nodes: a tournament tree. Each inner node stores the best key and
//! the largest free room below it, so a search descends only where something better could fit. One change costs O(log n).

use crate::ids::NodeId;
use bellows_types::units::{Bytes, CpuMilli, Resources};

/// Smaller is better. The lowest 32 bits are the node's id.
pub type Key = u128;

/// Key of a node that cannot take replicas.
pub const EXCLUDED: Key = Key::MAX;

pub fn node_of(key: Key) -> NodeId {
    NodeId((key & Key::from(u32::MAX)) as u32)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Summary {
    key: Key,
    free: Resources,
}

const EMPTY: Summary = Summary { key: EXCLUDED, free: Resources { cpu: CpuMilli(0), memory: Bytes(0) } };

impl Summary {
    fn of([left, right]: [Self; 2]) -> Self {
        Self { key: left.key.min(right.key), free: left.free.max(right.free) }
    }
}

/// The two children of an inner node share a cache line, because both are always read together.
#[derive(Clone, Copy, Debug)]
#[repr(align(64))]
struct Pair([Summary; 2]);

#[derive(Clone, Debug)]
pub struct CandidateTree {
    /// A power of two. Numbered as a heap: the root is 1, the children of `at` are `2 * at` and `2 * at + 1`, and the leaves are
    /// `size..2 * size`.
    size: usize,
    /// Summaries of the children by inner node. Index 0 is unused.
    pairs: Vec<Pair>,
    /// By leaf.
    nodes: Vec<NodeId>,
}

impl Default for CandidateTree {
    fn default() -> Self {
        Self { size: 2, pairs: vec![Pair([EMPTY; 2]); 2], nodes: Vec::new() }
    }
}

pub type Candidate = (NodeId, Key);

/// Evaluates candidates for one request.
pub trait Scorer {
    /// Looks at a node that has enough room. `key` is its key in the tree; its final key may only be larger.
    fn score(&mut self, node: NodeId, key: Key);
    /// Returns whether a node with at least this key can still change the result.
    fn can_improve(&self, at_least: Key) -> bool;
}

impl CandidateTree {
    /// Adds a node and returns its leaf.
    pub fn push(&mut self, node: NodeId) -> usize {
        self.nodes.push(node);
        if self.nodes.len() > self.size {
            self.grow();
        }
        self.nodes.len() - 1
    }

    fn grow(&mut self) {
        let old = self.size;
        self.size *= 2;
        let mut pairs = vec![Pair([EMPTY; 2]); self.size];
        pairs[old..old + old / 2].copy_from_slice(&self.pairs[old / 2..]);
        for at in (1..old).rev() {
            pairs[at] = Pair([Summary::of(pairs[2 * at].0), Summary::of(pairs[2 * at + 1].0)]);
        }
        self.pairs = pairs;
    }

    pub fn set(&mut self, leaf: usize, key: Key, free: Resources) {
        let mut at = self.size + leaf;
        let mut summary = if key == EXCLUDED { EMPTY } else { Summary { key, free } };
        while at > 1 {
            let pair = &mut self.pairs[at / 2].0;
            if pair[at % 2] == summary {
                return;
            }
            pair[at % 2] = summary;
            summary = Summary::of(*pair);
            at /= 2;
        }
    }

    /// Returns `EXCLUDED` when there is no candidate.
    pub fn best_key(&self) -> Key {
        Summary::of(self.pairs[1].0).key
    }

    /// Returns the best two candidates without a search: the best key names its node, and the second best is the best of the
    /// siblings on its way to the root. `None` when one of them lacks the room: then only `search` can tell.
    pub fn first_two(
        &self,
        need: &Resources,
        leaf_of: impl Fn(NodeId) -> usize,
    ) -> Option<(Candidate, Option<Candidate>)> {
        let fitting = |key: Key| {
            let node = node_of(key);
            let at = self.size + leaf_of(node);
            need.fits(&self.pairs[at / 2].0[at % 2].free).then_some((node, key))
        };
        let best = self.best_key();
        if best == EXCLUDED {
            return None;
        }
        let first = fitting(best)?;
        let (mut at, mut second) = (self.size + leaf_of(first.0), EXCLUDED);
        while at > 1 {
            second = second.min(self.pairs[at / 2].0[1 - at % 2].key);
            at /= 2;
        }
        if second == EXCLUDED { Some((first, None)) } else { Some((first, Some(fitting(second)?))) }
    }

    /// Shows the scorer every node that has enough room and can improve the result, the most promising first.
    pub fn search(&self, need: &Resources, scorer: &mut impl Scorer) {
        self.search_below(1, need, scorer);
    }

    fn search_below(&self, at: usize, need: &Resources, scorer: &mut impl Scorer) {
        let pair = &self.pairs[at].0;
        let first = usize::from(pair[1].key < pair[0].key);
        for side in [first, 1 - first] {
            let (summary, child) = (&pair[side], 2 * at + side);
            if summary.key == EXCLUDED || !need.fits(&summary.free) || !scorer.can_improve(summary.key) {
                continue;
            }
            if child < self.size {
                self.search_below(child, need, scorer);
            } else {
                scorer.score(self.nodes[child - self.size], summary.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn free(cpu: u64) -> Resources {
        Resources { cpu: CpuMilli(cpu), memory: Bytes(cpu) }
    }

    struct BestTwo(Vec<Candidate>);

    impl Scorer for BestTwo {
        fn score(&mut self, node: NodeId, key: Key) {
            self.0.push((node, key));
            self.0.sort_by_key(|candidate| candidate.1);
            self.0.truncate(2);
        }

        fn can_improve(&self, at_least: Key) -> bool {
            self.0.get(1).is_none_or(|candidate| at_least < candidate.1)
        }
    }

    #[test]
    fn search_and_first_two_agree_with_a_scan_of_all_nodes() {
        let (mut tree, mut known, mut seed) = (CandidateTree::default(), Vec::<(Key, u64)>::new(), 1u64);
        let mut random = |below: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % below
        };
        let mut without_search = 0;
        for _ in 0..20_000 {
            if known.len() < 300 && random(4) == 0 {
                tree.push(NodeId(known.len() as u32));
                known.push((EXCLUDED, 0));
            }
            let Some(last) = (known.len() as u64).checked_sub(1) else {
                continue;
            };
            let leaf = random(last + 1) as usize;
            let key = if random(5) == 0 { EXCLUDED } else { Key::from(random(100) << 32 | leaf as u64) };
            known[leaf] = (key, random(8));
            tree.set(leaf, key, free(known[leaf].1));
            let need = free(random(3));
            let able = known.iter().enumerate().filter(|(_, (key, cpu))| *key != EXCLUDED && need.fits(&free(*cpu)));
            let mut all: Vec<Candidate> = able.map(|(at, (key, _))| (NodeId(at as u32), *key)).collect();
            all.sort_by_key(|candidate| candidate.1);
            all.truncate(2);
            let mut two = BestTwo(Vec::new());
            tree.search(&need, &mut two);
            assert_eq!(two.0, all);
            if let Some((first, second)) = tree.first_two(&need, |node| node.0 as usize) {
                assert_eq!([Some(first), second].into_iter().flatten().collect::<Vec<_>>(), all);
                without_search += 1;
            }
        }
        assert!(without_search > 1_000, "first_two answered {without_search} times only");
    }
}
