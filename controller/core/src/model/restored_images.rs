//! Keeps the image that a rollback has restored. Its name still means the faulty image, until that is loaded or built again.

use bellows_types::app::ContainerTemplate;
use bellows_types::{AppId, is_same_image};

use super::{App, ImageRecord, Model, migrate};

impl Model {
    /// Returns the app's container if a file that names the image `name` leaves it the image of a rollback.
    pub fn restored_image<'a>(&self, app: &'a App, name: &str) -> Option<&'a ContainerTemplate> {
        let is_kept =
            if self.group.stores_new_data() { app.keeps_restored_image } else { migrate::has_undone_load(self, app) };
        Some(&app.current.spec.template.main).filter(|main| is_kept && is_same_image(&main.image, name))
    }

    /// Returns what the name of the app's image means now, with its key.
    pub(super) fn named_image(&self, app: &App) -> Option<(&String, &ImageRecord)> {
        let spec = &app.current.spec;
        self.find_image(self.access.isolated(&spec.tenant), &spec.template.main.image)
    }

    /// Notes that a rollback has given the app its current revision.
    pub(super) fn keep_restored_image(&mut self, app: AppId) {
        let is_stored = self.group.stores_new_data();
        self.apps.entry(app).and_modify(|app| app.keeps_restored_image = is_stored);
    }

    /// Lets the next `apply` roll out the image that was just stored under `key`.
    pub(super) fn release_restored_images(&mut self, key: &str) {
        let keeping = self.apps.values().filter(|app| app.keeps_restored_image);
        let released = keeping.filter(|app| self.named_image(app).is_some_and(|(named, _)| named == key));
        for id in released.map(|app| app.id).collect::<Vec<_>>() {
            self.apps.entry(id).and_modify(|app| app.keeps_restored_image = false);
        }
    }
}
