//! Pulls images from registries that speak the OCI distribution API.
//!
//! Reading order: `name` (what an image name means), `client` (manifests and blobs, with mirrors), `connection` (requests to one registry),
//! `auth`, `reply`, `tls`, `http_client`, `proxy`, `download` (writing into the store).
//!
//! `oci-client` only parses names. Version 0.18 hides `Retry-After` and the status of a token service, takes challenges only from `/v2/`,
//! and reads manifests of any size into memory.

mod auth;
mod client;
mod connection;
mod download;
mod error;
mod http_client;
mod name;
mod proxy;
mod reply;
mod tls;

pub use client::{ImageMetadata, RegistryClient, ResolvedImage};
pub use download::{BlobDownload, DownloadProgress, blocking, download_image};
pub use error::RegistryError;
pub use http_client::http_client_builder;
pub use name::{ImageReference, registry_host};
pub use tls::check_certificates;
