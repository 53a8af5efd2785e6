//! Gives a requested app the defaults that depend on the cluster.

use std::collections::BTreeSet;

use bellows_types::app::{Protocol, ReplicaLimits, RetiredFields};
use bellows_types::{AppSpec, Bytes};

use crate::context::ClusterView;

/// For apps that declare no memory.
const DEFAULT_MEMORY_LIMIT: Bytes = Bytes(512 << 20);

/// Returns the spec to store for a requested one. `default_memory`: its file declares no memory.
pub(super) fn with_defaults(view: &ClusterView<'_>, mut spec: AppSpec, default_memory: bool) -> AppSpec {
    if default_memory {
        spec.measures_memory |= spec.resources().memory == ReplicaLimits::DEFAULT_MEMORY;
        spec.template.main.limits.memory_limit = Some(DEFAULT_MEMORY_LIMIT.max(spec.resources().memory));
    }

    // Retired fields alone make no new revision.
    let app = view.model.app_named(&spec);
    spec.retired = app.map(|app| app.current.spec.retired).unwrap_or_default();
    if !app.is_some_and(|app| *app.current.spec == spec || app.is_as_scaled(&spec)) {
        spec.retired = RetiredFields::default();
    }
    spec
}

/// Makes these ports TCP, unless a route needs HTTP there or the app has them as HTTP already.
pub(super) fn choose_protocols(view: &ClusterView<'_>, spec: &mut AppSpec, without_protocol: &BTreeSet<u32>) {
    let known = view.model.app_named(spec).map_or(&[][..], |app| app.current.spec.ports());
    for port in spec.template.network.ports.iter_mut().filter(|port| without_protocol.contains(&port.port.into())) {
        let was_http = known.iter().any(|old| old.port == port.port && old.protocol == Protocol::Http);
        if !was_http && !spec.traffic.routes.iter().any(|route| route.port == port.port && route.needs_http()) {
            port.protocol = Protocol::Tcp;
        }
    }
}
