//! Even spread of an app's replicas over zones or nodes.

use super::filters::out_of_service;
use crate::context::ClusterView;
use crate::ids::{AppId, NodeId};
use crate::state::app::AppStatus;
use crate::state::classes::EquivalenceClass;
use crate::state::node::Liveness;
use bellows_types::app::{AppSpec, WhenFull};

/// How the app's replicas are spread once those that are leaving have ended.
#[derive(Clone, Debug, Default)]
pub struct SpreadState {
    /// Over nodes, not over a label's values.
    pub by_node: bool,
    /// Place replicas even if the skew cannot be kept.
    pub relax: bool,
    /// Replicas per zone of the class; none where the nodes lack the label.
    per_zone: Vec<Option<u32>>,
    /// Replicas in the emptiest zone that has an eligible node, with free room or not.
    lowest: u32,
    max_skew: u32,
}

impl SpreadState {
    /// Returns `None` for an app without a spread. The class must be up to date.
    pub fn of(view: &ClusterView<'_>, app: AppId, spec: &AppSpec, class: &EquivalenceClass, own: bool) -> Option<Self> {
        let spread = spec.spread.as_ref()?;
        let (relax, max_skew) = (spread.when_full == WhenFull::Relax, spread.max_skew);
        let mut state = Self { relax, max_skew, by_node: spread.by == "node", ..Self::default() };
        if state.by_node {
            state.lowest = fewest_on_a_node(view, app, spec, class);
        } else {
            state.count_zones(view, app, class, own);
        }
        Some(state)
    }

    fn count_zones(&mut self, view: &ClusterView<'_>, app: AppId, class: &EquivalenceClass, own: bool) {
        self.per_zone = class.zones.iter().map(|zone| zone.labelled.then_some(zone.replicas)).collect();
        if !own {
            let status = view.state.apps.get(&app);
            for (node, staying) in status.into_iter().flat_map(AppStatus::staying_per_node) {
                let lost = view.state.node(node).is_none_or(|node| node.liveness == Liveness::Lost);
                let zone = class.zone_of(node).filter(|_| !lost);
                if let Some(count) = zone.and_then(|zone| self.per_zone.get_mut(zone)).and_then(Option::as_mut) {
                    *count += staying;
                }
            }
        }
        self.update_lowest(class);
    }

    /// Notes a replica that was just placed.
    pub fn note_placed(
        &mut self,
        view: &ClusterView<'_>,
        (app, spec): (AppId, &AppSpec),
        class: &EquivalenceClass,
        node: NodeId,
    ) {
        if self.by_node {
            self.lowest = fewest_on_a_node(view, app, spec, class);
            return;
        }
        let count = class.zone_of(node).and_then(|zone| self.per_zone.get_mut(zone)).and_then(Option::as_mut);
        let Some(count) = count else { return };
        *count += 1;
        if *count == self.lowest + 1 {
            self.update_lowest(class);
        }
    }

    fn update_lowest(&mut self, class: &EquivalenceClass) {
        let open = class.zones.iter().zip(&self.per_zone).filter(|(zone, _)| zone.eligible > 0);
        self.lowest = open.filter_map(|(_, count)| *count).min().unwrap_or(0);
    }

    /// Returns by how much one more replica beside `there` others exceeds the allowed skew.
    pub fn excess(&self, there: u32) -> u32 {
        (there + 1).saturating_sub(self.lowest + self.max_skew)
    }

    /// Returns by how much a replica exceeds the allowed skew that takes the place of one of `there`.
    pub fn excess_instead(&self, there: u32) -> u32 {
        there.saturating_sub(self.lowest.min(there.saturating_sub(1)) + self.max_skew)
    }

    /// Returns the excess in a zone; `None` when the zone may not take a replica.
    pub fn zone_excess(&self, zone: usize) -> Option<u32> {
        if self.by_node {
            return Some(0);
        }
        match self.in_zone(zone) {
            Some(there) => Some(self.excess(there)).filter(|excess| self.relax || *excess == 0),
            None => self.relax.then_some(u32::MAX),
        }
    }

    pub fn in_zone(&self, zone: usize) -> Option<u32> {
        self.per_zone.get(zone).copied().flatten()
    }
}

/// Returns the fewest replicas of an app on an eligible node: 0 unless each has some.
fn fewest_on_a_node(view: &ClusterView<'_>, app: AppId, spec: &AppSpec, class: &EquivalenceClass) -> u32 {
    if let Some(lowest) = class.lowest_level() {
        return lowest;
    }
    let Some(status) = view.state.apps.get(&app) else {
        return 0;
    };
    if status.per_node.len() < class.eligible() as usize {
        return 0;
    }
    let used = status.staying_per_node().filter(|(node, _)| out_of_service(view, *node, spec).is_none());
    let (count, least) = used.fold((0, u32::MAX), |(count, least), (_, staying)| (count + 1, least.min(staying)));
    if count < class.eligible() { 0 } else { least }
}
