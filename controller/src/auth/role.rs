//! The holders of certificates, and what is known of a connection's client.

use std::net::IpAddr;
use std::sync::Arc;

use bellows_core::ids::NodeId;
use bellows_core::model::access::FIRST_ADMIN;
use sha2::{Digest, Sha256};
use tonic::{Extensions, Status};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::anonymous::AnonymousSlot;
use crate::upstream::LeaderUpstream;

/// The holder that a certificate's common name names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// With its id. The account may have been revoked.
    Account(String),
    Node(NodeId),
    Member(u64),
}

impl Caller {
    fn parse(common_name: &str) -> Option<Self> {
        match common_name.split_once(':').filter(|(_, rest)| !rest.is_empty())? {
            ("operator", _) => Some(Self::Account(FIRST_ADMIN.to_owned())),
            ("account", id) => Some(Self::Account(id.to_owned())),
            ("node", id) => id.parse().ok().map(|id| Self::Node(NodeId(id))),
            ("member", id) => id.parse().ok().map(Self::Member),
            _ => None,
        }
    }

    pub(crate) fn name(&self) -> String {
        match self {
            Self::Account(_) => "a user".to_owned(),
            Self::Node(node) => format!("node {node}"),
            Self::Member(id) => format!("controller {id}"),
        }
    }
}

pub(crate) struct ClientCertificate {
    pub(crate) holder: Caller,
    /// SHA-256 of its public key.
    pub(crate) key: String,
}

impl ClientCertificate {
    /// Does not check the signature. Returns `None` for a certificate that names no holder, or several.
    pub(crate) fn read(der: &[u8]) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        let mut names = parsed.subject().iter_common_name();
        let holder = Caller::parse(names.next()?.as_str().ok()?)?;
        names.next().is_none().then(|| Self { holder, key: hex::encode(Sha256::digest(parsed.public_key().raw)) })
    }
}

/// Each request has its connection's as an extension.
pub(crate) struct CallerConnection {
    pub(crate) address: IpAddr,
    pub(crate) is_tls: bool,
    /// It came to the dashboard's port.
    pub(crate) is_http: bool,
    /// Verified by TLS.
    pub(crate) certificate: Option<ClientCertificate>,
    pub(crate) slot: AnonymousSlot,
    pub(crate) upstream: LeaderUpstream,
    /// Signals the end of an agent's session on this connection.
    pub(crate) session_ended: tokio::sync::Notify,
}

impl CallerConnection {
    pub(crate) fn holder(&self) -> Option<&Caller> {
        self.certificate.as_ref().map(|certificate| &certificate.holder)
    }
}

pub(crate) fn connection_of(extensions: &Extensions) -> Result<&Arc<CallerConnection>, Status> {
    extensions.get().ok_or_else(|| Status::internal("the request has no connection; please report this defect"))
}

fn certificate_of(extensions: &Extensions) -> Result<&ClientCertificate, Status> {
    let certificate = connection_of(extensions)?.certificate.as_ref();
    certificate.ok_or_else(|| {
        Status::unauthenticated("this API call requires the client certificate of a server of this cluster")
    })
}

/// Returns the id of the calling member and the fingerprint of its key.
pub(crate) fn member_of(extensions: &Extensions) -> Result<(u64, String), Status> {
    match certificate_of(extensions)? {
        ClientCertificate { holder: Caller::Member(id), key } => Ok((*id, key.clone())),
        other => Err(Status::permission_denied(format!("{} is not a controller of this cluster", other.holder.name()))),
    }
}

pub(crate) fn node_of(extensions: &Extensions) -> Result<NodeId, Status> {
    match &certificate_of(extensions)?.holder {
        Caller::Node(node) => Ok(*node),
        other => Err(Status::permission_denied(format!(
            "{} is not a node; only agents can make this API call",
            other.name()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_roles_are_rejected() {
        assert_eq!(Caller::parse("operator:admin"), Some(Caller::Account("admin".to_owned())));
        assert_eq!(Caller::parse("node:7"), Some(Caller::Node(NodeId(7))));
        assert_eq!(Caller::parse("member:1"), Some(Caller::Member(1)));
        for invalid in
            ["", "admin", "operator:", "node:", "node:x", "node:-1", "node:4294967296", "Operator:admin", "root:1"]
        {
            assert_eq!(Caller::parse(invalid), None, "{invalid}");
        }
    }
}
