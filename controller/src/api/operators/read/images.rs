//! Lists the images and registries that the caller may see.

use crate::auth::ApiCall;
use crate::convert::images::{image_to_wire, registry_to_wire};
use crate::images::used_architectures;
use crate::services::Services;
use bellows_core::Core;
use bellows_proto::operator::{ListImagesResponse, ListRegistriesResponse};
use bellows_types::Architecture;
use tonic::Status;

impl Services {
    pub(crate) async fn list_images(&self, by: &ApiCall, tenant: String) -> Result<ListImagesResponse, Status> {
        let tenant = self.image_owner(by, tenant)?;
        let own = by.account.tenant().map(str::to_owned);
        let with_quota = move |core: &Core| {
            let limited = core.model().access.quotas.iter().filter(|(_, limits)| limits.disk.is_some());
            limited.map(|(name, _)| name).filter(|name| own.as_ref().is_none_or(|own| own == *name)).cloned().collect()
        };
        let tenants_with_disk_quota = self.driver.read(with_quota).await?;
        let read = move |core: &Core| {
            let listed = core.model().listed_images(tenant.as_deref()).into_iter();
            listed.map(|(_, key, image)| image_to_wire(core.model(), tenant.as_deref(), (key, image))).collect()
        };
        let mut architectures = self.driver.read(used_architectures).await?;
        if architectures.is_empty() {
            architectures.insert(Architecture::CURRENT);
        }
        let architectures = architectures.iter().map(ToString::to_string).collect();
        Ok(ListImagesResponse { images: self.driver.read(read).await?, architectures, tenants_with_disk_quota })
    }

    /// A tenant does not see the user names of shared passwords.
    pub(crate) async fn list_registries(&self, by: &ApiCall) -> Result<ListRegistriesResponse, Status> {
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
