//! Asks which images the cluster has, and which architectures it needs.

use std::collections::BTreeSet;

use bellows_proto::operator::{Image, ListImagesRequest};
use bellows_types::Architecture;

use crate::connection::Connection;
use crate::failure::Failure;

pub struct ClusterImages {
    pub images: Vec<Image>,
    /// Of the nodes and pools. Never empty.
    pub architectures: BTreeSet<Architecture>,
    pub tenants_with_disk_quota: Vec<String>,
}

pub async fn cluster_images(connection: &mut Connection) -> Result<ClusterImages, Failure> {
    let request = ListImagesRequest { tenant: connection.named_tenant() };
    let listed = connection.call(async |client| client.list_images(request.clone()).await).await?;
    let mut architectures: BTreeSet<_> = listed.architectures.iter().filter_map(|name| name.parse().ok()).collect();
    if architectures.is_empty() {
        architectures.insert(Architecture::default());
    }
    Ok(ClusterImages { images: listed.images, architectures, tenants_with_disk_quota: listed.tenants_with_disk_quota })
}
