//! Errors for entries that cannot be unpacked.

use std::fmt;

use super::digest::Digest;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryRejection {
    pub layer: Digest,
    /// The entry's escaped name in the archive.
    pub entry: String,
    pub rule: EntryRule,
}

impl fmt::Display for EntryRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot unpack entry `{1}` of layer {0}: {2}", self.layer, short(&self.entry), self.rule)
    }
}

/// Keeps the start and the end of a long name.
fn short(entry: &str) -> std::borrow::Cow<'_, str> {
    const HALF: usize = 60;
    if entry.chars().count() <= 2 * HALF + 3 {
        return entry.into();
    }
    let characters: Vec<char> = entry.chars().collect();
    let (first, last) = (&characters[..HALF], &characters[characters.len() - HALF..]);
    format!("{}...{}", first.iter().collect::<String>(), last.iter().collect::<String>()).into()
}

impl std::error::Error for EntryRejection {}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryRule {
    #[error("its path leads out of the image with `..`. Create the layer without such paths")]
    OutsideRoot,
    #[error("its name contains NUL. Create the layer again")]
    NulInName,
    #[error("its path has {found} bytes. The limit is {limit}")]
    PathTooLong { found: usize, limit: usize },
    #[error("a name in its path has {found} bytes. The limit is {limit}")]
    NameTooLong { found: usize, limit: usize },
    #[error("its path has {found} levels. The limit is {limit}")]
    TooDeep { found: usize, limit: usize },
    #[error("it is a whiteout without a valid name. Create the layer again")]
    BadWhiteout,
    #[error("its parent `{through}` is not a directory. Build the image again")]
    ParentNotAFolder { through: String },
    #[error("its path contains more than 40 symbolic links. Remove the loop")]
    LinkLoop,
    #[error("its link target is empty or contains NUL. Create the layer again")]
    BadLinkTarget,
    #[error(
        "it is a hard link to `{target}`, which does not exist in this or a lower layer. Put the target before the link"
    )]
    HardLinkToNothing { target: String },
    #[error("it is a hard link to the directory `{target}`. Only files can have hard links")]
    HardLinkToFolder { target: String },
    #[error("it is a hard link to `{target}`, which has an invalid name: {rule}")]
    HardLinkName { target: String, rule: Box<EntryRule> },
    #[error("it has the unknown tar type `{kind}`. Create the layer with GNU tar, bsdtar or an image builder")]
    UnknownKind { kind: String },
    #[error("it would replace the image's root directory. Remove the entry")]
    RootNotAFolder,
    #[error("its extended attributes have more than {limit} bytes. Remove some")]
    TooManyAttributes { limit: usize },
    #[error("its header is invalid ({why}). Create the layer again")]
    BadHeader { why: String },
    #[error("it has {actual} bytes instead of {expected}: the layer is cut off. Create it again")]
    WrongSize { expected: u64, actual: u64 },
    #[error(
        "the next entry has more than {limit} bytes of headers. Create the layer with shorter names and attributes"
    )]
    HeaderTooLarge { limit: u64 },
    #[error("the unpacked image has more than {limit} bytes. Make it smaller")]
    TooManyBytes { limit: u64 },
    #[error(
        "the unpacked layer is more than {limit} times as large as the stored one, like a decompression bomb. If that is intended, store the layer uncompressed"
    )]
    Bomb { limit: u64 },
    #[error("the image has more than {limit} files, directories and links. Make it smaller")]
    TooManyInodes { limit: u64 },
    #[error("resolving the image's paths takes more than {limit} steps. Remove long chains of symbolic links")]
    TooMuchWork { limit: u64 },
}
