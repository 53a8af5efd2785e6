//! Decides whose images and registry passwords a request means.

use bellows_core::Core;
use bellows_proto::operator::update_registry_request::Update;
use bellows_proto::operator::{
    ListImagesResponse, ListRegistriesResponse, RegisterImageRequest, RegisterImageResponse, Registry,
    UpdateRegistryRequest,
};
use bellows_types::wire::required;
use tonic::Status;

use super::Services;
use super::arguments::{check_dns_label, check_name};
use crate::auth::ApiCall;
use crate::convert::images::{image_to_wire, registry_to_wire};
use crate::images::TenantImage;

impl Services {
    /// Returns `None` for what all tenants share.
    fn image_owner(&self, by: &ApiCall, tenant: String) -> Result<Option<String>, Status> {
        let owner = by.whole_tenant(tenant)?.filter(|_| self.driver.access().state.separates_tenants());
        owner.map(|tenant| check_dns_label("tenant", &tenant).map(|()| tenant)).transpose()
    }

    pub(super) fn image_name(&self, by: &ApiCall, tenant: String, name: String) -> Result<TenantImage, Status> {
        let name = check_name("name", name)?;
        by.notes.object(Some(&tenant), format!("image {name}"));
        Ok(TenantImage { tenant: self.image_owner(by, tenant)?, name })
    }

    pub(super) async fn register_image(
        &self,
        by: &ApiCall,
        request: RegisterImageRequest,
    ) -> Result<RegisterImageResponse, Status> {
        let image = self.image_name(by, request.tenant, request.name)?;
        self.images.register(by, &image, &request.digest).await?;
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

    pub(super) async fn list_images(&self, by: &ApiCall, tenant: String) -> Result<ListImagesResponse, Status> {
        let tenant = self.image_owner(by, tenant)?;
        let read = move |core: &Core| {
            let listed = core.model().listed_images(tenant.as_deref()).into_iter();
            listed.map(|(_, key, image)| image_to_wire(core.model(), tenant.as_deref(), (key, image))).collect()
        };
        Ok(ListImagesResponse { images: self.driver.read(read).await? })
    }

    pub(super) async fn update_registry(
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

    /// A tenant does not see the user names of shared passwords.
    pub(super) async fn list_registries(&self, by: &ApiCall) -> Result<ListRegistriesResponse, Status> {
        let tenant = by.whole_tenant(String::new())?;
        let read = move |core: &Core| {
            let row = |key: &String| {
                let (owner, host) = core.model().split_owner(key);
                let (_, mut settings) = core.model().registry_for(owner, host);
                if tenant.is_some() && owner.is_none() && !settings.username.is_empty() {
                    settings.username = "(shared)".to_owned();
                }
                owner
                    .zip(tenant.as_deref())
                    .is_none_or(|(owner, own)| owner == own)
                    .then(|| registry_to_wire(owner, host, &settings))
            };
            core.model().registries.keys().filter_map(row).collect()
        };
        Ok(ListRegistriesResponse { registries: self.driver.read(read).await? })
    }
}
