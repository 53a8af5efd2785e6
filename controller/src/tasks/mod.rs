//! Runs the slow work that the core orders: calls to agents, transfers between them, steps of key rotations and ACME orders, and the providers of node pools.

mod providers;
mod uploads;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use bellows_core::input::Input;
use bellows_core::task::{Task, TaskId, TaskResult};
use bellows_registry::blocking;
pub(crate) use providers::ProviderRunner;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tonic::{Code, Status};
pub(crate) use uploads::{DataStream, Uploads};
pub(crate) use volumes::size_of;

use crate::calls::{CallBody, CallHub};
use crate::certificates::{CertificateHub, read_secrets, run_acme_step};
use crate::driver::{Handle, TaskOrder};
use crate::group::GroupService;

#[derive(Clone)]
pub(crate) struct TaskRunner {
    pub(crate) driver: Handle,
    pub(crate) calls: CallHub,
    pub(crate) group: Arc<GroupService>,
    pub(crate) uploads: Uploads,
    pub(crate) certificates: CertificateHub,
    pub(crate) providers: ProviderRunner,
}

impl TaskRunner {
    /// Ends when the driver has stopped. Aborting a task cancels its calls.
    pub(crate) async fn run(self, mut orders: mpsc::UnboundedReceiver<TaskOrder>) {
        let mut tasks = JoinSet::new();
        let mut running: BTreeMap<TaskId, AbortHandle> = BTreeMap::new();
        loop {
            tokio::select! {
                order = orders.recv() => match order {
                    Some(TaskOrder::Start(id, task)) => drop(running.insert(id, tasks.spawn(self.clone().complete(id, task)))),
                    Some(TaskOrder::Cancel(id)) => running.remove(&id).iter().for_each(AbortHandle::abort),
                    Some(TaskOrder::PublishCertificates(all)) => self.certificates.set_certificates(all, &self.group.identity.cluster_key),
                    Some(TaskOrder::PublishChallenges { version, challenges }) => self.certificates.set_challenges(version, challenges),
                    Some(TaskOrder::CancelAll) => {
                        std::mem::take(&mut running).values().for_each(AbortHandle::abort);
                        self.certificates.clear();
                    }
                    None => return,
                },
                Some(ended) = tasks.join_next() => match ended {
                    Ok(id) => drop(running.remove(&id)),
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    Err(_cancelled) => {}
                },
            }
        }
    }

    async fn complete(self, id: TaskId, task: Task) -> TaskId {
        let result = match task {
            Task::Volume { node, label, action, files_of } => self.change_file(node, &label, action, files_of).await,
            Task::DeleteLayer { node, layer } => self.change_layer(node, CallBody::DeleteLayer(layer.into())).await,
            Task::RankLayer { node, layer } => self.change_layer(node, CallBody::RankLayer(layer.into())).await,
            Task::CopyLayer { from, to, layer } => self.copy_layer(id, (from, to), layer).await,
            Task::Stage { data, node, label, size } => self.stage(id, data, (node, &label), size).await,
            Task::Provider(pool, call) => self.providers.run(&pool, call).await,
            Task::DistributeKey => self.group.distribute_new_key().await.map(|()| TaskResult::Done),
            Task::ResealSecrets => self.group.reseal_secrets().await.map(TaskResult::Resealed),
            Task::ReadCertificates(secrets) => {
                let identity = self.group.identity.clone();
                Ok(TaskResult::CertificatesRead(blocking(move || read_secrets(&identity.cluster_key, &secrets)).await))
            }
            Task::Acme(settings, step) => {
                let (key, clock) = (&self.group.identity.cluster_key, self.group.clock);
                Ok(TaskResult::Acme(run_acme_step(settings, &step, key, clock).await))
            }
        };
        self.report(Input::TaskEnded { id, result: result.unwrap_or_else(failure) }).await;
        id
    }

    async fn report(&self, input: Input) {
        if let Err(status) = self.driver.task_input(input).await {
            tracing::debug!(cause = status.message(), "the result of a task was dropped");
        }
    }
}

fn failure(status: Status) -> TaskResult {
    match status.code() {
        Code::Unavailable | Code::ResourceExhausted => TaskResult::Interrupted(status.message().to_owned()),
        _ => TaskResult::Failed(status.message().to_owned()),
    }
}
