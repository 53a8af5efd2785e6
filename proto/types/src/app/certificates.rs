//! The certificates that the cluster provides for routes.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::Route;
use super::bounds::is_name;
use super::validate::Validator;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CertificateSource {
    /// The leader orders and renews it by ACME.
    Auto,
    /// Names a secret of the app's tenant. The nodes always serve its newest version.
    Secret(String),
}

/// The clients that get a certificate. The names in the certificate never widen this.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum CertificateScope {
    /// Those that ask for this name, on any TLS port.
    Host(String),
    /// Those on this port of the nodes for whose name there is no other certificate.
    Port(u16),
}

impl fmt::Display for CertificateSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("`tls: auto`"),
            Self::Secret(name) => write!(f, "`tls: {{secret: {name}}}`"),
        }
    }
}

impl fmt::Display for CertificateScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(host) => f.write_str(host),
            Self::Port(port) => write!(f, "port {port}"),
        }
    }
}

/// Returns what is wrong with a certificate on a route with this host, and what to do.
pub fn certificate_problem(
    source: &CertificateSource,
    host: &str,
    has_listen: bool,
) -> Option<(&'static str, &'static str)> {
    // No top-level domain consists of digits.
    let is_address = host.rsplit('.').next().is_some_and(|last| last.parse::<u64>().is_ok());
    match source {
        CertificateSource::Auto if host.is_empty() => {
            Some(("has `tls: auto` without `host`", "add the host name for which the certificate is requested"))
        }
        CertificateSource::Secret(_) if host.is_empty() && !has_listen => {
            Some(("has `tls` with a secret, but neither `host` nor `listen`", "add the host name of the certificate"))
        }
        _ if is_address => Some((
            "has a certificate for an IP address, but clients ask for certificates by name",
            "use a host name, or `listen` with `tls: {secret: NAME}` and no `host`",
        )),
        _ => None,
    }
}

impl Route {
    /// Returns the certificate that the cluster provides for the route, and which clients get it.
    pub fn provided_certificate(&self) -> Option<(CertificateScope, &CertificateSource)> {
        let source = self.certificate.as_ref()?;
        match self.host.is_empty() {
            true => Some((CertificateScope::Port(self.listen?), source)),
            false => Some((CertificateScope::Host(self.host.clone()), source)),
        }
    }

    /// Returns the name of the secret with its certificate.
    pub fn certificate_secret(&self) -> Option<&str> {
        match self.certificate.as_ref()? {
            CertificateSource::Auto => None,
            CertificateSource::Secret(name) => Some(name),
        }
    }

    /// `earlier` has the first certificate of each scope, and gets that of this route.
    pub(super) fn validate_certificate<'a>(
        &'a self,
        validator: &mut Validator,
        field: &str,
        earlier: &mut BTreeMap<CertificateScope, &'a CertificateSource>,
    ) {
        let Some(source) = &self.certificate else { return };
        if let Some((problem, advice)) = certificate_problem(source, &self.host, self.listen.is_some()) {
            return validator.require(false, field, problem, advice);
        }
        validator.require(
            self.certificate_secret().is_none_or(is_name),
            field,
            "names an invalid secret in `tls`",
            "use a name that `bellows secret ls` lists",
        );
        validator.require(
            self.tls || self.listen.is_none(),
            field,
            "has a certificate and `listen`, but does not accept TLS",
            "set `tls` too",
        );
        let Some((scope, _)) = self.provided_certificate() else { return };
        validator.require(
            *earlier.entry(scope.clone()).or_insert(source) == source,
            field,
            format!("{scope} has another certificate in an earlier route"),
            "use the same `tls` in both",
        );
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::node::RouteCertificate;
    use bellows_proto::types as proto;
    use proto::certificate_source::{Auto, Source};

    use super::{CertificateScope, CertificateSource};
    use crate::wire::{InvalidField, port_number, required};

    impl From<&CertificateSource> for proto::CertificateSource {
        fn from(source: &CertificateSource) -> Self {
            let source = match source {
                CertificateSource::Auto => Source::Auto(Auto {}),
                CertificateSource::Secret(name) => Source::Secret(name.clone()),
            };
            Self { source: Some(source) }
        }
    }

    impl TryFrom<proto::CertificateSource> for CertificateSource {
        type Error = InvalidField;

        fn try_from(source: proto::CertificateSource) -> Result<Self, InvalidField> {
            Ok(match required("certificate", source.source)? {
                Source::Auto(Auto {}) => Self::Auto,
                Source::Secret(name) => Self::Secret(name),
            })
        }
    }

    /// Leaves the certificate itself empty.
    impl From<&CertificateScope> for RouteCertificate {
        fn from(scope: &CertificateScope) -> Self {
            match scope {
                CertificateScope::Host(host) => Self { host: host.clone(), ..Self::default() },
                CertificateScope::Port(port) => Self { listen: u32::from(*port), ..Self::default() },
            }
        }
    }

    impl TryFrom<&RouteCertificate> for CertificateScope {
        type Error = InvalidField;

        fn try_from(certificate: &RouteCertificate) -> Result<Self, InvalidField> {
            match certificate.host.is_empty() {
                true => port_number("listen", certificate.listen).map(Self::Port),
                false => Ok(Self::Host(certificate.host.clone())),
            }
        }
    }
}
