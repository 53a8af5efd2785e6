//! Sealed secrets in the model.

use serde::{Deserialize, Serialize};

use super::Model;

/// A secret that is encrypted with the cluster key. The log and snapshots hold secrets only in this form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedSecret(pub Vec<u8>);

/// Returns the purpose with which a registry's password is sealed.
pub fn registry_purpose(host: &str) -> String {
    format!("registry/{host}")
}

impl Model {
    /// Returns every secret with its purpose.
    pub fn sealed_secrets(&self) -> Vec<(String, SealedSecret)> {
        let logins = self.registries.iter().filter(|(_, settings)| !settings.username.is_empty());
        let passwords = logins.map(|(host, settings)| (registry_purpose(host), settings.password.clone()));
        passwords.collect()
    }

    pub(super) fn reseal(&mut self, old: &SealedSecret, new: &SealedSecret) {
        let passwords = self.registries.values_mut().map(|settings| &mut settings.password);
        passwords.filter(|secret| *secret == old).for_each(|secret| secret.clone_from(new));
    }
}
