//! Tells a controller of another cluster from one that cannot be reached. Retrying helps only with the second.

use std::error::Error;
use std::io;

/// Returns whether the TLS handshake failed because one side rejected the other's certificate.
pub fn is_certificate_error(error: &(dyn Error + 'static)) -> bool {
    let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    let tls = inner.and_then(|inner| inner.downcast_ref()).or_else(|| error.downcast_ref());
    tls.is_some_and(concerns_certificates) || error.source().is_some_and(is_certificate_error)
}

fn concerns_certificates(error: &rustls::Error) -> bool {
    use rustls::AlertDescription as Alert;
    match error {
        rustls::Error::InvalidCertificate(_) => true,
        rustls::Error::AlertReceived(alert) => matches!(
            alert,
            Alert::BadCertificate
                | Alert::UnsupportedCertificate
                | Alert::CertificateRevoked
                | Alert::CertificateExpired
                | Alert::CertificateUnknown
                | Alert::UnknownCA
                | Alert::AccessDenied
                | Alert::DecryptError
        ),
        _ => false,
    }
}
