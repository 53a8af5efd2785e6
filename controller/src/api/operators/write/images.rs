//! Decides whose images and registry passwords a request means.

use bellows_core::Core;
use bellows_core::model::disk_quota::PlannedImage;
use bellows_proto::operator::update_registry_request::Update;
use bellows_proto::operator::{
    ImageToBuild, RegisterImageRequest, RegisterImageResponse, Registry, UpdateRegistryRequest,
};
use bellows_types::Bytes;
use bellows_types::wire::required;
use tonic::Status;

use crate::api::operators::arguments::{check_dns_label, check_name};
use crate::auth::ApiCall;
use crate::images::TenantImage;
use crate::services::Services;

impl Services {
    /// Returns `None` for what all tenants share.
    pub(crate) fn image_owner(&self, by: &ApiCall, tenant: String) -> Result<Option<String>, Status> {
        let owner = by.whole_tenant(tenant)?.filter(|_| self.driver.access().state.separates_tenants());
        owner.map(|tenant| check_dns_label("tenant", &tenant).map(|()| tenant)).transpose()
    }

    pub(crate) fn image_name(&self, by: &ApiCall, tenant: String, name: String) -> Result<TenantImage, Status> {
        let name = check_name("name", name)?;
        by.notes.object(Some(&tenant), format!("image {name}"));
        Ok(TenantImage { tenant: self.image_owner(by, tenant)?, name })
    }

    /// Lets a client learn before an upload that the disk quota would refuse the image.
    pub(crate) async fn check_image_space(
        &self,
        by: &ApiCall,
        request: RegisterImageRequest,
        bytes: u64,
    ) -> Result<(), Status> {
        let image = self.image_name(by, request.tenant, request.name)?;
        self.images.check_space(&image, [vec![request.digest], request.other_digests].concat(), Bytes(bytes)).await
    }

    /// Converts the images that the client of a dry run would load.
    pub(crate) fn planned_builds(&self, by: &ApiCall, builds: Vec<ImageToBuild>) -> Result<Vec<PlannedImage>, Status> {
        let convert = |ImageToBuild { image, size_bytes, .. }| {
            let RegisterImageRequest { name, digest, tenant, other_digests } = required("builds.image", image)?;
            let key = self.image_name(by, tenant, name)?.key();
            let digests = other_digests.into_iter().chain([digest]).collect();
            Ok(PlannedImage { key, digests, size: Bytes(size_bytes) })
        };
        builds.into_iter().map(convert).collect()
    }

    pub(crate) async fn register_image(
        &self,
        by: &ApiCall,
        request: RegisterImageRequest,
    ) -> Result<RegisterImageResponse, Status> {
        let image = self.image_name(by, request.tenant, request.name)?;
        self.images.register(by, &image, [vec![request.digest], request.other_digests].concat()).await?;
        if let Some(tenant) = image.tenant {
            return Ok(RegisterImageResponse { tenant, hidden_in: Vec::new() });
        }
        let read = move |core: &Core| {
            let others =
                core.model().images.keys().filter(|key| **key != image.name).map(|key| core.model().split_owner(key));
            others
                .filter(|(_, name)| bellows_types::is_same_image(name, &image.name))
                .filter_map(|(owner, _)| Some(owner?.to_owned()))
                .collect()
        };
        Ok(RegisterImageResponse { tenant: String::new(), hidden_in: self.driver.read(read).await? })
    }

    pub(crate) async fn update_registry(
        &self,
        by: &ApiCall,
        request: UpdateRegistryRequest,
    ) -> Result<Registry, Status> {
        by.notes.object(Some(&request.tenant), format!("registry {}", request.host));
        let owner = self.image_owner(by, request.tenant)?;
        let update = required("update", request.update)?;
        let (detail, owner) = match update {
            Update::Login(_) => ("login", owner),
            Update::Logout(_) => ("logout", owner),
            // Mirrors and certificate authorities decide which images all tenants get.
            Update::Options(_) => ("options", None),
        };
        by.notes.detail(detail);
        if owner.is_none() {
            by.check_cluster_change()?;
        }
        self.images.update_registry(by, owner.as_deref(), &request.host, update).await
    }
}
