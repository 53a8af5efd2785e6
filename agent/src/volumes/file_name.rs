//! A file's name holds its label and its state, so that one rename changes both, also on a full disk.
//!
//! ```text
//!   default.db.ext4              active, without an id
//!   default.db.v7.g9.ext4        volume 7, generation 9, active
//!   default.db.v7.g9.staged
//!   default.db.v7.g9.set-aside
//! ```

use bellows_types::app::bounds::is_name;
use bellows_types::volume::{VolumeFileState, VolumeLabel};
use bellows_types::{VolumeGeneration, VolumeId};

const EXTENSIONS: [(VolumeFileState, &str); 3] =
    [(VolumeFileState::Active, "ext4"), (VolumeFileState::Staged, "staged"), (VolumeFileState::SetAside, "set-aside")];

pub(super) fn format(label: &VolumeLabel, state: VolumeFileState) -> String {
    let stem = label.key.replace('/', ".");
    let extension = EXTENSIONS.into_iter().find(|(known, _)| *known == state).map_or("", |(_, extension)| extension);
    if label.id.0 == 0 && label.generation.0 == 0 && state == VolumeFileState::Active {
        return format!("{stem}.{extension}");
    }
    format!("{stem}.v{}.g{}.{extension}", label.id.0, label.generation.0)
}

/// Accepts only what [`format`] returns, so that a label and a state have one name.
pub(super) fn parse(file: &str) -> Option<(VolumeLabel, VolumeFileState)> {
    let (tenant, name, id, generation, extension) = match file.split('.').collect::<Vec<_>>()[..] {
        [tenant, name, extension] => (tenant, name, "v0", "g0", extension),
        [tenant, name, id, generation, extension] => (tenant, name, id, generation, extension),
        _ => return None,
    };
    let label = VolumeLabel {
        key: format!("{tenant}/{name}"),
        id: VolumeId(id.strip_prefix('v')?.parse().ok()?),
        generation: VolumeGeneration(generation.strip_prefix('g')?.parse().ok()?),
    };
    let (state, _) = EXTENSIONS.into_iter().find(|(_, known)| *known == extension)?;
    (is_name(tenant) && is_name(name) && format(&label, state) == file).then_some((label, state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_agent_are_parsed() {
        for name in ["a.db.ext4", "a.db.v7.g9.ext4", "a.db.v7.g9.staged", "a.db.v0.g0.set-aside"] {
            assert_eq!(parse(name).map(|(label, state)| format(&label, state)).as_deref(), Some(name));
        }
        for name in ["a.db.v0.g0.ext4", "a.db.staged", "a.db.v07.g9.ext4", "a.db.ext4.bak", "A.db.ext4", ".db.ext4"] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
