//! Collects refusals and notes, so that one run reports all of them.

use std::collections::BTreeMap;

use super::tree::{ComposeResult, Tree};
use crate::block::Problem;

/// Keys that a merged note names. Each of a note about data is worth reading.
const MAX_NAMED_KEYS: usize = 3;
const MAX_NAMED_DATA_KEYS: usize = 20;

/// In the order in which notes are shown.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consequence {
    /// Data is lost, or is not where Docker has it.
    Data,
    /// The program or its clients notice a difference.
    Behavior,
    NoEffect,
    Information,
}

#[derive(Default)]
pub struct ComposeFindings {
    pub problems: Vec<Problem>,
    /// The places of each text. The message of a place is its key, with a detail.
    notes: BTreeMap<(Consequence, String), Vec<Problem>>,
}

impl ComposeFindings {
    /// Stores the problem of a failed step.
    pub fn record<T>(&mut self, result: ComposeResult<T>) -> Option<T> {
        result.map_err(|problem| self.problems.push(problem)).ok()
    }

    /// Adds a note about another behavior than under Docker.
    pub fn note(&mut self, place: &Tree, text: impl AsRef<str>) {
        self.note_with(Consequence::Behavior, place, "", text.as_ref());
    }

    /// Notes with the same text are merged, so what differs between places belongs into `detail`.
    pub fn note_with(&mut self, consequence: Consequence, place: &Tree, detail: &str, text: &str) {
        let message = if detail.is_empty() { place.key.to_string() } else { format!("{} ({detail})", place.key) };
        self.notes.entry((consequence, text.to_owned())).or_default().push(Problem { message, ..place.problem("") });
    }

    pub fn no_effect(&mut self, place: &Tree, reason: &str) {
        self.note_with(Consequence::NoEffect, place, "", &format!("has no effect: {reason}"));
    }

    /// Adds a note for each of the words of `keys` that `block` has.
    pub fn without_effect(&mut self, block: &Tree, keys: &str, reason: &str) {
        keys.split_whitespace().filter_map(|key| block.get(key)).for_each(|value| self.no_effect(value, reason));
    }

    /// Adds a problem for each of the words of `keys` that `block` has, unless it is empty or false.
    pub fn unsupported(&mut self, block: &Tree, keys: &str, reason: &str) {
        for value in keys.split_whitespace().filter_map(|key| block.get(key)) {
            if !value.items().is_empty() && !matches!(value.scalar(), Some("" | "false")) {
                self.problems.push(value.problem(reason));
            }
        }
    }

    /// Returns one note for each text, ordered by consequence. Returns the problems instead if there are any.
    pub fn finish(mut self) -> Result<Vec<Problem>, Vec<Problem>> {
        if !self.problems.is_empty() {
            sort_by_position(&mut self.problems);
            return Err(self.problems);
        }
        let merge = |((consequence, text), places): (_, _)| (consequence, merged(consequence, places, text));
        let mut notes: Vec<_> = self.notes.into_iter().map(merge).collect();
        notes.sort_by_cached_key(|(consequence, note)| (*consequence, note.file.clone(), note.line, note.column));
        Ok(notes.into_iter().map(|(_, note)| note).collect())
    }
}

/// A line that several services extend is kept once.
fn sort_by_position(list: &mut Vec<Problem>) {
    list.sort_by_cached_key(|one| (one.file.clone(), one.line, one.column, one.message.clone()));
    list.dedup();
}

fn merged(consequence: Consequence, mut places: Vec<Problem>, text: String) -> Problem {
    sort_by_position(&mut places);
    let most = if consequence == Consequence::Data { MAX_NAMED_DATA_KEYS } else { MAX_NAMED_KEYS };
    let named: Vec<&str> = places.iter().take(most).map(|place| &*place.message).collect();
    let message = match (named.join(", "), places.len() - named.len()) {
        (keys, 0) if keys.is_empty() => text,
        (keys, 0) => format!("{keys}: {text}"),
        (keys, more) => format!("{keys} and {more} more: {text}"),
    };
    Problem { message, ..places.swap_remove(0) }
}
