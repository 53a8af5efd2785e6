//! Applies the entries that only earlier releases have written, with the result that they had then.

use super::Application;
use crate::effect::EventKind;
use crate::model::App;
use crate::model::command::Refusal;
use crate::model::migrate::RetiredChange;

impl Application<'_> {
    pub(super) fn apply_retired(&mut self, change: &RetiredChange) -> Result<(), Refusal> {
        match change {
            RetiredChange::RollBack { app, revision } => {
                let on_trial = self.model.apps.get(app).filter(|app| app.current.number == *revision);
                let Some(good) = on_trial.and_then(App::fallback).cloned() else { return Ok(()) };
                let text = format!("revision {revision} did not work in time; back to revision {}", good.number);
                self.audit(EventKind::AppChanged, Some(*app), None, "rolled_back", text);
                self.change_app(*app, &good.spec, good.digest, None, true)?;
            }
            RetiredChange::SetVolumes { volumes, description } => {
                for (key, volume) in volumes {
                    match volume {
                        Some(volume) => self.model.volumes.insert(key.clone(), *volume),
                        None => self.model.volumes.remove(key),
                    };
                }
                self.audit_volume(description.clone());
            }
        }
        Ok(())
    }
}
