//! Orders of one step, collected into one batch per node.

use super::replica::ReplicaSlot;
use crate::effect::Order;
use crate::ids::{NodeId, OrderSequence};

#[derive(Clone, Debug)]
pub enum PendingOrder {
    /// Start a replica. The rest of the order is read from the replica when the batch is sent: a burst makes 100,000 of these.
    Start {
        slot: ReplicaSlot,
        sequence: OrderSequence,
    },
    Complete(Box<Order>),
}

#[derive(Clone, Debug, Default)]
pub struct PendingOrders {
    /// Each order with the index of its batch. Sorted once, when taken.
    pending: Vec<(u32, PendingOrder)>,
    /// Each node that has orders, and how many.
    batches: Vec<(NodeId, usize)>,
}

impl PendingOrders {
    /// Adds an order. `batch` is stored with the node: the index of its batch in this step, or a stale value of an earlier step.
    pub fn post(&mut self, node: NodeId, batch: &mut u32, order: PendingOrder) {
        match self.batches.get_mut(*batch as usize) {
            Some((owner, count)) if *owner == node => *count += 1,
            _ => {
                *batch = u32::try_from(self.batches.len()).expect("there are at most as many batches as nodes");
                self.batches.push((node, 1));
            }
        }
        self.pending.push((*batch, order));
    }

    /// Returns the batches by node id, with each node's orders in the order in which they were posted.
    pub fn into_batches(self, complete: impl Fn(PendingOrder) -> Order) -> Vec<(NodeId, Vec<Order>)> {
        let batches = self.batches.into_iter();
        let mut batches: Vec<_> = batches.map(|(node, count)| (node, Vec::with_capacity(count))).collect();
        for (batch, order) in self.pending {
            batches[batch as usize].1.push(complete(order));
        }
        batches.sort_unstable_by_key(|(node, _)| *node);
        batches
    }
}
