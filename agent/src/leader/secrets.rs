//! The secrets of the apps on this node, in memory only. The leader streams them for each app for as long as the node runs it.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{SecretValue, WatchSecretsRequest};
use bellows_proto::types::{AppSpec, SecretMount};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tonic::transport::Channel;
use tonic::{Code, Status};

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a launch waits for a secret.
const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_MESSAGE_BYTES: usize = 256 << 20;

/// Tenant and name of an app.
type AppKey = (String, String);

pub(crate) struct SecretCache {
    /// The values, or why there are none. Each entry has a task that updates it.
    apps: Mutex<BTreeMap<AppKey, Result<Vec<SecretValue>, String>>>,
    arrived: Condvar,
    pub(crate) changed: Notify,
    leader: watch::Receiver<Option<Channel>>,
    runtime: Handle,
}

impl SecretCache {
    pub(crate) fn new(leader: watch::Receiver<Option<Channel>>) -> Arc<Self> {
        Arc::new(Self {
            apps: Mutex::default(),
            arrived: Condvar::new(),
            changed: Notify::new(),
            leader,
            runtime: Handle::current(),
        })
    }

    /// Begins to fetch an app's secrets.
    pub(crate) fn watch(self: &Arc<Self>, spec: &AppSpec) {
        if spec.mounts.as_ref().is_some_and(|mounts| !mounts.secrets.is_empty()) {
            self.lock().entry(key_of(spec)).or_insert_with_key(|key| {
                self.runtime.spawn(self.clone().follow(key.clone()));
                Err("this node has no connection to a leader".to_owned())
            });
        }
    }

    /// A secret with a signal follows the app's newest revision.
    pub(crate) fn find(&self, spec: &AppSpec, mount: &SecretMount) -> Option<Vec<u8>> {
        select(self.lock().get(&key_of(spec))?.as_ref().ok()?, mount)
    }

    /// Blocks until the secret has arrived.
    pub(crate) fn wait_for(self: &Arc<Self>, spec: &AppSpec, mount: &SecretMount) -> Result<Vec<u8>, String> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.watch(spec);
            let apps = self.lock();
            let cause = match apps.get(&key_of(spec)).map(|values| values.as_ref().map(|values| select(values, mount)))
            {
                Some(Ok(Some(value))) => return Ok(value),
                Some(Err(cause)) => cause,
                _ => "the leader has not sent this version",
            };
            if Instant::now() > deadline || self.leader.borrow().is_none() {
                return Err(format!("secret {} is not available: {cause}", mount.name));
            }
            drop(self.arrived.wait_timeout(apps, RETRY_DELAY));
        }
    }

    async fn follow(self: Arc<Self>, key: AppKey) {
        let mut leader = self.leader.clone();
        while let Ok(Some(channel)) = leader.wait_for(Option::is_some).await.map(|channel| channel.clone()) {
            let ended = tokio::select! {
                ended = self.receive(channel, &key) => ended,
                _ = leader.changed() => continue,
            };
            if let Err(status) = ended {
                if status.code() == Code::PermissionDenied {
                    break;
                }
                if let Some(Err(cause)) = self.lock().get_mut(&key) {
                    status.message().clone_into(cause);
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        self.lock().remove(&key);
    }

    async fn receive(&self, channel: Channel, key: &AppKey) -> Result<(), Status> {
        let (mut client, (tenant, app)) =
            (NodesClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES), key.clone());
        let mut stream = client.watch_secrets(WatchSecretsRequest { tenant, app }).await?.into_inner();
        while let Some(secrets) = stream.message().await? {
            self.lock().insert(key.clone(), Ok(secrets.values));
            self.arrived.notify_all();
            self.changed.notify_one();
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<AppKey, Result<Vec<SecretValue>, String>>> {
        self.apps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn key_of(spec: &AppSpec) -> AppKey {
    (spec.tenant.clone(), spec.name.clone())
}

fn select(values: &[SecretValue], mount: &SecretMount) -> Option<Vec<u8>> {
    let found =
        values.iter().find(|one| one.name == mount.name && (one.version == mount.version || !mount.signal.is_empty()));
    found.map(|one| one.value.clone())
}
