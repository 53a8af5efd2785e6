//! Rotates the cluster key.

use bellows_core::input::Request;
use bellows_core::model::command::Change;
use bellows_proto::member::ClusterKeys;
use bellows_registry::blocking;
use tonic::Status;

use super::GroupService;
use crate::cluster_key::KeyBytes;

impl GroupService {
    /// Seals all secrets with a new key, and returns their number. It is safe to interrupt and to repeat.
    pub(crate) async fn rotate_key(&self, by: &str) -> Result<u32, Status> {
        let _no_joins = self.changing.lock().await;
        let key = &self.identity.cluster_key;
        let (old, new) = (key.export(), rand::random::<KeyBytes>());
        // Every member must be able to open with the new key before any seals with it.
        self.distribute([&new[..], &old].concat()).await?;
        self.distribute(new.to_vec()).await?;
        let mut count = 0;
        for (purpose, old) in self.driver.read(|core| core.model().sealed_secrets()).await? {
            let lost = || {
                Status::failed_precondition(format!(
                    "{purpose} was sealed with a key that is lost; set or remove it, then retry"
                ))
            };
            let new = key.seal(&purpose, &key.unseal(&purpose, &old).ok_or_else(lost)?);
            self.driver.request(by, "", Request::Validated(Change::Reseal { old, new })).await?;
            count += 1;
        }
        Ok(count)
    }

    async fn distribute(&self, keys: Vec<u8>) -> Result<(), Status> {
        let mut clients = self.peers.clients();
        for id in self.current().await?.members.into_keys().filter(|id| *id != self.peers.id) {
            let failed = |cause: &str| {
                Status::failed_precondition(format!(
                    "member m{id} cannot store the new key: {cause}. Repair or remove it, then retry"
                ))
            };
            let client = clients.get_mut(&id).ok_or_else(|| failed("it does not answer"))?;
            client.store_keys(ClusterKeys { keys: keys.clone() }).await.map_err(|status| failed(status.message()))?;
        }
        self.store_keys(keys).await
    }

    pub(crate) async fn store_keys(&self, keys: Vec<u8>) -> Result<(), Status> {
        let identity = self.identity.clone();
        let stored = blocking(move || identity.cluster_key.add(&keys)).await;
        stored.map_err(|error| Status::failed_precondition(format!("cannot write cluster.key: {error}")))?;
        self.save_identity().await
    }
}
