//! Keeps `credential.json` valid: it follows the controllers' addresses, and a revocation of the first admin.

use std::path::PathBuf;
use std::sync::Arc;

use bellows_client::Credential;
use bellows_image::files::replace_file;
use bellows_registry::blocking;
use bellows_types::error_chain;
use tokio::sync::Mutex;

use crate::clock::wall_clock;
use crate::driver::Handle;
use crate::error::{StartError, not_writable};
use crate::identity::MemberIdentity;
use crate::peers::Peers;

pub(crate) struct AdminCredential {
    pub(crate) path: PathBuf,
    /// This controller, as `https://HOST:PORT`.
    pub(crate) controller: String,
    /// Used until the cluster is founded.
    pub(crate) cluster: String,
    pub(crate) identity: Arc<MemberIdentity>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) driver: Handle,
    /// The id and the addresses in the file.
    pub(crate) written: Mutex<Option<(String, Vec<String>)>>,
}

impl AdminCredential {
    /// Writes the file unless it is current.
    pub(crate) async fn refresh(&self) -> Result<(), StartError> {
        let mut written = self.written.lock().await;
        let current = (self.driver.access().state.admin_id().to_owned(), self.peers.addresses());
        if written.as_ref() == Some(&current) {
            return Ok(());
        }
        let stored_name =
            self.driver.read(|core| core.model().cluster.clone()).await.ok().filter(|name| !name.is_empty());
        let identity = self.identity.authority.account(&current.0, wall_clock())?;
        let credential = Credential {
            controller: self.controller.clone(),
            members: current.1.clone(),
            authority_pem: self.identity.authority.certificate_pem().to_owned(),
            certificate_pem: identity.certificate_pem,
            key_pem: identity.key_pem,
            name: stored_name.unwrap_or_else(|| self.cluster.clone()),
            tenant: None,
        };
        let path = self.path.clone();
        let bytes = serde_json::to_vec_pretty(&credential).expect("strings can be serialized");
        blocking(move || replace_file(&path, &bytes, 0o600).map_err(not_writable(&path))).await?;
        *written = Some(current);
        Ok(())
    }

    pub(crate) async fn keep_current(self: Arc<Self>) {
        const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(5);
        let mut members = self.peers.changes();
        let mut access = self.driver.access_changes();
        loop {
            while let Err(error) = self.refresh().await {
                tracing::warn!(error = error_chain(&error), "cannot update the credential; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            tokio::select! {
                Ok(()) = members.changed() => {}
                Ok(()) = access.changed() => {}
                else => return,
            }
        }
    }
}
