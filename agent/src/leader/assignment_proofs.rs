//! Keeps the proofs with which this node shows to a later leader which apps it was given.
//!
//! The file has a line `APP HEX` for each. A new line is not synced: it only has to outlive the agent, as the replicas do.

use std::io::Write;
use std::path::PathBuf;

use bellows_proto::node::Assignments;
use bellows_types::error_chain;

use crate::state_dir::{StateError, file_error, read_if_exists, replace_file};

pub(crate) struct ProofFile {
    path: PathBuf,
    all: Assignments,
    state: FileState,
}

#[derive(Clone, Copy, PartialEq)]
enum FileState {
    Complete,
    /// It does not exist, or a write has not ended.
    Incomplete,
    WriteFailed,
}

impl ProofFile {
    pub(crate) fn read(path: PathBuf) -> Self {
        let text = read_if_exists(&path).unwrap_or_else(|error| {
            tracing::warn!(error = error_chain(&error), "a new leader may replace the replicas of this node");
            None
        });
        let lines = text.iter().flat_map(|text| text.lines()).filter_map(|line| line.split_once(' '));
        let proofs = lines.filter_map(|(app, proof)| Some((app.parse().ok()?, hex::decode(proof).ok()?))).collect();
        let state = if text.is_some() { FileState::Complete } else { FileState::Incomplete };
        Self { path, all: Assignments { proofs }, state }
    }

    pub(crate) fn all(&self) -> Assignments {
        self.all.clone()
    }

    pub(crate) async fn replace(&mut self, all: Assignments) {
        if all == self.all && self.state == FileState::Complete {
            return;
        }
        let (path, text) = (self.path.clone(), lines(&all));
        self.all = all;
        self.store(move || replace_file(&path, text.as_bytes(), 0o600)).await;
    }

    pub(crate) async fn add(&mut self, new: Assignments) {
        let (path, text) = (self.path.clone(), lines(&new));
        self.all.proofs.extend(new.proofs);
        if self.state != FileState::Complete {
            return self.replace(self.all()).await;
        }
        let append = move || {
            let file = std::fs::File::options().append(true).open(&path);
            file.and_then(|mut file| file.write_all(text.as_bytes())).map_err(file_error("write", &path))
        };
        self.store(append).await;
    }

    /// Writes what a full disk has refused.
    pub(crate) async fn retry(&mut self) {
        if self.state == FileState::WriteFailed {
            self.replace(self.all()).await;
        }
    }

    async fn store(&mut self, write: impl FnOnce() -> Result<(), StateError> + Send + 'static) {
        if self.state == FileState::Complete {
            self.state = FileState::Incomplete;
        }
        match bellows_registry::blocking(write).await {
            Ok(()) => self.state = FileState::Complete,
            Err(error) if self.state == FileState::WriteFailed => {
                tracing::debug!(%error, "the proofs are still not stored")
            }
            Err(error) => {
                self.state = FileState::WriteFailed;
                tracing::warn!(
                    error = error_chain(&error),
                    "after a restart of this agent, a new leader may replace its newest replicas"
                );
            }
        }
    }
}

/// The line end comes first, so that a line which was cut off spoils no other.
fn lines(assignments: &Assignments) -> String {
    assignments.proofs.iter().map(|(app, proof)| format!("\n{app} {}", hex::encode(proof))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_write_is_repeated() {
        let folder = tempfile::tempdir().expect("a folder");
        let (path, all) = (folder.path().join("later/assignments"), Assignments { proofs: [(1, vec![1])].into() });
        let mut file = ProofFile::read(path.clone());
        file.add(all.clone()).await;
        std::fs::create_dir(folder.path().join("later")).expect("a folder");
        file.retry().await;
        assert_eq!(ProofFile::read(path).all(), all);
    }

    #[tokio::test]
    async fn proofs_outlive_the_agent_and_a_line_that_was_cut_off() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("assignments");
        let of = |apps: &[u8]| Assignments { proofs: apps.iter().map(|app| (u32::from(*app), vec![*app])).collect() };
        std::fs::write(&path, "\n1 01\n2 0").expect("a file");
        ProofFile::read(path.clone()).add(of(&[3])).await;
        assert_eq!(ProofFile::read(path.clone()).all(), of(&[1, 3]));
        ProofFile::read(path.clone()).replace(of(&[4])).await;
        assert_eq!(ProofFile::read(path).all(), of(&[4]));
    }
}
