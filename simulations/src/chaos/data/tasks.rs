//! Runs the leader's tasks. A call fails with the stream of its agent, before or after it has taken effect.

use bellows_core::input::{Input, Request};
use bellows_core::model::SealedSecret;
use bellows_core::task::{StagedData, Task, TaskId, TaskResult};
use bellows_types::NodeId;

use super::disks::FileContent;
use super::{DataEvent, RunningTask};
use crate::chaos::event::{ControllerIndex, ServerIndex};
use crate::chaos::network::{StreamEnd, StreamIndex};
use crate::chaos::simulation::Simulation;

/// The first byte of a secret that a key rotation has sealed.
const RESEALED: u8 = u8::MAX;

impl Simulation {
    /// Notes that a controller has the client's backup.
    pub(crate) fn receive_upload(&mut self, controller: ControllerIndex, request: &Request) {
        if let Request::RestoreVolume { upload, .. } = request {
            self.data.uploads.insert((*upload, controller, self.controllers[controller].life));
        }
    }

    pub(crate) fn start_task(&mut self, controller: ControllerIndex, id: TaskId, task: Task) {
        if let Task::Acme(_, step) = &task {
            self.check_acme_step(controller, step);
        }
        let nodes = match &task {
            Task::Stage { data: StagedData::File { node: from, .. }, node, .. } => vec![*from, *node],
            Task::CopyLayer { from, to, .. } => vec![*from, *to],
            Task::Volume { node, .. }
            | Task::DeleteLayer { node, .. }
            | Task::RankLayer { node, .. }
            | Task::Stage { node, .. } => vec![*node],
            Task::DistributeKey
            | Task::ResealSecrets
            | Task::ReadCertificates(_)
            | Task::Acme(..)
            | Task::Provider(..) => Vec::new(),
        };
        let streams: Option<Vec<_>> = nodes.into_iter().map(|node| self.live_stream(controller, node)).collect();
        let life = self.controllers[controller].life;
        let running =
            RunningTask { controller, life, id, task, streams: streams.clone().unwrap_or_default(), data: None };
        if streams.is_none() {
            return self.end_task(&running, interrupted());
        }
        let delay = self.delay();
        self.schedule_data_event(delay, DataEvent::TaskStep(Box::new(running)));
    }

    pub(crate) fn cancel_task(&mut self, id: TaskId) {
        self.data.cancelled.insert(id);
    }

    fn live_stream(&self, controller: ControllerIndex, node: NodeId) -> Option<StreamIndex> {
        let session = self.controllers[controller].core.state()?.node(node)?.live_session()?.id;
        self.find_stream(controller, node, session)
    }

    fn is_open(&self, stream: StreamIndex) -> bool {
        self.servers[self.streams[stream].server].stream == Some(stream)
            && !self.stream_blocked(stream, StreamEnd::Controller)
    }

    pub(super) fn step_task(&mut self, mut running: RunningTask) {
        if !running.streams.iter().all(|stream| self.is_open(*stream)) {
            self.counts.count("calls to agents interrupted");
            return self.end_task(&running, interrupted());
        }
        // The agent may have got the last bytes before it learns of the cancellation.
        if self.data.cancelled.contains(&running.id) && self.data.random.permille(500) {
            return;
        }
        if self.faults_active() && self.data.random.permille(20) {
            self.counts.count("tasks failed");
            return self.end_task(&running, TaskResult::Failed("the disk has an error".to_owned()));
        }
        let servers: Vec<ServerIndex> = running.streams.iter().map(|stream| self.streams[*stream].server).collect();
        let result = match (running.task.clone(), running.data.take(), &servers[..]) {
            (Task::Volume { label, action, files_of, .. }, _, &[server]) => {
                self.change_file(server, &label, action, files_of.as_ref())
            }
            (Task::DeleteLayer { layer, .. }, _, &[server]) => self.delete_layer(server, layer),
            (Task::RankLayer { layer, .. }, _, &[server]) => self.rank_layer(server, layer),
            (Task::Stage { label, size, .. }, Some(content), &[.., server]) => {
                self.stage_file(server, &label, size, content)
            }
            (Task::CopyLayer { layer, .. }, Some(content), &[_, server]) => {
                self.receive_layer(server, layer, content.writes)
            }
            (Task::CopyLayer { layer, .. }, None, &[server, _]) => match self.read_layer(server, layer) {
                Ok(writes) => return self.transmit(running, FileContent { writes, ..FileContent::default() }),
                Err(cause) => Err(cause),
            },
            (Task::Stage { data, label, .. }, None, &[server, ..]) => match self.read_source(&running, server, &data) {
                Ok(mut content) => {
                    if matches!(data, StagedData::Upload(_)) {
                        content.chosen_as = label.generation;
                    }
                    return self.transmit(running, content);
                }
                Err(cause) => Err(cause),
            },
            (Task::Acme(settings, step), ..) => {
                Ok(TaskResult::Acme(self.run_acme_step(running.controller, &settings, step)))
            }
            (Task::Provider(_, call), ..) => self.call_provider(call),
            (Task::ResealSecrets, ..) => Ok(self.reseal(running.controller)),
            _ => Ok(TaskResult::Done),
        };
        let is_answered = running.streams.iter().all(|stream| !self.streams[*stream].closing);
        self.end_task(&running, if is_answered { result.unwrap_or_else(TaskResult::Failed) } else { interrupted() });
    }

    fn transmit(&mut self, running: RunningTask, content: FileContent) {
        let delay = self.data.random.between(50, 4_000);
        self.schedule_data_event(delay, DataEvent::TaskStep(Box::new(RunningTask { data: Some(content), ..running })));
    }

    fn read_source(
        &mut self,
        running: &RunningTask,
        server: ServerIndex,
        data: &StagedData,
    ) -> Result<FileContent, String> {
        match data {
            StagedData::File { label, .. } => self.read_file(server, label),
            StagedData::Upload(number) if self.data.uploads.remove(&(*number, running.controller, running.life)) => {
                Ok(FileContent {
                    writes: self.data.volume_backups[*number as usize].1.clone(),
                    ..FileContent::default()
                })
            }
            StagedData::Upload(_) => Err("the upload broke off".to_owned()),
        }
    }

    fn reseal(&self, controller: ControllerIndex) -> TaskResult {
        let secrets = self.controllers[controller].core.model().sealed_secrets().into_iter().map(|(_, secret)| secret);
        let reseal = |old: SealedSecret| (old.clone(), SealedSecret([&[RESEALED], &old.0[..]].concat()));
        TaskResult::Resealed(secrets.filter(|secret| secret.0.first() != Some(&RESEALED)).map(reseal).collect())
    }

    fn end_task(&mut self, running: &RunningTask, result: TaskResult) {
        let RunningTask { controller, life, id, .. } = *running;
        let delay = self.delay();
        self.schedule_data_event(delay, DataEvent::TaskEnded { controller, life, id, result });
    }

    pub(super) fn deliver_result(&mut self, controller: ControllerIndex, life: u64, id: TaskId, result: TaskResult) {
        if self.controllers[controller].life == life && !self.data.cancelled.remove(&id) {
            self.run_until_idle(controller, [Input::TaskEnded { id, result }].into());
        }
    }
}

fn interrupted() -> TaskResult {
    TaskResult::Interrupted("the agent is not connected".to_owned())
}
