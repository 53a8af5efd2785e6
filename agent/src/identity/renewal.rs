//! Renews this node's certificate, also after it has expired.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bellows_client::cause;
use bellows_ingress::LinkChecker;
use bellows_proto::node::nodes_client::NodesClient;
use bellows_registry::blocking;
use bellows_types::error_chain;
use tonic::Status;

use crate::data_plane::DataPlane;
use crate::identity::NodeIdentity;
use crate::leader::controllers::ControllerList;
use crate::state_dir::replace_file;

/// A certificate is renewed at this age, however long it is valid.
const MAX_AGE: Duration = Duration::from_secs(30 * 86_400);
const MIN_PAUSE: Duration = Duration::from_secs(2);
/// Timers stand still while a machine is suspended, and the wall clock can jump.
const MAX_PAUSE: Duration = Duration::from_secs(60);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct CertificateRenewal {
    pub(crate) identity: NodeIdentity,
    pub(crate) file: PathBuf,
    pub(crate) controllers: Arc<ControllerList>,
    pub(crate) checker: LinkChecker,
    pub(crate) data_plane: DataPlane,
}

impl CertificateRenewal {
    pub(crate) async fn run(self) {
        // The previous agent may have ended between storing a certificate and passing it on.
        self.update_ingress().await;
        // A certificate's own beginning lies in the past, to allow for wrong clocks.
        let mut received = self.file.metadata().and_then(|file| file.modified()).unwrap_or(UNIX_EPOCH);
        let mut has_warned = false;
        loop {
            if let Ok(left) = renewal_time(received, self.end()).duration_since(SystemTime::now()) {
                tokio::time::sleep(left.min(MAX_PAUSE)).await;
                continue;
            }
            match self.renew().await {
                Ok(()) => (received, has_warned) = (SystemTime::now(), false),
                Err(status) if std::mem::replace(&mut has_warned, true) => {
                    tracing::debug!(cause = cause(&status), "the certificate of this node is not renewed yet");
                }
                Err(status) => {
                    tracing::warn!(cause = cause(&status), "cannot renew the certificate of this node; retrying")
                }
            }
            let left = self.end().duration_since(SystemTime::now()).unwrap_or_default();
            tokio::time::sleep((left / 20).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        }
    }

    fn end(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.identity.certificate_end_unix_ms())
    }

    async fn renew(&self) -> Result<(), Status> {
        let request = self.identity.renewal_request().map_err(internal)?;
        let mut client = NodesClient::new(self.controllers.connect_without_certificate().await?);
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.renew_certificate(request)).await;
        let pem = response.map_err(internal)??.into_inner().certificate_pem;
        self.checker.renew(&pem).map_err(internal)?;
        self.identity.set_certificate(pem.clone());
        self.update_ingress().await;
        let file = self.file.clone();
        match blocking(move || replace_file(&file, pem.as_bytes(), 0o600)).await {
            Ok(()) => tracing::info!("renewed the certificate of this node"),
            Err(error) => tracing::warn!(
                error = error_chain(&error),
                "cannot store the renewed certificate; it is used until the agent exits"
            ),
        }
        Ok(())
    }

    async fn update_ingress(&self) {
        let (data_plane, pem) = (self.data_plane.clone(), self.identity.certificate());
        blocking(move || data_plane.set_node_certificate(pem)).await;
    }
}

fn internal(error: impl std::error::Error + 'static) -> Status {
    Status::internal(error_chain(&error))
}

fn renewal_time(received: SystemTime, end: SystemTime) -> SystemTime {
    end.duration_since(received).map_or(UNIX_EPOCH, |life| received + (life / 3).min(MAX_AGE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_after_a_third_of_its_life_or_a_month() {
        let day = |number: u64| UNIX_EPOCH + Duration::from_secs(number * 86_400);
        assert_eq!(renewal_time(day(100), day(109)), day(103));
        assert_eq!(renewal_time(day(100), day(2_000)), day(130));
        assert_eq!(renewal_time(day(100), day(99)), day(0), "the file was copied after its end");
    }
}
