//! Decides what a call of the leader changes in the node's volume files. No call overwrites data, whatever the leader believes.

use bellows_types::volume::{HeldVolume, VolumeAction, VolumeFileState, VolumeLabel};
use bellows_types::{Bytes, ReplicaId, VolumeGeneration};

/// What the agent does on its disk. Files are named by their index in [`FilesOfVolume::files`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileChange {
    /// The call was carried out before.
    Nothing,
    /// Creates an empty, active file with the call's label.
    Create {
        size: Bytes,
    },
    Grow {
        file: usize,
        size: Bytes,
    },
    /// Gives a file the call's label and this state, in one step.
    Relabel {
        file: usize,
        state: VolumeFileState,
    },
    Delete {
        file: usize,
    },
}

/// The files that a node has for one key.
#[derive(Clone, Copy, Debug)]
pub struct FilesOfVolume<'a> {
    pub files: &'a [HeldVolume],
    /// A replica that has mounted the active file.
    pub user: Option<ReplicaId>,
}

impl FilesOfVolume<'_> {
    /// Returns the change, or why the call is refused.
    pub fn decide(&self, label: &VolumeLabel, action: VolumeAction) -> Result<FileChange, String> {
        let own = self.find(label.generation);
        match (action, own) {
            (VolumeAction::Create { .. } | VolumeAction::Activate { .. }, Some((_, VolumeFileState::Active)))
            | (VolumeAction::SetAside, Some((_, VolumeFileState::SetAside)))
            | (VolumeAction::Delete { .. }, None) => Ok(FileChange::Nothing),
            (VolumeAction::Create { size }, None) => self.require_no_active().map(|()| FileChange::Create { size }),
            (VolumeAction::Grow { size }, Some((file, VolumeFileState::Active))) => {
                Ok(if self.files[file].size < size { FileChange::Grow { file, size } } else { FileChange::Nothing })
            }
            (VolumeAction::Activate { from }, _) => self.activate(label, from),
            (VolumeAction::SetAside, Some((file, VolumeFileState::Active))) => {
                self.require_unused().map(|()| FileChange::Relabel { file, state: VolumeFileState::SetAside })
            }
            (VolumeAction::Delete { state }, Some((file, actual))) if state == actual => match actual {
                VolumeFileState::Active => self.require_unused().map(|()| FileChange::Delete { file }),
                VolumeFileState::Staged | VolumeFileState::SetAside => Ok(FileChange::Delete { file }),
            },
            (_, Some(_)) => Err(format!("generation {} has changed its state meanwhile", label.generation)),
            (_, None) => Err(missing(label.generation)),
        }
    }

    /// Returns the file to send for a move. A replica could write behind the reader, so none may use it.
    pub fn to_send(&self, generation: VolumeGeneration) -> Result<usize, String> {
        match self.find(generation) {
            Some((file, VolumeFileState::Active)) => self.require_unused().map(|()| file),
            _ => Err(missing(generation)),
        }
    }

    /// Returns whether a generation has to be received: a new leader repeats a transfer that may be complete.
    pub fn lacks(&self, generation: VolumeGeneration) -> bool {
        self.find(generation).is_none()
    }

    /// Returns the file that replicas mount.
    pub fn active(&self) -> Option<&HeldVolume> {
        self.files.iter().find(|file| file.state == VolumeFileState::Active)
    }

    fn activate(&self, label: &VolumeLabel, from: VolumeGeneration) -> Result<FileChange, String> {
        let (file, state) = self.find(from).ok_or_else(|| missing(from))?;
        // Data that was replaced once returns only under a new generation, which takes an operator's decision.
        let is_outdated = match state {
            VolumeFileState::Staged => from > label.generation,
            VolumeFileState::Active | VolumeFileState::SetAside => from >= label.generation,
        };
        if is_outdated || from != label.generation && !self.lacks(label.generation) {
            return Err(format!("generation {from} cannot become generation {}", label.generation));
        }
        match state {
            VolumeFileState::Active => self.require_unused()?,
            VolumeFileState::Staged | VolumeFileState::SetAside => self.require_no_active()?,
        }
        Ok(FileChange::Relabel { file, state: VolumeFileState::Active })
    }

    fn find(&self, generation: VolumeGeneration) -> Option<(usize, VolumeFileState)> {
        let index = self.files.iter().position(|file| file.label.generation == generation)?;
        Some((index, self.files[index].state))
    }

    fn require_no_active(&self) -> Result<(), String> {
        self.active().map_or(Ok(()), |other| {
            Err(format!("generation {} is in its place; `bellows orphan ls` lists it", other.label.generation))
        })
    }

    fn require_unused(&self) -> Result<(), String> {
        self.user.map_or(Ok(()), |replica| Err(format!("replica {replica} still uses it")))
    }
}

fn missing(generation: VolumeGeneration) -> String {
    format!("the node does not have generation {generation}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use VolumeFileState::{Active, SetAside, Staged};

    const SIZE: Bytes = Bytes(10);

    fn label(generation: u64) -> VolumeLabel {
        VolumeLabel { key: "default/db".to_owned(), generation: VolumeGeneration(generation), ..VolumeLabel::default() }
    }

    /// Returns `None` for a refusal.
    fn decide(
        files: &[(u64, VolumeFileState)],
        used: bool,
        generation: u64,
        action: VolumeAction,
    ) -> Option<FileChange> {
        let file = |&(generation, state)| HeldVolume {
            label: label(generation),
            state,
            size: SIZE,
            usage: None,
            problem: None,
        };
        let files: Vec<HeldVolume> = files.iter().map(file).collect();
        FilesOfVolume { files: &files, user: used.then(ReplicaId::default) }.decide(&label(generation), action).ok()
    }

    #[test]
    fn no_call_replaces_data() {
        let (create, activate) =
            (VolumeAction::Create { size: SIZE }, |from| VolumeAction::Activate { from: VolumeGeneration(from) });
        assert_eq!(decide(&[(1, Active)], false, 2, create), None);
        assert_eq!(decide(&[(1, SetAside)], false, 1, create), None);
        assert_eq!(decide(&[], false, 1, VolumeAction::Grow { size: SIZE }), None, "growth creates nothing");
        assert_eq!(decide(&[(1, Active), (2, Staged)], false, 2, activate(2)), None);
        assert_eq!(decide(&[(1, SetAside)], false, 1, activate(1)), None, "outdated data needs a new generation");
        assert_eq!(decide(&[(1, SetAside), (2, SetAside)], false, 2, activate(1)), None);
        assert_eq!(decide(&[(2, Active)], false, 2, VolumeAction::Delete { state: Staged }), None);
    }

    #[test]
    fn a_mounted_file_only_grows() {
        let actions = [VolumeAction::SetAside, VolumeAction::Delete { state: Active }];
        assert_eq!(actions.map(|action| decide(&[(1, Active)], true, 1, action)), [None, None]);
        assert_eq!(decide(&[(1, Active)], true, 2, VolumeAction::Activate { from: VolumeGeneration(1) }), None);
        let size = Bytes(20);
        assert_eq!(
            decide(&[(1, Active)], true, 1, VolumeAction::Grow { size }),
            Some(FileChange::Grow { file: 0, size })
        );
    }

    #[test]
    fn each_action_changes_something_once() {
        let relabel = |state| FileChange::Relabel { file: 0, state };
        let activate = |from| VolumeAction::Activate { from: VolumeGeneration(from) };
        // The action on generation 2, the file before, the change, the file after.
        let cases = [
            (VolumeAction::Create { size: SIZE }, None, FileChange::Create { size: SIZE }, Some((2, Active))),
            (activate(2), Some((2, Staged)), relabel(Active), Some((2, Active))),
            (activate(1), Some((1, SetAside)), relabel(Active), Some((2, Active))),
            (VolumeAction::SetAside, Some((2, Active)), relabel(SetAside), Some((2, SetAside))),
            (VolumeAction::Delete { state: Staged }, Some((2, Staged)), FileChange::Delete { file: 0 }, None),
        ];
        for (action, before, change, after) in cases {
            assert_eq!(decide(before.as_slice(), false, 2, action), Some(change), "{action:?}");
            assert_eq!(decide(after.as_slice(), false, 2, action), Some(FileChange::Nothing), "{action:?} again");
        }
    }
}
