//! Pulls images from registries that speak the OCI distribution API.
//!
//! Reading order: `name` (what an image name means), `client` (manifests and blobs, with mirrors), `connection` (requests to one registry),
//! `auth`, `download` (writing into the store).
//!
//! `oci-client` parses names and obtains tokens. Manifests and blobs are requested with its HTTP library directly: version 0.18 does not expose
//! `Retry-After`, and reads manifests of any size into memory.

mod auth;
mod client;
mod connection;
mod download;
mod error;
mod name;

pub use client::{RegistryClient, ResolvedImage};
pub use connection::check_certificates;
pub use download::{BlobDownload, DownloadProgress, blocking, download_image};
pub use error::RegistryError;
pub use name::{ImageReference, registry_host};
