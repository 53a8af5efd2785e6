//! Reports whether running services have written into their stored layers. The leader waits for a lost node that has such files.
//!
//! A first file is reported at once, because the node may fail at any moment. That layer is not searched again.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::ReplicaId;
use bellows_registry::blocking;
use bellows_runtime::volume::{LayerSearch, LayerWatcher, MountedLayer, WatchId};
use bellows_types::volume::LayerContent;
use tokio::io::Interest;

use super::layer_space::unless_unmounted;
use super::{ClaimedLayer, VolumeStore};
use crate::calls::registered;

/// A new replica's layer is searched within this time. Until then, the leader assumes that it has files.
const INTERVAL: Duration = Duration::from_millis(250);
/// A service that creates and deletes folders all the time must not keep the agent busy.
const PAUSE: Duration = Duration::from_millis(20);

/// The replicas with blank layers, by the watches of their folders.
type Watches = BTreeMap<WatchId, ReplicaId>;

impl VolumeStore {
    pub(crate) async fn watch_layers(self: Arc<Self>) {
        let Err(error) = self.clone().search_layers_when_changed().await;
        tracing::error!(%error, "cannot watch the files of services, so all of them wait for this node if it is lost");
        let mut state = self.state();
        state.layer_users.values_mut().for_each(|layer| layer.content = None);
        self.publish(&mut state);
    }

    async fn search_layers_when_changed(self: Arc<Self>) -> io::Result<std::convert::Infallible> {
        let watcher = Arc::new(registered(LayerWatcher::new()?)?);
        let mut watches = Watches::new();
        loop {
            let fired = tokio::time::timeout(INTERVAL, watcher.async_io(Interest::READABLE, LayerWatcher::fired)).await;
            let changed = match fired.unwrap_or(Ok(Some(Vec::new())))? {
                Some(fired) => fired.iter().filter_map(|watch| watches.remove(watch)).collect(),
                None => Vec::from_iter(std::mem::take(&mut watches).into_values()),
            };
            let (store, watcher) = (self.clone(), watcher.clone());
            watches.extend(blocking(move || store.search_layers(watcher.get_ref(), &changed)).await);
            if !watches.is_empty() {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    /// Searches the layers of new replicas, and the blank ones that have changed.
    fn search_layers(&self, watcher: &LayerWatcher, changed: &[ReplicaId]) -> Watches {
        let state = self.state();
        let due = state.layer_users.iter().filter(|(replica, layer)| match layer.content {
            None => !state.unused_layers.contains_key(replica),
            Some(LayerContent::Blank) => changed.contains(replica),
            Some(LayerContent::Written(_)) => false,
        });
        let due: Vec<_> = due.map(|(replica, layer)| (*replica, layer.clone())).collect();
        drop(state);

        let mut watches = Watches::new();
        for (replica, layer) in due {
            let content = match search(watcher, &layer) {
                Ok(None) => None,
                Ok(Some(LayerSearch::Found(path))) => Some(LayerContent::Written(path.to_string_lossy().into_owned())),
                Ok(Some(LayerSearch::Watched(new))) => {
                    watches.extend(new.into_iter().map(|watch| (watch, replica)));
                    Some(LayerContent::Blank)
                }
                Err(error) => {
                    tracing::warn!(%replica, %error, "cannot search its files, so it waits for this node if that is lost");
                    Some(LayerContent::unknown())
                }
            };
            let mut state = self.state();
            if let Some(user) = state.layer_users.get_mut(&replica).filter(|user| user.content != content) {
                user.content = content;
                self.publish(&mut state);
            }
        }
        watches
    }
}

/// Returns `None` while no container has mounted the layer.
fn search(watcher: &LayerWatcher, layer: &ClaimedLayer) -> io::Result<Option<LayerSearch>> {
    let Some(mounted) = unless_unmounted(MountedLayer::open(&layer.file))?.flatten() else { return Ok(None) };
    unless_unmounted(watcher.search(&mounted, |path| layer.spec.may_lose(path)))
}
