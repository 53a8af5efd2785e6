//! Names the certificate that made a TLS handshake fail.

use std::error::Error;
use std::path::Path;

use bellows_client::Credential;
use bellows_client::{cause, certificate_end_unix_ms, is_certificate_error};
use rustls::{AlertDescription, CertificateError};
use tonic::Status;

use crate::failure::{Failure, FailureKind};
use crate::output::{local_time, now_unix_ms};

/// Reads the certificate, because a controller that rejects it may close the connection before its alert arrives.
pub fn expired_credential(credential: &Credential, path: &Path) -> Option<Failure> {
    let end = certificate_end_unix_ms(&credential.certificate_pem).filter(|end| *end < now_unix_ms())?;
    let message = format!("the credential {} expired at {}", path.display(), local_time(end));
    Some(
        Failure::failed(message)
            .hint("an admin creates a new one with `bellows user add` or `bellows api-token create`"),
    )
}

/// Returns nothing unless one side has rejected the other's certificate.
pub fn rejected(status: &Status, address: &str) -> Option<Failure> {
    if !is_certificate_error(status) {
        return None;
    }
    let unreachable = |what: String| Failure::new(FailureKind::Unreachable, format!("{what}: {}", cause(status)));
    let clocks =
        || format!("compare the controller's clock with this machine's, which says {}", local_time(now_unix_ms()));
    Some(match tls_error(status) {
        Some(rustls::Error::InvalidCertificate(error)) if concerns_time(error) => {
            unreachable(format!("the certificate of the controller at {address} has expired or is not valid yet"))
                .hint(clocks())
        }
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateExpired)) => {
            unreachable(format!("for the controller at {address}, this credential has expired or is not valid yet"))
                .hint(clocks())
        }
        _ => unreachable(format!("the controller at {address} belongs to another cluster than this credential"))
            .hint("pass the credential of that cluster with --credential or $BELLOWS_CREDENTIAL; its controller prints the path when it starts")
            .hint("if the cluster was created again, the old credential is no longer valid: use the new one"),
    })
}

fn concerns_time(error: &CertificateError) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    matches!(error, Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. })
}

/// `io::Error::source` skips the error that it wraps.
fn tls_error<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e rustls::Error> {
    let wrapped = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    let own = wrapped.and_then(|wrapped| wrapped.downcast_ref()).or_else(|| error.downcast_ref());
    own.or_else(|| tls_error(error.source()?))
}
