//! Explains what the replicas of an app without `resources.memory` reserve.

use super::View;
use super::explain::Answer;
use crate::model::App;
use crate::placement::measured::{follows_peak, peak_of, placed_resources};

impl View<'_> {
    /// Returns `None` while the default reservation is enough.
    pub(super) fn explain_memory(&self, declared: &App) -> Option<Answer> {
        let cluster = self.cluster()?;
        let serving = Some(declared.serving()).filter(|serving| follows_peak(&serving.spec))?;
        let peak = peak_of(&cluster, declared)?.bytes;
        let reserved = placed_resources(&cluster, declared.id, serving).memory;
        let answer = format!("{reserved} each: its replicas were measured to need up to {peak}");
        let fact = "that follows their use, because the app has no `resources.memory`".to_owned();
        (reserved > serving.spec.resources().memory)
            .then(|| Answer::new("How much memory do new replicas reserve?", answer, vec![fact]))
    }
}
