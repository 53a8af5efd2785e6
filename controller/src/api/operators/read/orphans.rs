//! Lists what nodes have and the cluster's state lacks.

use crate::auth::ApiCall;
use crate::services::Services;
use bellows_core::Core;
use bellows_core::orphans::{Orphan, tenant_of_replaced_data};
use bellows_proto::operator as wire;
use tonic::Status;

impl Services {
    pub(crate) async fn list_orphans(&self, by: &ApiCall) -> Result<wire::ListOrphansResponse, Status> {
        let tenant = by.whole_tenant(String::new())?;
        let read = move |core: &Core| {
            let cluster = core.view().cluster()?;
            let silent = cluster.state.nodes().filter(|(_, status)| !status.ever_heard && tenant.is_none());
            let is_shown =
                |orphan: &&Orphan<'_>| tenant.is_none() || tenant_of_replaced_data(&orphan.id) == tenant.as_deref();
            Some(wire::ListOrphansResponse {
                orphans: cluster.orphans().iter().filter(is_shown).map(orphan_to_wire).collect(),
                silent_nodes: silent.map(|(node, _)| cluster.node_name(node).into_owned()).collect(),
            })
        };
        self.driver.read(read).await?.ok_or_else(|| Status::unavailable("this controller no longer leads; retry"))
    }
}

pub(crate) fn orphan_to_wire(orphan: &Orphan<'_>) -> wire::Orphan {
    wire::Orphan {
        id: orphan.id.clone(),
        kind: orphan.kind.name().to_owned(),
        nodes: orphan.nodes.iter().cloned().collect(),
        description: orphan.description.clone(),
        expires_unix_ms: orphan.expires.map_or(0, |expires| expires.0),
    }
}
