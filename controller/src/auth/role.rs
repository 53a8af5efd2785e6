//! Roles of callers, read from certificates that TLS has already verified.

use std::sync::Arc;

use bellows_core::ids::NodeId;
use rustls_pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};
use tonic::{Extensions, Request, Status};
use x509_parser::prelude::{FromDer, X509Certificate};

/// The role in a certificate's common name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    Operator { name: String },
    Node(NodeId),
    Member(u64),
}

impl Caller {
    fn parse(common_name: &str) -> Option<Self> {
        let (kind, rest) = common_name.split_once(':')?;
        match kind {
            "operator" if !rest.is_empty() => Some(Self::Operator { name: rest.to_owned() }),
            "node" => rest.parse().ok().map(|id| Self::Node(NodeId(id))),
            "member" => rest.parse().ok().map(Self::Member),
            _ => None,
        }
    }

    /// Returns the caller's name for logs and for the record of changes.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Operator { name } => name.clone(),
            Self::Node(node) => format!("node {node}"),
            Self::Member(id) => format!("member {id}"),
        }
    }
}

/// Returns the caller's role.
pub(crate) fn caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    caller_of(request.extensions())
}

pub(crate) fn caller_of(extensions: &Extensions) -> Result<Caller, Status> {
    extensions.get::<Caller>().cloned().map_or_else(|| from_certificates(certificates(extensions)), Ok)
}

/// Returns the id of the calling member and the fingerprint of its key.
pub(crate) fn member_of(extensions: &Extensions) -> Result<(u64, String), Status> {
    let fingerprint = || {
        let certificates = certificates(extensions)?;
        let (_, leaf) = X509Certificate::from_der(certificates.first()?).ok()?;
        Some(hex::encode(Sha256::digest(leaf.public_key().raw)))
    };
    match (caller_of(extensions)?, fingerprint()) {
        (Caller::Member(id), Some(key)) => Ok((id, key)),
        (other, _) => Err(Status::permission_denied(format!("{} is not a member of the Raft group", other.name()))),
    }
}

fn certificates(extensions: &Extensions) -> Option<Arc<Vec<CertificateDer<'static>>>> {
    extensions.get::<TlsConnectInfo<TcpConnectInfo>>()?.peer_certs()
}

fn from_certificates(certificates: Option<Arc<Vec<CertificateDer<'static>>>>) -> Result<Caller, Status> {
    let missing =
        || Status::unauthenticated("this call requires a client certificate; use the controller's credential.json");
    let certificates = certificates.ok_or_else(missing)?;
    let leaf = certificates.first().ok_or_else(missing)?;
    common_name(leaf).as_deref().and_then(Caller::parse).ok_or_else(|| {
        Status::unauthenticated("the client certificate has no role in this cluster (operator, node or member)")
    })
}

fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let mut names = parsed.subject().iter_common_name();
    let name = names.next()?.as_str().ok()?.to_owned();
    // With two common names, the role would be ambiguous.
    names.next().is_none().then_some(name)
}

/// Interceptor that accepts members only, before a message is decoded.
pub(crate) fn require_member(request: Request<()>) -> Result<Request<()>, Status> {
    member_of(request.extensions()).map(|_| request)
}

/// Returns the operator's name.
pub(crate) fn require_operator(caller: Caller) -> Result<String, Status> {
    match caller {
        Caller::Operator { name } => Ok(name),
        other => Err(Status::permission_denied(format!(
            "{} is not an operator; use an operator's credential.json",
            other.name()
        ))),
    }
}

/// Interceptor that accepts every certificate of this cluster.
pub(crate) fn require_any(request: Request<()>) -> Result<Request<()>, Status> {
    caller(&request).map(|_| request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_roles_are_rejected() {
        assert_eq!(Caller::parse("operator:admin"), Some(Caller::Operator { name: "admin".to_owned() }));
        assert_eq!(Caller::parse("node:7"), Some(Caller::Node(NodeId(7))));
        assert_eq!(Caller::parse("member:1"), Some(Caller::Member(1)));
        for invalid in
            ["", "admin", "operator:", "node:", "node:x", "node:-1", "node:4294967296", "Operator:admin", "root:1"]
        {
            assert_eq!(Caller::parse(invalid), None, "{invalid}");
        }
    }
}
