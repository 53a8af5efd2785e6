//! Lists volumes, with their current sizes.

use super::orphans::orphan_to_wire;
use crate::calls::CallBody;
use crate::services::Services;
use crate::tasks::size_of;
use bellows_core::Core;
use bellows_core::model::split_key;
use bellows_core::orphans::OrphanSubject;
use bellows_core::view::mounts::VolumeRow;
use bellows_proto::node::VolumeOperation;
use bellows_proto::operator::{NodeChanged, Volume, VolumeList};
use bellows_types::Bytes;
use bellows_types::volume::VolumeLabel;
use futures_util::StreamExt;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;

const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);
const MEASURED_AT_ONCE: usize = 64;

impl Services {
    pub(crate) async fn list_volumes(
        &self,
        selected: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<VolumeList, Status> {
        let read = move |core: &Core| {
            let view = core.view();
            let rows = view.volumes().into_iter().filter(|row| selected(&row.key));
            let orphans = view.cluster().map(|cluster| cluster.orphans()).unwrap_or_default();
            let files = orphans
                .iter()
                .filter(|one| matches!(one.subject, OrphanSubject::File(_, file) if selected(&file.label.key)));
            (rows.map(|row| (view.node_name(row.node), row)).collect::<Vec<_>>(), files.map(orphan_to_wire).collect())
        };
        let (rows, set_aside) = self.driver.read(read).await?;
        let measured = futures_util::stream::iter(rows).map(|(node, row)| self.measure(node, row));
        Ok(VolumeList { volumes: measured.buffered(MEASURED_AT_ONCE).collect().await, operation: None, set_aside })
    }

    /// Asks the agent, because its last report may be seconds old.
    async fn measure(&self, node: String, row: VolumeRow) -> Volume {
        let label = VolumeLabel { key: row.key.clone(), id: row.id, generation: row.generation };
        let call = CallBody::Volume(label.call(VolumeOperation::Unspecified, Bytes(0)));
        let size = timeout(MEASURE_TIMEOUT, async { size_of(self.calls.open(row.node, call)?).await }).await;
        let measured = size.ok().and_then(Result::ok).flatten().map(|size| size.used_bytes);
        let (tenant, name) = split_key(&row.key);
        Volume {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            node,
            size_bytes: row.size.0,
            used_bytes: measured.or(row.usage.map(|usage| usage.used.0)),
            app: row.apps.first().cloned().unwrap_or_default(),
            apps: row.apps,
            id: row.id.0,
            generation: row.generation.0,
            available_bytes: row.usage.map(|usage| usage.available.0),
            problem: row.problem.unwrap_or_default(),
            uncreated: !row.has_data,
            stranded: row.is_stranded,
            backup_group: row.backup_group.unwrap_or_default(),
        }
    }

    /// Returns the id of a node, also after its removal, and the volumes and services that have data there.
    pub(crate) async fn node_with_volumes(&self, name: String) -> Result<NodeChanged, Status> {
        let read = move |core: &Core| {
            let node =
                core.view().find_node(&name).or_else(|| core.view().find_removed_node(&name)).unwrap_or_default();
            let view = core.view().cluster();
            NodeChanged {
                id: node.0,
                stranded_volumes: view.iter().flat_map(|view| view.stranded_with(node)).collect(),
                stranded_services: view.iter().flat_map(|view| view.services_stranded_with(node)).collect(),
                ..Default::default()
            }
        };
        self.driver.read(read).await
    }
}
