//! `bellows image load`: unpacks the image locally with the agent's own code, then sends the blobs that the cluster lacks.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use bellows_image::{Blob, Digest, Error as ImageError, ImageSelector, ImageUpload, LoadedImage, Store};
use bellows_proto::operator::put_blob_request::Body;
use bellows_proto::operator::{MissingBlobsRequest, PutBlobRequest, RegisterImageRequest};
use bellows_types::image_name::BUILT_PREFIX;
use bellows_types::{Architecture, error_chain};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::cluster_images::cluster_images;
use crate::connection::{Connection, UPLOAD_TIMEOUT};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::{output, units};

const AFTER: &str = "\
PATH is an OCI layout (a folder or a tar archive, as written by umoci, buildah and skopeo) or a `docker save` archive, also compressed \
with gzip or zstd. An image is loaded for amd64 and arm64, as far as PATH has them. All digests and layers are checked before anything is sent. Blobs that the cluster has are not sent again.

Examples:
  bellows image load ./web-layout --name web:1.2
  docker save web:1.2 | bellows image load -
  docker save web:1.2 db:7 | zstd > both.tar.zst && bellows image load both.tar.zst --all
  bellows image load both.tar.zst --pick db:7 --name shop/db:7

JSON: {image, names, digest, architectures, layers, size_bytes, unpacked_bytes, sent_blobs, sent_bytes}; with --all a list of these";

/// Bytes of one message. gRPC's usual limit is 4 MiB.
const CHUNK_BYTES: usize = 256 << 10;

/// Messages read from disk before the network has taken them.
const CHUNKS_AHEAD: usize = 8;

/// Add an image to the cluster
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ImageLoadArgs {
    /// Image folder or archive; `-` reads an archive from standard input
    path: PathBuf,

    /// Name in the cluster [default: the names in PATH]. If PATH has several images, selects the one with this name
    #[arg(long)]
    name: Option<String>,

    /// Select one of several images in PATH
    #[arg(long, value_name = "NAME")]
    pick: Option<String>,

    /// Load all images in PATH under their own names
    #[arg(long, conflicts_with_all = ["name", "pick"])]
    all: bool,
}

pub async fn run(arguments: ImageLoadArgs, globals: &Globals) -> Result<(), Failure> {
    let folder = tempfile::tempdir().map_err(|error| no_temporary_folder(&error))?;
    let path = match arguments.path.to_str() {
        Some("-") => save_stdin(folder.path())?,
        _ => arguments.path.clone(),
    };
    let checked = unpack(folder.path(), &path, &arguments)?;
    checked.images.iter().try_for_each(check_name)?;
    let mut connection = Connection::open(globals)?;
    connection.set_response_timeout(UPLOAD_TIMEOUT);
    let mut uploads = Vec::new();
    for image in &checked.images {
        let blobs = missing_blobs(&mut connection, &checked.store, image).await?;
        checked.provide(&blobs).map_err(|error| not_loaded(&arguments.path, &error))?;
        let upload = upload(&mut connection, &checked.store, image.clone(), &blobs, globals).await?;
        register(&mut connection, &upload.image, globals).await?;
        uploads.push(upload);
    }
    if !globals.json() {
        let in_cluster = cluster_images(&mut connection).await?.architectures;
        uploads.iter().for_each(|upload| note_lacking_architectures(&upload.image, &in_cluster));
    }
    print(&uploads, arguments.all, globals)
}

fn note_lacking_architectures(image: &LoadedImage, in_cluster: &BTreeSet<Architecture>) {
    let is_lacking = |wanted: &Architecture| image.all().all(|one| one.architecture != wanted.name());
    let lacking = Architecture::list(in_cluster.iter().copied().filter(is_lacking));
    if !lacking.is_empty() {
        output::message!(
            "note: {} lacks {lacking}, so the cluster's {lacking} nodes cannot run it. A load replaces all architectures of a name, \
             so one file must have them all",
            image.names.join(", ")
        );
    }
}

fn is_only_amd64(image: &LoadedImage) -> bool {
    image.all().all(|one| one.architecture == Architecture::Amd64.name())
}

/// An image whose blobs the cluster has now, and how much of it was sent.
pub struct Upload {
    pub image: LoadedImage,
    blobs: usize,
    bytes: u64,
}

impl Upload {
    /// Describes an image that a dry run has built.
    pub fn unsent(image: LoadedImage) -> Self {
        Self { image, blobs: 0, bytes: 0 }
    }

    /// Adds the same image for a further architecture.
    pub fn merged(mut self, other: Self) -> Self {
        self.image.others.push(other.image);
        Self { image: self.image, blobs: self.blobs + other.blobs, bytes: self.bytes + other.bytes }
    }
}

/// Sends the blobs.
pub async fn upload(
    connection: &mut Connection,
    store: &Store,
    image: LoadedImage,
    blobs: &[Blob],
    globals: &Globals,
) -> Result<Upload, Failure> {
    let bytes = send(connection, store, blobs, globals).await?;
    Ok(Upload { image, blobs: blobs.len(), bytes })
}

/// Registers the names of an uploaded image.
pub async fn register(connection: &mut Connection, image: &LoadedImage, globals: &Globals) -> Result<(), Failure> {
    for name in &image.names {
        let request = registration(connection, name, image);
        let registered = connection.call(async |client| client.register_image(request.clone()).await).await?;
        for tenant in registered.hidden_in.iter().filter(|_| !globals.json()) {
            output::message!(
                "warning: tenant {tenant} keeps its own image {name}; to replace that, add --tenant {tenant}"
            );
        }
        if !name.starts_with(BUILT_PREFIX) {
            super::access::warn_if_shared("image", &registered.tenant, globals);
        }
    }
    Ok(())
}

pub fn registration(connection: &Connection, name: &str, image: &LoadedImage) -> RegisterImageRequest {
    RegisterImageRequest {
        tenant: connection.named_tenant(),
        name: name.to_owned(),
        digest: image.digest.to_string(),
        other_digests: image.others.iter().map(|other| other.digest.to_string()).collect(),
    }
}

/// Loads the selected images into a temporary store, which verifies them.
fn unpack(folder: &Path, path: &Path, arguments: &ImageLoadArgs) -> Result<ImageUpload, Failure> {
    if !path.exists() {
        return Err(missing_path(path));
    }
    let store = Store::open(folder.join("store")).map_err(|error| Failure::from_error(&error))?;
    let ImageLoadArgs { name, pick, all, .. } = arguments;
    let wanted = ImageSelector { pick: pick.as_deref(), name: name.as_deref(), all: *all };
    store.prepare_upload(path, &wanted, layer_cache().as_deref()).map_err(|error| not_loaded(&arguments.path, &error))
}

/// Returns the folder that remembers which layers this user has checked.
pub fn layer_cache() -> Option<PathBuf> {
    cache_folder("layers")
}

pub fn cache_folder(name: &str) -> Option<PathBuf> {
    let folder = |variable: &str| std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    let caches = folder("XDG_CACHE_HOME")
        .or_else(|| folder("HOME").filter(|home| home.is_dir()).map(|home| home.join(".cache")))?;
    Some(caches.join("bellows").join(name))
}

/// Archives are read several times, so standard input is saved to a file.
fn save_stdin(folder: &Path) -> Result<PathBuf, Failure> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        return Err(Failure::usage("standard input is a terminal, not an image archive")
            .hint("for example: docker save web:1.2 | bellows image load -"));
    }
    let path = folder.join("stdin");
    let saved = std::fs::File::create(&path).and_then(|mut file| std::io::copy(&mut stdin.lock(), &mut file));
    match saved {
        Ok(0) => Err(Failure::usage("standard input is empty").hint("check the command before the pipe")),
        Ok(_) => Ok(path),
        Err(error) => Err(no_temporary_folder(&error)),
    }
}

/// Users of Docker expect that an image name works too.
fn missing_path(path: &Path) -> Failure {
    let name = path.display().to_string();
    let failure = Failure::not_found(format!("there is no file or folder {name}"));
    let is_image_name = !name.starts_with(['/', '.', '~']) && !name.ends_with(".tar") && !name.contains(' ');
    match is_image_name {
        true => failure.hint(format!(
            "from a registry: `bellows image pull {name}`; from Docker: docker save {name} | bellows image load -"
        )),
        false => failure.hint("check the path"),
    }
}

/// Errors other than those of the disk are the image's own.
pub fn not_loaded(path: &Path, error: &ImageError) -> Failure {
    let message = format!("{} was not loaded: {}", path.display(), error_chain(error));
    match error {
        ImageError::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
            Failure::failed(message).hint("set $TMPDIR to a folder with enough free space for the image")
        }
        ImageError::Io { .. } => Failure::failed(message),
        ImageError::SeveralImages { .. } => {
            return Failure::usage(message).hint("select one with --pick NAME, or load all with --all");
        }
        _ => Failure::usage(message),
    }
    .hint("nothing was sent to the cluster")
}

pub fn no_temporary_folder(error: &std::io::Error) -> Failure {
    Failure::failed(format!("cannot create a temporary folder in {}: {error}", std::env::temp_dir().display()))
        .hint("set $TMPDIR to a folder with enough free space for the image")
}

fn check_name(image: &LoadedImage) -> Result<(), Failure> {
    match image.names.is_empty() {
        false => Ok(()),
        true => Err(Failure::usage(format!("the image {} has no name", image.digest)).hint(
            "name it with --name, for example --name web:1.2; with several images, select one with --pick first",
        )),
    }
}

/// Returns the blobs to send. Fails if the image would exceed its tenant's disk quota.
pub async fn missing_blobs(
    connection: &mut Connection,
    store: &Store,
    image: &LoadedImage,
) -> Result<Vec<Blob>, Failure> {
    let mut blobs = Vec::new();
    for one in image.all() {
        blobs.extend(store.manifest_blobs(&one.digest).map_err(|error| Failure::from_error(&error))?);
    }
    let sizes: std::collections::BTreeMap<_, _> = blobs.iter().map(|blob| (blob.digest, blob.bytes)).collect();
    let request = MissingBlobsRequest {
        digests: blobs.iter().map(|blob| blob.digest.to_string()).collect(),
        image: image.names.first().map(|name| registration(connection, name, image)),
        image_bytes: sizes.into_values().flatten().sum(),
    };
    let response = connection.call(async |client| client.missing_blobs(request.clone()).await).await?;
    // A digest may occur twice in an image: send it once.
    let mut missing = std::collections::BTreeSet::from_iter(response.digests);
    blobs.retain(|blob| missing.remove(&blob.digest.to_string()));
    Ok(blobs)
}

/// Sends the blobs one after the other and returns their total size.
async fn send(connection: &mut Connection, store: &Store, blobs: &[Blob], globals: &Globals) -> Result<u64, Failure> {
    let total: u64 = blobs.iter().filter_map(|blob| blob.bytes).sum();
    let bar = output::progress_bar(globals.json());
    bar.set_length(total);
    let style = ProgressStyle::with_template("sending [{bar:30}] {bytes}/{total_bytes}, {bytes_per_sec}, {eta} left");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    for blob in blobs {
        let start = bar.position();
        let request = async |client: &mut bellows_proto::operator::operator_client::OperatorClient<_>| {
            bar.set_position(start);
            client.put_blob(stream(store.clone(), blob.digest, bar.clone())).await
        };
        connection.call(request).await?;
    }
    bar.finish_and_clear();
    Ok(total)
}

/// Streams the digest, then the blob's bytes, which a blocking thread reads.
fn stream(store: Store, digest: Digest, bar: ProgressBar) -> ReceiverStream<PutBlobRequest> {
    let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
    tokio::task::spawn_blocking(move || {
        // The controller rejects an incomplete blob, because its digest differs.
        if let Err(error) = read(&store, &digest, &sender, &bar) {
            output::message!("warning: cannot read the blob {digest}: {error}");
        }
    });
    ReceiverStream::new(receiver)
}

fn read(
    store: &Store,
    digest: &Digest,
    sender: &mpsc::Sender<PutBlobRequest>,
    bar: &ProgressBar,
) -> Result<(), anyhow::Error> {
    use std::io::Read;
    let mut file = store.open_blob(digest)?;
    let mut body = Body::Digest(digest.to_string());
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        // The channel closes when the request has failed. The caller gets its error.
        if sender.blocking_send(PutBlobRequest { body: Some(body) }).is_err() {
            return Ok(());
        }
        let count = file.read(&mut buffer)?;
        if count == 0 {
            return Ok(());
        }
        bar.inc(count as u64);
        body = Body::Data(buffer[..count].to_vec());
    }
}

pub fn print(uploads: &[Upload], all: bool, globals: &Globals) -> Result<(), Failure> {
    if globals.json() {
        let mut documents: Vec<_> = uploads.iter().map(as_json).collect();
        let single = if all { None } else { documents.pop() };
        return match single {
            Some(document) => output::json(&document),
            None => output::json(&documents),
        };
    }
    uploads.iter().try_for_each(|upload| output::line(&text(upload)))
}

fn as_json(Upload { image, blobs, bytes }: &Upload) -> serde_json::Value {
    json!({
        "image": image.names.first(),
        "names": image.names,
        "digest": image.digest.to_string(),
        "architectures": image.all().map(|one| one.architecture).collect::<Vec<_>>(),
        "layers": image.layers,
        "size_bytes": image.all().map(|one| one.bytes).sum::<u64>(),
        "unpacked_bytes": image.unpacked_bytes,
        "sent_blobs": blobs,
        "sent_bytes": bytes,
    })
}

pub fn text(Upload { image, blobs, bytes }: &Upload) -> String {
    let sent = match blobs {
        0 => "the cluster had all of it".to_owned(),
        count => format!("sent {count} blobs, {}", units::show_bytes(*bytes)),
    };
    let architectures = match is_only_amd64(image) {
        true => String::new(),
        false => format!(" for {}", image.all().map(|one| one.architecture).collect::<Vec<_>>().join(" and ")),
    };
    format!("{} loaded{architectures}: {}, {} layers, {sent}", image.names.join(", "), image.digest, image.layers)
}
