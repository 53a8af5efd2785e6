//! Sends the `files` that are too large for their app. Each mount becomes an image of its own, without a builder.
//!
//! The image is named after a checksum of the files, so an unchanged source is read once, and neither packed nor sent.
//! The checksum leaves out times, which differ in each checkout. The files get the time of packing instead, because
//! web servers tell their versions apart by it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use bellows_appfile::{DeclaredApp, FileSource, LocalContent, LocalEntry};
use bellows_image::Store;
use bellows_image::build::{Content, FileSpec};
use bellows_proto::operator::ImageToBuild;
use bellows_proto::types::{FileMount, Mounts};
use bellows_types::app::files::PACKED_PATH;
use bellows_types::app::mounts::SECRETS_FOLDER;
use bellows_types::image_name::packed_files_name;
use digest_io::IoWrapper;
use sha2::{Digest, Sha256};

use super::apps::ApplyMode;
use super::{file_error, temporary_folder};
use crate::cluster_images::cluster_images;
use crate::connection::{Connection, UPLOAD_TIMEOUT};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::verbs::image_load;

/// By their paths in the image.
type Listing = BTreeMap<PathBuf, FileSpec>;

/// Sets the digests of the large mounts. Returns what a dry run would have loaded.
pub(super) async fn provide(
    apps: &mut [DeclaredApp],
    mode: ApplyMode,
    connection: &mut Connection,
    globals: &Globals,
) -> Result<Vec<ImageToBuild>, Failure> {
    let mut planned = Vec::new();
    if apps.iter().all(|app| app.large_files.is_empty()) {
        return Ok(planned);
    }
    let stored = cluster_images(connection).await.map_err(explain_denial)?.images;
    let mut digests: BTreeMap<String, String> = stored.into_iter().map(|image| (image.name, image.digest)).collect();
    let mut uploader = connection.clone();
    uploader.set_response_timeout(UPLOAD_TIMEOUT);

    for DeclaredApp { spec, large_files, .. } in apps {
        let Some(mounts) = &mut spec.mounts else { continue };
        for source in large_files.iter() {
            let Some(index) = mounts.files.iter().position(|file| file.path == source.target) else { continue };
            let failed = |failure| explain_denial(failure).context(&format!("cannot send {}", source.source.display()));
            let files = list(source, &mounts.files[index], mounts).map_err(failed)?;
            let name = packed_files_name(&spec.tenant, &checksum(&files).map_err(failed)?);
            if !digests.contains_key(&name) && mode != ApplyMode::Diff {
                let image = send(source, files, &name, mode, &mut uploader, globals).await.map_err(failed)?;
                digests.extend(image.image.iter().map(|stored| (name.clone(), stored.digest.clone())));
                planned.extend((mode == ApplyMode::DryRun).then_some(image));
            }
            if let Some(digest) = digests.get(&name) {
                mounts.files[index].packed.clone_from(digest);
            }
        }
    }
    Ok(planned)
}

fn explain_denial(failure: Failure) -> Failure {
    match failure.is_denied {
        true => failure.hint("files above 250 KiB are stored as images, so a token for them needs the action images"),
        false => failure,
    }
}

fn list(source: &FileSource, mount: &FileMount, mounts: &Mounts) -> Result<Listing, Failure> {
    let mut files = Listing::new();
    for entry in source.entries() {
        let LocalEntry { path, mode, content } = entry.map_err(|error| Failure::usage(error.to_string()))?;
        let content = match content {
            LocalContent::Folder => Content::Folder,
            LocalContent::Link(target) => Content::Link(target.into()),
            LocalContent::File(file) => Content::File(file),
            LocalContent::Text(text) => Content::Bytes(text),
        };
        add(&mut files, Path::new(&path), if path.is_empty() { mount.mode } else { mode }, content);
    }
    // A node cannot create them in a read-only image.
    if mounts.volumes.iter().all(|volume| volume.path != mount.path) {
        for (path, content) in mount_points(mounts) {
            if let Ok(within) = Path::new(path).strip_prefix(&mount.path) {
                add(&mut files, within, 0o755, content);
            }
        }
    }
    Ok(files)
}

/// Does nothing if the listing has this path.
fn add(files: &mut Listing, within: &Path, mode: u32, content: Content) {
    let path: PathBuf = Path::new(PACKED_PATH).join(within).components().collect();
    files.entry(path.clone()).or_insert(FileSpec { path, mode, content });
}

fn mount_points(mounts: &Mounts) -> impl Iterator<Item = (&str, Content)> {
    let files = mounts
        .files
        .iter()
        .map(|file| (&*file.path, if file.folder.is_some() { Content::Folder } else { Content::Bytes(Vec::new()) }));
    let folders = (mounts.volumes.iter().map(|volume| &*volume.path))
        .chain(mounts.host_folders.iter().map(|folder| &*folder.path))
        .chain(mounts.tmpfs.iter().map(|tmpfs| &*tmpfs.path))
        .chain([SECRETS_FOLDER]);
    files.chain(folders.map(|path| (path, Content::Folder)))
}

fn checksum(files: &Listing) -> Result<String, Failure> {
    let mut all = Sha256::new();
    for FileSpec { path, mode, content } in files.values() {
        let (kind, sum) = match content {
            Content::Folder => ("folder", Sha256::digest([])),
            Content::Link(target) => ("link", Sha256::digest(target.as_os_str().as_encoded_bytes())),
            Content::Bytes(bytes) => ("file", Sha256::digest(bytes)),
            Content::File(file) => {
                let mut sum = IoWrapper(Sha256::new());
                let copy = |opened| io::copy(&mut BufReader::with_capacity(256 << 10, opened), &mut sum);
                File::open(file).and_then(copy).map_err(file_error("read", file))?;
                ("file", sum.0.finalize())
            }
        };
        all.update(format!("{}\0{kind} {mode:o} {}\n", path.display(), hex::encode(sum)));
    }
    Ok(hex::encode(&all.finalize()[..16]))
}

/// A dry run only packs the files, for their size.
async fn send(
    source: &FileSource,
    files: Listing,
    name: &str,
    mode: ApplyMode,
    connection: &mut Connection,
    globals: &Globals,
) -> Result<ImageToBuild, Failure> {
    let folder = temporary_folder()?;
    let now = jiff::Timestamp::now().as_second().unsigned_abs();
    let not_packed = |error| image_load::not_loaded(&source.source, &error);
    let store = Store::open(folder.path().join("store")).map_err(not_packed)?;
    let mut image = store.pack_files(&Vec::from_iter(files.into_values()), now).map_err(not_packed)?;
    image.names = vec![name.to_owned()];
    let described = ImageToBuild {
        image: Some(image_load::registration(connection, name, &image)),
        size_bytes: image.bytes,
        folders: Vec::new(),
    };
    if mode == ApplyMode::Apply {
        let blobs = image_load::missing_blobs(connection, &store, &image).await?;
        let upload = image_load::upload(connection, &store, image, &blobs, globals).await?;
        image_load::register(connection, &upload.image, globals).await?;
        if !globals.json() {
            output::message!("sent {}, {}", source.source.display(), crate::units::show_bytes(described.size_bytes));
        }
    }
    Ok(described)
}
