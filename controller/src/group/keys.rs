//! Rotates the cluster key.

use bellows_client::sealing::KeyBytes;
use bellows_core::model::SealedSecret;
use bellows_proto::member::ClusterKeys;
use bellows_registry::blocking;
use tonic::Status;

use super::GroupService;

impl GroupService {
    /// Makes all members seal with a new key. It is safe to interrupt and to repeat.
    pub(crate) async fn distribute_new_key(&self) -> Result<(), Status> {
        let _no_joins = self.changing.lock().await;
        let (old, new) = (self.identity.cluster_key.export(), rand::random::<KeyBytes>());
        // Every member must be able to open with the new key before any seals with it.
        self.distribute([&new[..], &old].concat()).await?;
        self.distribute(new.to_vec()).await
    }

    /// Returns each secret that is sealed with an older key, and the same secret sealed with the newest.
    pub(crate) async fn reseal_secrets(&self) -> Result<Vec<(SealedSecret, SealedSecret)>, Status> {
        let (secrets, identity) =
            (self.driver.read(|core| core.model().sealed_secrets()).await?, self.identity.clone());
        blocking(move || {
            let key = &identity.cluster_key;
            let reseal = |(purpose, old): (String, SealedSecret)| {
                let lost = || {
                    Status::failed_precondition(format!(
                        "{purpose} was sealed with a key that is lost; set or remove it, then retry"
                    ))
                };
                let new = key.seal(&purpose, &key.unseal(&purpose, &old).ok_or_else(lost)?);
                Ok((old, new))
            };
            secrets.into_iter().filter(|(purpose, old)| !key.is_sealed_with_newest(purpose, old)).map(reseal).collect()
        })
        .await
    }

    async fn distribute(&self, keys: Vec<u8>) -> Result<(), Status> {
        let mut clients = self.peers.clients();
        for id in self.current().await?.members.into_keys().filter(|id| *id != self.peers.id) {
            let failed = |cause: &str| {
                Status::failed_precondition(format!(
                    "controller m{id} cannot store the new key: {cause}. Repair or remove it, then retry"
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
