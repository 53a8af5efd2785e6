//! The live side of the certificates of routes. The core decides what the nodes serve, and when to order.
//!
//! `pem` parses a chain with its key, `hub` holds what the nodes get, and `acme` talks to the authority through `transport`.

mod acme;
mod hub;
mod pem;
mod transport;

pub(crate) use acme::run_acme_step;
pub(crate) use hub::{CertificateHub, HeldCertificates, Publication};
pub(crate) use pem::{read_certificate, read_secrets};
