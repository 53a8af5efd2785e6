//! An index of the model that is built when it is first used, and then kept up to date.

use std::sync::OnceLock;

#[derive(Clone, Debug, Default)]
pub struct Derived<T>(OnceLock<T>);

/// An index says nothing that the rest of the model does not say.
impl<T> PartialEq for Derived<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for Derived<T> {}

impl<T> Derived<T> {
    pub fn get_or_init(&self, build: impl FnOnce() -> T) -> &T {
        self.0.get_or_init(build)
    }

    /// Returns `None` before the first use, when there is nothing to update.
    pub fn get_mut(&mut self) -> Option<&mut T> {
        self.0.get_mut()
    }
}
