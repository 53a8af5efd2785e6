//! Tells the runtime to which ports of apps connections must fail at once. The ingress can only accept a connection and close it.

use std::collections::BTreeMap;

use bellows_agent_core::AppId;
use bellows_proto::ingress::RouteUpdate;
use bellows_types::error_chain;

use crate::replicas::containers::ContainerRuntime;

/// The numbers of the virtual addresses that have refused ports.
#[derive(Default)]
pub(super) struct RefusingApps(BTreeMap<AppId, u32>);

impl RefusingApps {
    pub(super) fn update(&mut self, runtime: &dyn ContainerRuntime, update: &RouteUpdate, removed: &[AppId]) {
        let set = |address, ports: &[u16]| {
            if let Err(error) = runtime.set_refused_ports(address, ports) {
                tracing::warn!(error = error_chain(&error), "connections to an app's closed ports are accepted");
            }
        };
        removed.iter().filter_map(|app| self.0.remove(app)).for_each(|address| set(address, &[]));
        for entrance in update.apps.iter().filter_map(|app| app.entrance.as_ref()) {
            let ports: Vec<u16> = entrance.refused_ports.iter().copied().flat_map(u16::try_from).collect();
            // Number 0 is the name server's.
            let address = Some(entrance.address).filter(|number| *number != 0 && !ports.is_empty());
            let before = self.0.remove(&AppId(entrance.app));
            if let Some(opened) = before.filter(|_| before != address) {
                set(opened, &[]);
            }
            if let Some(address) = address {
                set(address, &ports);
                self.0.insert(AppId(entrance.app), address);
            }
        }
    }
}
