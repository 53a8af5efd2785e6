//! Selects images from a source by name, then by platform.

use std::collections::BTreeMap;

use oci_spec::image::{Arch, Descriptor, ImageIndex, Os};

use super::digest::Digest;
use super::error::{Error, Result};
use super::limits::ImageLimits;
use super::load::LoadedImage;
use super::metadata::{ARCHITECTURES, digest_of, is_manifest, parse_index, platforms};
use super::source::ImageSource;
use super::store::check_name;

const REF_NAME: &str = "org.opencontainers.image.ref.name";
const CONTAINERD_NAME: &str = "io.containerd.image.name";
/// Marks BuildKit's attestations, which otherwise look like manifests.
const REFERENCE_TYPE: &str = "vnd.docker.reference.type";

/// Nested indexes: the layout's own, one for the name, one for the platform, and one to spare.
const MAX_DEPTH: usize = 4;

/// Selects images from a source and names them. By default, selects the only image and keeps its names.
#[derive(Debug, Clone, Copy, Default)]
pub struct ImageSelector<'a> {
    /// Selects an image by its full name, by its name without registry and path, or, if the source has only tags, by its tag.
    pub pick: Option<&'a str>,
    /// The new name. Also selects the image if there are several and `pick` is missing.
    pub name: Option<&'a str>,
    /// Selects all images.
    pub all: bool,
}

/// An image in a source.
pub(super) struct ImageCandidate<T> {
    /// Its names exactly as in the source.
    pub called: Vec<String>,
    /// Default names in the store.
    pub names: Vec<String>,
    /// For messages.
    pub label: String,
    pub what: T,
}

pub(super) struct SelectedManifest {
    pub digest: Digest,
    pub manifest: Vec<u8>,
    /// Default names in the store.
    pub names: Vec<String>,
    /// The same image for further architectures.
    pub others: Vec<SelectedManifest>,
}

impl SelectedManifest {
    /// Returns one image with those of its manifests that the source has, or else the best error.
    ///
    /// `docker save` and `skopeo copy` keep an image's whole index, also if they write the blobs of only one architecture.
    pub fn of_present(manifests: impl Iterator<Item = Result<Self>>) -> Result<Self> {
        let (mut found, mut absent) = (Vec::<Self>::new(), Vec::new());
        for manifest in manifests {
            match manifest {
                Ok(manifest) if found.iter().any(|known| known.digest == manifest.digest) => {}
                Ok(manifest) => found.push(manifest),
                Err(error @ (Error::NoPlatform { .. } | Error::MissingMember { .. })) => absent.push(error),
                Err(error) => return Err(error),
            }
        }
        if found.is_empty() {
            let error = absent.into_iter().min_by_key(|error| matches!(error, Error::NoPlatform { .. }));
            return Err(error.expect("at least one architecture is wanted"));
        }
        let first = found.remove(0);
        Ok(Self { others: found, ..first })
    }

    pub fn all(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.others)
    }
}

/// Returns the selected candidates, at least one.
pub(super) fn select<T>(
    source: &ImageSource,
    offers: Vec<ImageCandidate<T>>,
    wanted: &ImageSelector<'_>,
) -> Result<Vec<ImageCandidate<T>>> {
    if offers.is_empty() {
        return Err(source.not_an_image("it lists no image".to_owned()));
    }
    if wanted.all {
        return Ok(offers);
    }
    let labels = offers.iter().map(|offer| offer.label.as_str()).collect::<Vec<_>>().join(", ");
    let several = || Error::SeveralImages { path: source.path().to_owned(), names: labels.clone() };
    let fitting = match (wanted.pick, wanted.name) {
        (Some(pick), _) => best(offers, pick),
        (None, Some(name)) if offers.len() > 1 => best(offers, name),
        _ => offers,
    };
    match (fitting.len(), wanted.pick) {
        (1, _) => Ok(fitting),
        (0, Some(pick)) => {
            Err(Error::NoSuchImage { path: source.path().to_owned(), pick: pick.to_owned(), names: labels })
        }
        _ => Err(several()),
    }
}

/// Returns the candidates with the best match.
fn best<T>(offers: Vec<ImageCandidate<T>>, name: &str) -> Vec<ImageCandidate<T>> {
    let ranked: Vec<_> = offers.into_iter().filter_map(|offer| Some((fit(&offer.called, name)?, offer))).collect();
    let first = ranked.iter().map(|(fit, _)| *fit).min();
    ranked.into_iter().filter(|(fit, _)| Some(*fit) == first).map(|(_, offer)| offer).collect()
}

/// In descending quality.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MatchQuality {
    Whole,
    LastPart,
    Tag,
}

fn fit(called: &[String], name: &str) -> Option<MatchQuality> {
    let tagged = format!("{name}:latest");
    let is = |own: &str| own == name || own == tagged;
    let ends = |own: &str| {
        own.strip_suffix(name).or_else(|| own.strip_suffix(&tagged)).is_some_and(|rest| rest.ends_with('/'))
    };
    let tag = name.rsplit_once(':').map(|(_, tag)| tag);
    let only_tags = called.iter().all(|own| !own.contains([':', '/']));
    if called.iter().any(|own| is(own)) {
        return Some(MatchQuality::Whole);
    }
    if called.iter().any(|own| ends(own)) {
        return Some(MatchQuality::LastPart);
    }
    (only_tags && called.iter().any(|own| Some(own.as_str()) == tag)).then_some(MatchQuality::Tag)
}

/// Returns the names under which an image is registered.
pub(super) fn names(source: &ImageSource, image: &SelectedManifest, wanted: &ImageSelector<'_>) -> Vec<String> {
    if let (Some(name), false) = (wanted.name, wanted.all) {
        return vec![name.to_owned()];
    }
    let usable = |name: &String| check_name(name).is_ok();
    let own: Vec<String> = image.names.iter().filter(|name| usable(name)).cloned().collect();
    match own.is_empty() && !wanted.all {
        true => stem(source).filter(usable).into_iter().collect(),
        false => own,
    }
}

/// Refuses two images with the same name, because only one could be found by it.
pub(super) fn no_name_twice(source: &ImageSource, images: &[LoadedImage]) -> Result<()> {
    let mut seen = BTreeMap::new();
    for image in images {
        for name in &image.names {
            if seen.insert(name, image.digest).is_some_and(|other| other != image.digest) {
                return Err(source.not_an_image(format!("it gives two images the name {name}; save them one by one")));
            }
        }
    }
    Ok(())
}

/// Finds the selected manifests in an OCI layout.
pub(super) fn layout(
    source: &ImageSource,
    wanted: &ImageSelector<'_>,
    architectures: &[&str],
    limits: &ImageLimits,
) -> Result<Vec<SelectedManifest>> {
    let Some(bytes) = source.read_member("index.json", limits.metadata_bytes)? else {
        return Err(source.not_an_image("it has an `oci-layout` and no `index.json`".to_owned()));
    };
    let index = parse_index(Digest::of(&bytes), &bytes)?;
    let chosen = select(source, offers(source, &index), wanted)?;
    let resolve_all = |offer| {
        let each = architectures.iter().map(|architecture| resolve(source, offer, architecture, limits));
        SelectedManifest::of_present(each).map_err(|error| match error {
            Error::NoPlatform { path, offered, .. } => {
                Error::NoPlatform { path, wanted: platforms(architectures), offered }
            }
            other => other,
        })
    };
    chosen.iter().map(resolve_all).collect()
}

/// Groups descriptors: those with equal names are one image for several platforms, those with equal digests one image with several names.
fn offers<'a>(source: &ImageSource, index: &'a ImageIndex) -> Vec<ImageCandidate<Vec<&'a Descriptor>>> {
    let mut offers: Vec<ImageCandidate<Vec<&Descriptor>>> = Vec::new();
    for image in index.manifests().iter().filter(|descriptor| is_image(descriptor)) {
        let names: Vec<String> = own_name(source, image).into_iter().collect();
        let called = [CONTAINERD_NAME, REF_NAME].into_iter().filter_map(|key| annotation(image, key));
        let called: Vec<String> = called.map(str::to_owned).collect();
        let alone = |offer: &ImageCandidate<Vec<&Descriptor>>| matches!(offer.what[..], [one] if one.digest() == image.digest());
        if let Some(same) = offers.iter_mut().find(|offer| offer.names == names) {
            same.what.push(image);
        } else if let Some(same) = offers.iter_mut().find(|offer| alone(offer)) {
            same.names.extend(names);
            same.called.extend(called);
        } else {
            offers.push(ImageCandidate { called, names, label: label(image), what: vec![image] });
        }
    }
    offers
}

/// Follows nested indexes to the manifest for an architecture.
fn resolve(
    source: &ImageSource,
    offer: &ImageCandidate<Vec<&Descriptor>>,
    architecture: &str,
    limits: &ImageLimits,
) -> Result<SelectedManifest> {
    check_one_image(source, offer, architecture)?;
    let mut descriptor = pick(source, &offer.what, architecture)?.clone();
    for _ in 0..MAX_DEPTH {
        let digest = digest_of(&descriptor)?;
        let content = read_verified(source, &descriptor, digest, limits)?;
        if is_manifest(&descriptor) == Some(true) {
            return Ok(SelectedManifest { digest, manifest: content, names: offer.names.clone(), others: Vec::new() });
        }
        let index = parse_index(digest, &content)?;
        let images: Vec<&Descriptor> = index.manifests().iter().filter(|descriptor| is_image(descriptor)).collect();
        descriptor = pick(source, &images, architecture)?.clone();
    }
    Err(source.not_an_image(format!("it has more than {MAX_DEPTH} indexes in each other")))
}

/// Returns the path of a blob in a layout.
pub(super) fn member(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

fn read_verified(
    source: &ImageSource,
    descriptor: &Descriptor,
    digest: Digest,
    limits: &ImageLimits,
) -> Result<Vec<u8>> {
    let (mut reader, _) = source.require(&member(&digest))?;
    let path = source.path().join(member(&digest));
    let bytes = super::blobs::read_bounded(&mut reader, &format!("blob {digest}"), limits.metadata_bytes, &path)?;
    if bytes.len() as u64 != descriptor.size() {
        return Err(Error::WrongSize { digest, expected: descriptor.size(), actual: bytes.len() as u64 });
    }
    match Digest::of(&bytes) {
        actual if actual == digest => Ok(bytes),
        actual => Err(Error::WrongDigest { expected: digest, actual }),
    }
}

fn pick<'a>(source: &ImageSource, images: &[&'a Descriptor], architecture: &str) -> Result<&'a Descriptor> {
    if images.is_empty() {
        return Err(source.not_an_image("its index lists no image".to_owned()));
    }
    preferred(images, architecture).ok_or_else(|| Error::NoPlatform {
        path: source.path().to_owned(),
        wanted: platforms(&[architecture]),
        offered: images.iter().map(|image| platform(image)).collect::<Vec<_>>().join(", "),
    })
}

/// Refuses to guess among entries of `index.json` that lack a name or a platform, because they may be unrelated images.
fn check_one_image(source: &ImageSource, offer: &ImageCandidate<Vec<&Descriptor>>, architecture: &str) -> Result<()> {
    let fitting = for_architecture(&offer.what, architecture);
    let are_variants = !offer.called.is_empty() && fitting.iter().all(|image| image.platform().is_some());
    if are_variants || fitting.iter().all(|other| other.digest() == fitting[0].digest()) {
        return Ok(());
    }
    let names = fitting.iter().map(|image| label(image)).collect::<Vec<_>>().join(", ");
    Err(Error::SeveralImages { path: source.path().to_owned(), names })
}

/// Returns the first image for an architecture with the lowest variant, such as amd64 before amd64/v3. It runs on every node.
pub(super) fn preferred<'a>(images: &[&'a Descriptor], architecture: &str) -> Option<&'a Descriptor> {
    let is_baseline = |variant: &str| matches!((architecture, variant), (_, "") | ("amd64", "v1") | ("arm64", "v8"));
    let variant =
        |image: &&Descriptor| image.platform().as_ref()?.variant().clone().filter(|variant| !is_baseline(variant));
    for_architecture(images, architecture).into_iter().min_by_key(variant)
}

pub(super) fn is_image(descriptor: &Descriptor) -> bool {
    is_manifest(descriptor).is_some() && annotation(descriptor, REFERENCE_TYPE).is_none()
}

/// Returns the images for an architecture. Those without a platform count only if no image names one that nodes can have.
fn for_architecture<'a>(images: &[&'a Descriptor], architecture: &str) -> Vec<&'a Descriptor> {
    let is_for = |image: &Descriptor, architecture: &str| {
        let platform = image.platform().as_ref();
        platform
            .is_some_and(|platform| *platform.os() == Os::Linux && *platform.architecture() == Arch::from(architecture))
    };
    match images.iter().any(|image| ARCHITECTURES.iter().any(|known| is_for(image, known))) {
        true => images.iter().copied().filter(|image| is_for(image, architecture)).collect(),
        false => images.iter().copied().filter(|image| image.platform().is_none()).collect(),
    }
}

pub(super) fn platform(image: &Descriptor) -> String {
    image
        .platform()
        .as_ref()
        .map_or("nothing".to_owned(), |platform| format!("{}/{}", platform.os(), platform.architecture()))
}

fn annotation<'a>(descriptor: &'a Descriptor, key: &str) -> Option<&'a str> {
    descriptor.annotations().as_ref().and_then(|annotations| annotations.get(key)).map(String::as_str)
}

fn label(image: &Descriptor) -> String {
    let name = annotation(image, CONTAINERD_NAME).or_else(|| annotation(image, REF_NAME));
    name.map_or_else(|| image.digest().to_string(), str::to_owned)
}

/// Returns the name in the store. A tag alone becomes `<file>:<tag>`.
fn own_name(source: &ImageSource, image: &Descriptor) -> Option<String> {
    let name = annotation(image, CONTAINERD_NAME).or_else(|| annotation(image, REF_NAME))?;
    match name.contains([':', '/']) {
        true => Some(name.to_owned()),
        false => Some(format!("{}:{name}", stem(source)?)),
    }
}

/// Returns the source's file name up to the first dot.
pub(super) fn stem(source: &ImageSource) -> Option<String> {
    let path = std::fs::canonicalize(source.path()).ok()?;
    let name = path.file_name()?.to_str()?;
    Some(name.split('.').next().unwrap_or(name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_whole_by_their_last_part_or_by_tag() {
        for (called, name, expected) in [
            (&["web:1"][..], "web:1", Some(MatchQuality::Whole)),
            (&["web:latest"], "web", Some(MatchQuality::Whole)),
            (&["shop.example/team/web:1", "1"], "web:1", Some(MatchQuality::LastPart)),
            (&["shop.example/team/web:latest"], "team/web", Some(MatchQuality::LastPart)),
            (&["shop.example/team/web:1", "1"], "db:1", None),
            (&["shop.example/team/cobweb:1"], "web:1", None),
            (&["1"], "anything:1", Some(MatchQuality::Tag)),
            (&["1"], "1", Some(MatchQuality::Whole)),
            (&[], "web", None),
        ] {
            let called: Vec<String> = called.iter().map(|own| (*own).to_owned()).collect();
            assert_eq!(fit(&called, name), expected, "{called:?} {name}");
        }
    }
}
