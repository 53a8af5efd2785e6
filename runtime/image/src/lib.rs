//! Container images: a content-addressed store, and an unpacker that treats layers as hostile input.
//!
//! ```text
//!  layout, archive ──load──▶ temporary folder ──verify──▶ blobs/sha256/<hex> ──▶ names.json
//!  registry, controller ──begin_download──▶ downloads/<hex>.part ──▶ downloads/<hex> on a node, else blobs/sha256/<hex>
//!  blobs ──unpack: decode → plan → write──▶ temporary folder ──syncfs, rename──▶ trees/<hex>/rootfs
//! ```
//!
//! Reading order:
//! - [`store`]: what is kept, and how several processes share it
//! - `source`, `image_folder`, `select`, `docker`, `metadata`, `load`, `layer_cache`: loading images from files
//! - `encoding`, `decode` (tar archives), `entry` (one entry, checked), `plan` (what it does to the tree), `write` (doing it), `unpack`
//! - `layer_index`, `sharing`, `assemble`: linking the files of layers that another image has unpacked
//! - `verify`: unpacking without writing
//! - `remote`, `download`: manifests and blobs that arrive over the network
//! - `pins`, `gc`, `integrity`: what is in use, removing the rest, finding damage
//! - [`build`]: creating images
//!
//! [`ImageLimits`] bounds what images can contain, and [`EntryRule`] lists why entries are refused.
//!
//! Registries are not accessed here. All layers are unpacked into one tree, so a container's overlay has one image layer.
//!
//! Only Linux can unpack. The client for macOS loads and verifies images, and leaves the other code unused.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

#[cfg(target_os = "linux")]
mod assemble;
mod blobs;
pub mod build;
mod checksums;
mod config;
mod decode;
mod digest;
mod docker;
mod download;
mod elf;
mod encoding;
mod entry;
mod error;
pub mod files;
mod gc;
mod image_folder;
#[cfg(target_os = "linux")]
mod integrity;
mod large_ids;
mod layer_cache;
mod layer_index;
mod limits;
mod load;
mod metadata;
mod pins;
mod plan;
mod read_ahead;
mod refusal;
mod remote;
mod select;
mod sharing;
mod source;
mod staging;
pub mod store;
mod tar_reader;
#[cfg(target_os = "linux")]
mod unpack;
mod user;
mod verify;
#[cfg(target_os = "linux")]
mod write;

pub use config::{ExposedPort, ImageConfig, ImageUser};
pub use digest::{Digest, InvalidDigest};
pub use download::PartialBlob;
pub use error::{Error, Result};
pub use gc::{GcPolicy, GcReport};
#[cfg(target_os = "linux")]
pub use integrity::IntegrityReport;
pub use large_ids::map as container_id;
pub use limits::ImageLimits;
pub use load::{ImageUpload, LoadedImage};
pub use metadata::{Blob, BlobKind};
pub use pins::Pins;
pub use refusal::{EntryRejection, EntryRule};
pub use remote::{IndexEntry, MANIFEST_TYPES, RemoteManifest};
pub use select::ImageSelector;
pub use store::{ImageSummary, Store};
#[cfg(target_os = "linux")]
pub use unpack::{Image, SkippedEntry};
pub use verify::ImageTotals;
