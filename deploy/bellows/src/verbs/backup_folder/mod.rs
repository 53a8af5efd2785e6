//! Backups of the cluster and all volumes: `bellows backup --all` and `bellows restore` with a folder.
//!
//! ```text
//! FOLDER/2027-01-04T031500Z/manifest.json
//!                           cluster.backup
//!                           volumes/TENANT/NAME.ext4.zst
//! ```

mod carry_over;
mod destination;
mod manifest;
mod restore;
mod save;

use bellows_proto::operator::{TenantRequest, Volume};
#[cfg(feature = "server")]
pub(super) use restore::checked_cluster_file;
pub(super) use restore::restore_volumes;
pub(super) use save::save;

use crate::connection::Connection;
use crate::failure::Failure;

/// Returns the volumes of all tenants that have data.
async fn list_volumes(connection: &mut Connection) -> Result<Vec<Volume>, Failure> {
    let list = connection.call(async |client| client.list_volumes(TenantRequest::default()).await).await?;
    Ok(list.volumes.into_iter().filter(|volume| !volume.uncreated).collect())
}
