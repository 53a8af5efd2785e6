//! Builds single-layer images. Equal files and configuration give an equal digest. The layer is stored uncompressed, so that the digest does not depend on
//! a compressor's version.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Component, Path, PathBuf};

use digest_io::HashWriter;
use oci_spec::image::{
    Arch, ConfigBuilder, ImageConfiguration, ImageConfigurationBuilder, MediaType, Os, RootFsBuilder,
};
use serde_json::Value;
use sha2::Sha256;
use tar::{EntryType, Header};

use super::blobs::copy_hashed;
use super::digest::Digest;
use super::docker::{descriptor, manifest};
use super::elf;
use super::error::{Error, Result, io_error};
use super::load::LoadedImage;
use super::metadata::{self, ARCHITECTURES, THIS_ARCHITECTURE};
use super::store::{Store, check_name};
use super::verify::{ImageTotals, verify_layers};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    Bytes(Vec<u8>),
    /// A file of this machine. Symbolic links are followed.
    File(PathBuf),
    /// An empty directory.
    Folder,
    /// A symbolic link to this path.
    Link(PathBuf),
}

/// One file of the image, owned by root. Missing parent directories are added with mode 0755.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSpec {
    /// Absolute path inside the image.
    pub path: PathBuf,
    /// Permission bits, such as 0o755. Ignored for symbolic links.
    pub mode: u32,
    pub content: Content,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BuildConfig {
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    /// Each as `NAME=value`.
    pub env: Vec<String>,
    /// Absolute path. Empty means `/`.
    pub working_dir: String,
    /// `uid:gid`. Empty means root.
    pub user: String,
    /// Such as `SIGTERM`. Empty means the default.
    pub stop_signal: String,
    /// Such as `8080/tcp`.
    pub exposed_ports: Vec<String>,
    pub labels: BTreeMap<String, String>,
}

/// Returns the program and, if it is dynamically linked, its interpreter and libraries, at the same paths as on this machine. The program comes first. Only
/// its path may be changed.
pub fn executable_with_libraries(executable: &Path) -> Result<Vec<FileSpec>> {
    let file = |path: PathBuf| FileSpec { path: path.clone(), mode: 0o755, content: Content::File(path) };
    let executable = std::path::absolute(executable).map_err(io_error("find", executable))?;
    let companions = elf::companions(&executable)?;
    Ok(std::iter::once(executable).chain(companions).map(file).collect())
}

impl Store {
    /// Builds an image, stores it under `name` and returns its digest.
    pub fn build(&self, name: &str, files: &[FileSpec], config: &BuildConfig) -> Result<Digest> {
        check_name(name)?;
        let digest = self.build_unnamed(files, 0, config, THIS_ARCHITECTURE)?.digest;
        self.register(name, &digest).map(|()| digest)
    }

    /// Builds an image that has no program, so that every node can unpack it. `modified` is the Unix time of all files.
    pub fn pack_files(&self, files: &[FileSpec], modified: u64) -> Result<LoadedImage> {
        let labels = [(metadata::FILES_LABEL.to_owned(), String::new())].into();
        self.build_unnamed(files, modified, &BuildConfig { labels, ..BuildConfig::default() }, ARCHITECTURES[0])
    }

    fn build_unnamed(
        &self,
        files: &[FileSpec],
        modified: u64,
        config: &BuildConfig,
        architecture: &'static str,
    ) -> Result<LoadedImage> {
        let staging = self.staging()?;
        let layer = staging.path().join("layer");
        let (layer_digest, layer_bytes) = write_layer(&layer, files, modified)?;
        let config = config_json(config, &layer_digest, architecture);
        let manifest = manifest(
            descriptor(MediaType::ImageConfig, &Digest::of(&config), config.len() as u64),
            vec![descriptor(MediaType::ImageLayer, &layer_digest, layer_bytes)],
        );
        let staged =
            [("config", &config), ("manifest", &manifest)].map(|(name, bytes)| (staging.path().join(name), bytes));
        let mut blobs = vec![(layer_digest, layer)];
        for (path, bytes) in staged {
            let (digest, _) = copy_hashed(&mut &bytes[..], &path, "metadata", self.limits().metadata_bytes)?;
            blobs.push((digest, path));
        }
        let digest = Digest::of(&manifest);
        // Finds files that changed while they were packed, and paths that are not allowed in layers.
        let parsed = metadata::parse_manifest(digest, &manifest, self.limits())?;
        let totals = verify_layers(&parsed, manifest.len() as u64, &config, self.limits(), None, |_| {
            let layer = staging.path().join("layer");
            File::open(&layer).map_err(io_error("open", layer))
        })?;
        self.publish_blobs(blobs)?;
        let ImageTotals { layers, bytes, unpacked_bytes, inodes } = totals;
        Ok(LoadedImage {
            digest,
            architecture,
            others: Vec::new(),
            names: Vec::new(),
            layers,
            bytes,
            unpacked_bytes,
            inodes,
        })
    }
}

fn config_json(config: &BuildConfig, layer: &Digest, architecture: &str) -> Vec<u8> {
    let run = ConfigBuilder::default()
        .entrypoint(config.entrypoint.clone())
        .cmd(config.cmd.clone())
        .env(config.env.clone())
        .working_dir(if config.working_dir.is_empty() { "/".to_owned() } else { config.working_dir.clone() })
        .user(config.user.clone())
        .stop_signal(config.stop_signal.clone())
        .exposed_ports(config.exposed_ports.clone())
        .labels(config.labels.clone().into_iter().collect::<std::collections::HashMap<_, _>>())
        .build()
        .expect("no field of a config is required");
    let rootfs = RootFsBuilder::default().typ("layers").diff_ids(vec![layer.to_string()]).build();
    let image: ImageConfiguration = ImageConfigurationBuilder::default()
        .architecture(Arch::from(architecture))
        .os(Os::Linux)
        .config(run)
        .rootfs(rootfs.expect("no field of a rootfs is required"))
        .build()
        .expect("no field of a configuration is required");
    let value = serde_json::to_value(&image).expect("a configuration is always JSON");
    serde_json::to_vec(&sorted(value)).expect("a value is always JSON")
}

/// Sorts all keys. oci-spec keeps ports and labels in hash maps, whose order would change the digest.
fn sorted(value: Value) -> Value {
    match value {
        Value::Object(map) => {
            let map: BTreeMap<String, Value> = map.into_iter().map(|(key, value)| (key, sorted(value))).collect();
            Value::Object(map.into_iter().collect())
        }
        Value::Array(values) => Value::Array(values.into_iter().map(sorted).collect()),
        other => other,
    }
}

/// Returns the digest and the size of the archive.
fn write_layer(archive: &Path, files: &[FileSpec], modified: u64) -> Result<(Digest, u64)> {
    let file = File::create_new(archive).map_err(io_error("create", archive))?;
    let mut builder = tar::Builder::new(HashWriter::<Sha256, _>::new(io::BufWriter::with_capacity(1 << 20, &file)));
    let mut members: BTreeMap<PathBuf, &FileSpec> = BTreeMap::new();
    let mut folders = BTreeSet::new();
    for file in files {
        let path = relative(&file.path)?;
        folders.extend(path.ancestors().skip(1).filter(|folder| !folder.as_os_str().is_empty()).map(Path::to_owned));
        members.insert(path, file);
    }
    for folder in folders.iter().filter(|folder| !members.contains_key(*folder)) {
        append(&mut builder, folder, &mut header(EntryType::Directory, 0o755, 0, modified), &mut io::empty(), archive)?;
    }
    for (path, file) in &members {
        append_file(&mut builder, path, file, modified, archive)?;
    }
    let (hash, mut writer) = builder.into_inner().map_err(io_error("write", archive))?.into_parts();
    let written = writer.flush().and_then(|()| file.sync_all()).and_then(|()| file.metadata());
    Ok((Digest::finish(hash), written.map_err(io_error("write", archive))?.len()))
}

/// Returns the path relative to the image's root. Refuses `.` and `..`.
fn relative(path: &Path) -> Result<PathBuf> {
    let refused = |why: &str| Error::CannotPack { path: path.to_owned(), why: why.to_owned() };
    let inside =
        path.strip_prefix("/").map_err(|_| refused("its path in the image is not absolute; begin it with /"))?;
    if inside.as_os_str().is_empty() || inside.components().any(|part| !matches!(part, Component::Normal(_))) {
        return Err(refused("its path in the image has `..` or names the root; write it out"));
    }
    if inside.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".wh.")) {
        return Err(refused("in an image, a name that begins with `.wh.` deletes a file; rename it"));
    }
    Ok(inside.to_owned())
}

fn append_file(
    builder: &mut tar::Builder<impl Write>,
    path: &Path,
    file: &FileSpec,
    modified: u64,
    archive: &Path,
) -> Result<()> {
    let header = |kind, mode, bytes| header(kind, mode, bytes, modified);
    match &file.content {
        Content::Folder => {
            append(builder, path, &mut header(EntryType::Directory, file.mode, 0), &mut io::empty(), archive)
        }
        Content::Bytes(bytes) => append(
            builder,
            path,
            &mut header(EntryType::Regular, file.mode, bytes.len() as u64),
            &mut &bytes[..],
            archive,
        ),
        Content::File(source) => {
            let reader = File::open(source).map_err(io_error("open", source))?;
            let metadata = reader.metadata().map_err(io_error("look at", source))?;
            if !metadata.is_file() {
                return Err(Error::CannotPack {
                    path: source.clone(),
                    why: "it is not a file; name files one by one".to_owned(),
                });
            }
            append(
                builder,
                path,
                &mut header(EntryType::Regular, file.mode, metadata.len()),
                &mut reader.take(metadata.len()),
                archive,
            )
        }
        Content::Link(target) => {
            let mut header = header(EntryType::Symlink, 0o777, 0);
            builder.append_link(&mut header, path, target).map_err(io_error("write", archive))
        }
    }
}

fn append(
    builder: &mut tar::Builder<impl Write>,
    path: &Path,
    header: &mut Header,
    content: &mut dyn Read,
    archive: &Path,
) -> Result<()> {
    builder.append_data(header, path, content).map_err(io_error("pack to", archive))
}

/// Creates a header with owner root, for reproducible digests.
fn header(kind: EntryType, mode: u32, bytes: u64, modified: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode & 0o7777);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(modified);
    header.set_size(bytes);
    header
}
