//! Renews the certificates of nodes. Every member does that, so an election or a lost quorum lets none expire.

use bellows_proto::node::{RenewCertificateRequest, RenewCertificateResponse};
use bellows_types::error_chain;
use tonic::Status;

use crate::clock::wall_clock;
use crate::services::Services;

/// A repeated request gains nothing, because the new certificate is of no use without the node's key.
pub(crate) async fn renew(
    services: &Services,
    request: RenewCertificateRequest,
) -> Result<RenewCertificateResponse, Status> {
    let authority = &services.identity.authority;
    let unknown = || {
        Status::unauthenticated("the certificate is not that of a node of this cluster, or the request has another key")
    };
    let key = authority.check_request(&request.certificate_request_der).map_err(|_| unknown())?;
    let node = authority.node_of(&request.certificate_pem, &key).ok_or_else(unknown)?;
    services.driver.membership(node).await?;
    let certificate = authority.node(node, &key, wall_clock(), services.certificate_life);
    Ok(RenewCertificateResponse {
        certificate_pem: certificate.map_err(|error| Status::internal(error_chain(&error)))?,
    })
}
