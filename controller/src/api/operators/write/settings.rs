//! Reads and changes the cluster's settings.

use bellows_core::model::access::AccessChange;
use bellows_proto::operator::UpdateSettingsRequest;
use bellows_proto::types::Settings;
use tonic::Status;

use crate::auth::ApiCall;
use crate::convert::access::{access_settings_from_wire, access_settings_to_wire};
use crate::convert::{acme_settings_from_wire, acme_settings_to_wire, settings_from_wire, settings_to_wire};
use crate::services::Services;

impl Services {
    /// Returns the settings afterwards.
    pub(crate) async fn update_settings(
        &self,
        by: &ApiCall,
        request: UpdateSettingsRequest,
    ) -> Result<Settings, Status> {
        let [mut add, mut remove] = [request.add, request.remove].map(Option::unwrap_or_default);
        let is_read_only = add == Settings::default() && remove == Settings::default();
        by.notes.set_read_only(is_read_only);
        if !is_read_only {
            by.notes.detail([describe("add", &add), describe("remove", &remove)].concat().join(", "));
            by.check_cluster_change()?;
        }
        let acme = self
            .update_acme_settings(
                by,
                acme_settings_from_wire(add.acme.take()),
                acme_settings_from_wire(remove.acme.take()),
            )
            .await?;
        if add.access.is_some() || remove.access.is_some() {
            let [add, remove] = [add.access.take(), remove.access.take()].map(access_settings_from_wire);
            self.change_access(by, AccessChange::UpdateSettings { add, remove }).await?;
        }
        let permitted =
            self.group.update_settings(by, settings_from_wire(Some(add)), settings_from_wire(Some(remove))).await?;
        let access = access_settings_to_wire(self.driver.access().state.settings.clone());
        Ok(Settings { acme: Some(acme_settings_to_wire(&acme)), access, ..settings_to_wire(permitted) })
    }
}

fn describe(verb: &str, settings: &Settings) -> Vec<String> {
    let describe = |(setting, tenant, name): (&str, Option<String>, String)| {
        format!("{verb} {setting} {}{name}", tenant.map(|tenant| tenant + ":").unwrap_or_default())
    };
    bellows_views::setting_rows(settings.clone()).into_iter().map(describe).collect()
}
