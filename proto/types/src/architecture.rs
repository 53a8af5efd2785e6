//! Processor architectures of nodes, and the manifests that an image has for them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Has the names that OCI images use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Architecture {
    #[default]
    Amd64,
    Arm64,
}

impl Architecture {
    pub const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];
    /// That of this executable.
    pub const CURRENT: Self = if cfg!(target_arch = "aarch64") { Self::Arm64 } else { Self::Amd64 };

    pub const fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Parses a platform as Docker does: `linux/arm64`, `linux/arm64/v8` or `aarch64`.
    pub fn of_platform(platform: &str) -> Option<Self> {
        match platform.strip_prefix("linux/").unwrap_or(platform).split('/').next()? {
            "amd64" | "x86_64" => Some(Self::Amd64),
            "arm64" | "aarch64" => Some(Self::Arm64),
            _ => None,
        }
    }

    /// Returns `amd64`, or `amd64 and arm64`.
    pub fn list(architectures: impl IntoIterator<Item = Self>) -> String {
        architectures.into_iter().map(Self::name).collect::<Vec<_>>().join(" and ")
    }

    /// Returns those of an image's architectures whose layers are worth a download: the used ones, or else the first.
    pub fn to_download(offered: impl Iterator<Item = Self> + Clone, used: &BTreeSet<Self>) -> BTreeSet<Self> {
        let wanted: BTreeSet<Self> = offered.clone().filter(|one| used.contains(one)).collect();
        if wanted.is_empty() { offered.min().into_iter().collect() } else { wanted }
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}

impl FromStr for Architecture {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL.into_iter().find(|one| one.name() == text).ok_or("is neither amd64 nor arm64")
    }
}

/// All manifest digests of an image.
pub type ManifestDigests = BTreeMap<Architecture, String>;

/// The manifest digests of an image, as they are stored beside the image's digest, which is the first of them.
///
/// It is empty for an image that has only amd64: see `AppSpec::digest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageManifests(ManifestDigests);

impl ImageManifests {
    /// Returns the image's digest, and what is stored beside it.
    pub fn split(mut all: ManifestDigests) -> (String, Self) {
        let digest = all.values().next().cloned().unwrap_or_default();
        if all.keys().eq(&[Architecture::Amd64]) {
            all.clear();
        }
        (digest, Self(all))
    }

    /// Reverses [`Self::split`].
    pub fn with_digest<'a>(&'a self, digest: &'a str) -> impl Iterator<Item = (Architecture, &'a str)> + Clone {
        let only = self.is_only_amd64().then_some((Architecture::Amd64, digest));
        only.into_iter().chain(self.0.iter().map(|(architecture, digest)| (*architecture, digest.as_str())))
    }

    pub fn to_digests(&self, digest: &str) -> ManifestDigests {
        self.with_digest(digest).map(|(architecture, digest)| (architecture, digest.to_owned())).collect()
    }

    pub fn is_only_amd64(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has(&self, architecture: Architecture) -> bool {
        if self.is_only_amd64() { architecture == Architecture::Amd64 } else { self.0.contains_key(&architecture) }
    }

    pub fn architectures(&self) -> impl Iterator<Item = Architecture> + Clone {
        Architecture::ALL.into_iter().filter(|one| self.has(*one))
    }
}

#[cfg(feature = "wire")]
impl ImageManifests {
    pub fn to_wire(&self) -> BTreeMap<String, String> {
        self.0.iter().map(|(architecture, digest)| (architecture.to_string(), digest.clone())).collect()
    }

    pub fn from_wire(field: &str, digests: BTreeMap<String, String>) -> Result<Self, crate::wire::InvalidField> {
        let invalid = |problem| crate::wire::InvalidField::new(field, format!("has a key that {problem}"));
        let parse = |(name, digest): (String, String)| Ok((name.parse().map_err(invalid)?, digest));
        digests.into_iter().map(parse).collect::<Result<_, _>>().map(|all| Self::split(all).1)
    }
}
