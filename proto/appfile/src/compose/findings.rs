//! Collects refusals and notes, so that one run reports all of them.

use super::tree::{ComposeResult, Tree};
use crate::block::Problem;

#[derive(Default)]
pub struct ComposeFindings {
    pub problems: Vec<Problem>,
    pub notes: Vec<Problem>,
}

impl ComposeFindings {
    /// Stores the problem of a failed step.
    pub fn record<T>(&mut self, result: ComposeResult<T>) -> Option<T> {
        result.map_err(|problem| self.problems.push(problem)).ok()
    }

    pub fn note(&mut self, place: &Tree, message: impl AsRef<str>) {
        self.notes.push(place.problem(message));
    }

    /// Adds a note for each of the words of `keys` that `block` has.
    pub fn without_effect(&mut self, block: &Tree, keys: &str, reason: &str) {
        for value in keys.split_whitespace().filter_map(|key| block.get(key)) {
            self.note(value, format!("has no effect: {reason}"));
        }
    }

    /// Adds a problem for each of the words of `keys` that `block` has, unless it is empty or false.
    pub fn unsupported(&mut self, block: &Tree, keys: &str, reason: &str) {
        for value in keys.split_whitespace().filter_map(|key| block.get(key)) {
            if !value.items().is_empty() && !matches!(value.scalar(), Some("" | "false")) {
                self.problems.push(value.problem(reason));
            }
        }
    }

    /// Orders by position. A line that several services extend is reported once.
    pub fn sort(&mut self) {
        for list in [&mut self.problems, &mut self.notes] {
            list.sort_by_cached_key(|one| (one.file.clone(), one.line, one.column, one.message.clone()));
            list.dedup();
        }
    }
}
