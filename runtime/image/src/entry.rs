//! Checks one entry of a layer's archive. `plan` decides what it does to the tree.
//!
//! Accepts what Docker, containerd and Podman accept. Harmless oddities are converted or skipped with a note.

use super::large_ids;
use super::limits::ImageLimits;
use super::refusal::EntryRule;
use super::tar_reader::TarHeader;

/// One component of a path. Never empty, `.` or `..`, and without `/` and NUL.
pub(super) type Name = Box<[u8]>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LayerEntry {
    /// Components from the root. Empty for the root itself. For whiteouts, the path of what is removed.
    pub path: Vec<Name>,
    pub action: EntryAction,
    pub meta: EntryMetadata,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EntryAction {
    Folder,
    File {
        bytes: u64,
    },
    Fifo,
    SymbolicLink {
        target: Box<[u8]>,
    },
    HardLink {
        target: Vec<Name>,
    },
    /// Removes what lower layers have at the path.
    Whiteout,
    /// Removes what lower layers have in the directory.
    Opaque,
    /// Does nothing, for this reason.
    Skip(String),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct EntryMetadata {
    /// The lower 12 bits, including setuid, setgid and sticky.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Seconds since 1970 and nanoseconds.
    pub mtime: (i64, u32),
    /// Only those for which [`keeps_attribute`] returns true.
    pub attributes: Vec<(Name, Box<[u8]>)>,
}

/// Directory in which the AUFS file system kept the files of hard links. Archives by old versions of Docker contain it.
pub(super) const AUFS_LINKS: &[u8] = b".wh..wh.plnk";

pub(super) fn check(header: TarHeader, limits: &ImageLimits) -> Result<LayerEntry, EntryRule> {
    let mut path = components(&header.path, limits)?;
    let action = match removal(&mut path)? {
        Some(removal) => removal,
        None => action(&header, &path, limits)?,
    };
    let meta = with_container_ids(metadata(header, limits)?, &action);
    Ok(LayerEntry { path, action, meta })
}

/// Maps large ids. Their programs lose the setuid or setgid bit, because another account may have the new id.
fn with_container_ids(meta: EntryMetadata, action: &EntryAction) -> EntryMetadata {
    let lost = |id, bit| if large_ids::is_large(id) && *action != EntryAction::Folder { bit } else { 0 };
    let mode = meta.mode & !(lost(meta.uid, 0o4000) | lost(meta.gid, 0o2000));
    EntryMetadata { mode, uid: large_ids::map(meta.uid), gid: large_ids::map(meta.gid), ..meta }
}

/// Splits a path into components. Resolves `.` and `..`, and treats absolute paths as relative to the image's root.
pub(super) fn components(raw: &[u8], limits: &ImageLimits) -> Result<Vec<Name>, EntryRule> {
    if raw.len() > limits.path_bytes {
        return Err(EntryRule::PathTooLong { found: raw.len(), limit: limits.path_bytes });
    }
    if raw.contains(&0) {
        return Err(EntryRule::NulInName);
    }
    let mut names: Vec<Name> = Vec::new();
    for name in raw.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." if names.pop().is_some() || raw.starts_with(b"/") => {}
            b".." => return Err(EntryRule::OutsideRoot),
            _ if name.len() > limits.name_bytes => {
                return Err(EntryRule::NameTooLong { found: name.len(), limit: limits.name_bytes });
            }
            _ => names.push(name.into()),
        }
    }
    match names.len() > limits.path_depth {
        true => Err(EntryRule::TooDeep { found: names.len(), limit: limits.path_depth }),
        false => Ok(names),
    }
}

/// Recognizes `.wh.` names, and changes the path to what they remove.
fn removal(path: &mut Vec<Name>) -> Result<Option<EntryAction>, EntryRule> {
    if path.len() > 1 && *path[0] == *AUFS_LINKS {
        return Ok(None); // A file that hard links can refer to. `plan` removes it at the end of the layer.
    }
    let Some(removed) = path.last().and_then(|last| last.strip_prefix(b".wh.")).map(Name::from) else {
        return Ok(None);
    };
    match &*removed {
        b".wh..opq" => {
            path.pop();
            Ok(Some(EntryAction::Opaque))
        }
        _ if removed.starts_with(b".wh.") => {
            Ok(Some(EntryAction::Skip("internal data of the AUFS file system".to_owned())))
        }
        b"" | b"." | b".." => Err(EntryRule::BadWhiteout),
        _ => {
            path.pop();
            path.push(removed);
            Ok(Some(EntryAction::Whiteout))
        }
    }
}

fn action(header: &TarHeader, path: &[Name], limits: &ImageLimits) -> Result<EntryAction, EntryRule> {
    match header.kind {
        // `D` is a directory in GNU's incremental backups. Archives older than POSIX mark directories only by a trailing slash.
        b'5' | b'D' => Ok(EntryAction::Folder),
        b'0' if header.path.ends_with(b"/") || path.is_empty() => Ok(EntryAction::Folder),
        // `7` is a contiguous file, `S` a sparse one.
        b'0' | b'7' | b'S' => Ok(EntryAction::File { bytes: header.size }),
        b'1' => hard_link(&header.link, limits),
        b'2' => Ok(EntryAction::SymbolicLink { target: symbolic_target(&header.link, limits)? }),
        // overlayfs marks removed files like this, and some tools copy the marks into layers.
        b'3' if header.device == (0, 0) => Ok(EntryAction::Whiteout),
        b'3' | b'4' => Ok(EntryAction::Skip("a device node; containers get their devices from the runtime".to_owned())),
        b'6' => Ok(EntryAction::Fifo),
        b'V' => Ok(EntryAction::Skip("the archive's label".to_owned())),
        b'A' | b'E' => Ok(EntryAction::Skip("an access control list or attributes of Solaris".to_owned())),
        other => Err(EntryRule::UnknownKind { kind: other.escape_ascii().to_string() }),
    }
}

/// The target can be outside the image's root only in appearance: `..` at a container's root stays there.
fn symbolic_target(target: &[u8], limits: &ImageLimits) -> Result<Box<[u8]>, EntryRule> {
    if target.is_empty() || target.contains(&0) {
        return Err(EntryRule::BadLinkTarget);
    }
    if target.len() > limits.path_bytes {
        return Err(EntryRule::PathTooLong { found: target.len(), limit: limits.path_bytes });
    }
    Ok(target.into())
}

fn hard_link(target: &[u8], limits: &ImageLimits) -> Result<EntryAction, EntryRule> {
    let shown = || target.escape_ascii().to_string();
    let names =
        components(target, limits).map_err(|rule| EntryRule::HardLinkName { target: shown(), rule: Box::new(rule) })?;
    if names.is_empty() {
        return Err(EntryRule::HardLinkToFolder { target: shown() });
    }
    Ok(EntryAction::HardLink { target: names })
}

fn metadata(header: TarHeader, limits: &ImageLimits) -> Result<EntryMetadata, EntryRule> {
    let bytes: usize = header.attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > limits.xattr_bytes {
        return Err(EntryRule::TooManyAttributes { limit: limits.xattr_bytes });
    }
    let attributes = header.attributes.into_iter().filter(|(name, _)| keeps_attribute(name));
    Ok(EntryMetadata {
        mode: (header.mode & 0o7777) as u32,
        uid: id(header.uid)?,
        gid: id(header.gid)?,
        mtime: header.mtime,
        attributes: attributes.map(|(name, value)| (name.into(), value.into())).collect(),
    })
}

/// The kernel treats -1 as "do not change the owner", so such files belong to root.
fn id(number: i64) -> Result<u32, EntryRule> {
    match u32::try_from(number) {
        Ok(u32::MAX) => Ok(0),
        Ok(id) => Ok(id),
        Err(_) if number == -1 => Ok(0),
        Err(_) => Err(EntryRule::BadHeader { why: format!("the owner {number} is not a user or group id") }),
    }
}

/// Keeps `user.*` and file capabilities. `user.overlay.*` is dropped, because overlayfs would interpret it as its own marks (redirects, opaque directories).
/// `trusted.*`, other `security.*` (labels of another host) and `system.*` (ACLs) are dropped too.
fn keeps_attribute(name: &[u8]) -> bool {
    name == b"security.capability"
        || (name.starts_with(b"user.") && !name.starts_with(b"user.overlay.") && !name.contains(&0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_resolved_inside_the_root() {
        let limits = ImageLimits { path_bytes: 20, name_bytes: 8, path_depth: 3, ..ImageLimits::default() };
        let check = |raw: &[u8]| components(raw, &limits).map(|names| names.join(&b'/'));
        for (raw, path) in [
            (&b"./a//b/"[..], &b"a/b"[..]),
            (b"./", b""),
            (b"", b""),
            (b"a\xff\n", b"a\xff\n"),
            (b"/a", b"a"),
            (b"a/../b", b"b"),
            (b"/../b", b"b"),
        ] {
            assert_eq!(check(raw), Ok(path.to_vec()), "{}", raw.escape_ascii());
        }
        assert_eq!(check(b"../b"), Err(EntryRule::OutsideRoot));
        assert_eq!(check(b"a/../../b"), Err(EntryRule::OutsideRoot));
        assert_eq!(check(b"a\0b"), Err(EntryRule::NulInName));
        assert_eq!(check(b"a/b/c/d"), Err(EntryRule::TooDeep { found: 4, limit: 3 }));
        assert_eq!(check(b"123456789"), Err(EntryRule::NameTooLong { found: 9, limit: 8 }));
        assert_eq!(check(&[b'a'; 21]), Err(EntryRule::PathTooLong { found: 21, limit: 20 }));
    }
}
