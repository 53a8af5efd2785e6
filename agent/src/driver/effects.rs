//! Performs the core's effects, except records, which the driver has written before.

use std::collections::BTreeSet;
use std::sync::Arc;

use bellows_agent_core::input::LaunchFailure;
use bellows_agent_core::{
    Allowance, AppId, CheckOutcome, Effect, Fence, Input, Lifecycle, Probe, ReplicaId, ReplicaReport, SessionId,
    SpecDigest, VictimAudit,
};
use bellows_proto::node::{FromAgent, Hello, Spec, Subscribe, from_agent};
use bellows_proto::types::AppSpec;
use bellows_types::report::ReportPacker;
use bellows_types::{error_chain, feature_level};

use super::Driver;
use crate::event::DriverEvent;
use crate::replicas::containers::container_id;
use crate::replicas::job_queue::Job;
use crate::replicas::swap_outs::SwapOutOrder;
use crate::wire::traffic::wire_traffic;
use crate::worker::log_failure;

/// Log target of the state in which replicas are stopped. `bellows bench traffic` reads it.
const AUDIT_TARGET: &str = "bellows_agent::witness";

const NO_SPEC: &str = "the app's spec is not in this node's journal";

impl Driver {
    pub(super) fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Persist(_) => {} // written already
            Effect::Hello { fence, session, inventory, remembered, allowances, bookings } => {
                self.send_hello(fence, session, (inventory, remembered), &allowances, bookings);
            }
            Effect::Subscribe { fence, session, apps, dropped } => {
                dropped.iter().for_each(|app| self.data_plane.forget_remote_replicas(*app));
                let numbers = |apps: Vec<AppId>| apps.into_iter().map(|app| app.0).collect();
                let subscribe = Subscribe { session: session.0, apps: numbers(apps), dropped: numbers(dropped) };
                self.send(fence, session, from_agent::Body::Subscribe(subscribe));
            }
            Effect::Traffic { fence, session, apps, replicas } => {
                self.send(fence, session, from_agent::Body::Traffic(wire_traffic(session, apps, replicas)));
            }
            Effect::Report { fence, session, mut report } => {
                if let Some(packer) = self.packer(fence, session) {
                    packer.pack(&mut report);
                }
                self.send(fence, session, from_agent::Body::Report(report.into_wire(session)));
            }
            Effect::CloseSession { session, message } => self.close_session(session, message),
            Effect::PublishEndpoint(endpoint) => self.publish_endpoint(endpoint),
            Effect::Pull { image } => self.pull(image),
            Effect::Launch { replica, attempt, oom_score, is_untried, .. } => {
                self.launch(replica, attempt, oom_score, is_untried)
            }
            Effect::SetOomScore { replica, attempt, score } => self.set_oom_score(replica, attempt, score),
            Effect::LimitCpu { replica, attempt, is_borrowed } => self.limit_cpu(replica, attempt, is_borrowed),
            Effect::LowerCpu { replica, attempt } => self.lower_cpu(replica, attempt),
            Effect::WarmUp { replica, attempt, request } => self.warm_up(replica, attempt, request),
            Effect::SwapOut { replica, attempt, run, mode, rehearsal } => {
                self.swap_out(SwapOutOrder { replica, attempt, mode, rehearsal }, run);
            }
            Effect::Wake { replica, attempt } => self.wake(replica, attempt),
            Effect::LearnPages { replica, attempt } => self.learn_pages(replica, attempt),
            Effect::WatchPort { replica, attempt, port, listening } => {
                self.ports.add(replica, attempt, port, listening)
            }
            Effect::WatchListeners { replica, attempt } => self.ports.add_all_ports(replica, attempt),
            Effect::WatchBusyMark { replica, attempt } => {
                self.queue.push_urgent(Job::WatchBusyMark { replica, attempt })
            }
            Effect::Check { replica, attempt, probe } => self.run_check(replica, attempt, probe),
            Effect::Sample { replica, attempt } => self.queue.push(Job::Sample { replica, attempt }),
            Effect::Stop { replica, attempt, .. } => self.stop(replica, attempt),
            Effect::Kill { replica, attempt } => self.kill(replica, attempt),
            Effect::CreateVolumes { replica, volumes } => self.create_volumes(replica, volumes),
            Effect::HoldFiles { replica, attempt } => self.hold_files(replica, attempt),
            // Queued launches may need the replica's memory and address.
            Effect::DeleteFiles { replica } => self.queue.push_urgent(Job::DeleteFiles(replica)),
            Effect::Forget { replica, attempt } => self.queue.push(Job::Forget { replica, attempt }),
            Effect::Freeze { replica, attempt, frozen, request } => self.freeze(replica, attempt, frozen, request),
            Effect::RejectFreeze { request, message } => self.freezes.reject(request, message),
            Effect::Thaw { replica, attempt } => {
                if let Err(error) = self.thaw(replica, attempt) {
                    tracing::error!(%replica, attempt, error, "cannot thaw a container");
                }
            }
            // A session may have carried the spec again in the meantime.
            Effect::DropSpec { digest } if self.core.knows_spec(&digest) => {}
            Effect::DropSpec { digest } => self.specs.remove(&digest),
            Effect::UnknownContainer { replica, attempt } => tracing::error!(
                %replica,
                attempt,
                "a container runs without a start command in the journal. The agent leaves the container alone; to stop it, kill the processes of its cgroup"
            ),
        }
    }

    /// Returns the spec with the memory limit of the replica's current attempt.
    pub(super) fn spec_of(&self, replica: ReplicaId) -> Option<Arc<AppSpec>> {
        let mut spec = self.specs.find(&self.core.spec_of(replica)?)?.clone();
        if let Some(limit) = self.core.quota_limit(replica) {
            Arc::make_mut(&mut spec).memory_limit_bytes = Some(limit.0);
        }
        Some(spec)
    }

    fn limit_cpu(&self, replica: ReplicaId, attempt: u32, is_borrowed: bool) {
        if let Some(spec) = self.spec_of(replica) {
            self.queue.push(Job::LimitCpu { replica, attempt, spec, is_borrowed });
        }
    }

    fn set_oom_score(&self, replica: ReplicaId, attempt: u32, score: i16) {
        if self.queue.oom_scores.add(container_id(replica, attempt), score) {
            self.queue.push_urgent(Job::SetOomScores);
        }
    }

    fn launch(&self, replica: ReplicaId, attempt: u32, oom_score: i16, is_untried: bool) {
        if let Some((app, spec)) = self.core.app_of(replica).zip(self.spec_of(replica)) {
            return self.queue.push(Job::Launch { replica, app, attempt, spec, oom_score, is_untried });
        }
        let failure = LaunchFailure::Permanent(NO_SPEC.to_owned());
        self.send_event_later(async move { Input::LaunchFailed { replica, attempt, failure } });
    }

    fn kill(&mut self, replica: ReplicaId, attempt: u32) {
        self.swap_outs.cancel(replica);
        self.queue.supersede_freeze(replica);
        self.queue.push(Job::Kill { replica, attempt });
    }

    /// Blocks, because the stop that follows must not overtake it.
    fn hold_files(&self, replica: ReplicaId, attempt: u32) {
        let id = container_id(replica, attempt);
        log_failure("hold the files of", &id, self.mounts.containers.hold_files_of(&id));
    }

    fn stop(&mut self, replica: ReplicaId, attempt: u32) {
        self.log_victim(replica, attempt);
        self.swap_outs.cancel(replica);
        self.queue.supersede_freeze(replica);
        let spec = self.spec_of(replica);
        // A worker that has just released its busy mark may be about to take its next job.
        self.queue.push_urgent(Job::Stop { replica, attempt, spec });
    }

    /// Logs what a replica and its peers were doing, so that the choice can be judged later.
    fn log_victim(&self, replica: ReplicaId, attempt: u32) {
        if !tracing::enabled!(target: AUDIT_TARGET, tracing::Level::DEBUG) {
            return; // the audit visits every replica
        }
        let counts = self.data_plane.count(&[(replica, attempt)]).unwrap_or_default();
        let requests = counts.first().map_or(0, |counts| counts.in_flight);
        let Some(audit) = self.core.audit_victim(replica, requests) else { return };
        let VictimAudit { app, busy_reason, idle_peers: idle_others } = audit;
        let (busy, why) = (busy_reason.is_some(), busy_reason.unwrap_or_default());
        tracing::debug!(target: AUDIT_TARGET, %replica, app = app.0, what = "stopped", requests, busy, idle_others, why);
    }

    fn freeze(&mut self, replica: ReplicaId, attempt: u32, frozen: bool, request: u64) {
        let reply = self.freezes.take(request);
        if frozen {
            return self.queue.push(Job::Freeze { replica, attempt, request, reply });
        }
        let result = self.thaw(replica, attempt).map(|()| (0, 0));
        drop(reply.map(|reply| reply.send(result)));
    }

    /// Thaws in this thread, not in a worker: the effects that follow, above all reports to the leader, are true only afterwards.
    /// It takes a tenth of a millisecond.
    fn thaw(&mut self, replica: ReplicaId, attempt: u32) -> Result<(), String> {
        self.swap_outs.cancel(replica);
        self.queue.supersede_freeze(replica);
        self.containers.thaw(&container_id(replica, attempt)).map_err(|error| error_chain(&error))
    }

    fn run_check(&self, replica: ReplicaId, attempt: u32, probe: Probe) {
        let spec = self.spec_of(replica);
        let health = self.health.clone();
        self.send_event_later(async move {
            let outcome = match spec {
                Some(spec) => health.check(replica, attempt, probe, &spec).await,
                None => {
                    tracing::error!(%replica, probe = probe.name(), error = NO_SPEC, "cannot run a health check");
                    CheckOutcome::NotRun
                }
            };
            Input::Checked { replica, attempt, probe, outcome }
        });
    }

    fn pull(&self, image: String) {
        let images = self.images.clone();
        self.send_event_later(async move {
            match images.pull(&image).await {
                Ok(()) => Input::ImageReady { image },
                Err(error) => {
                    let (retry, message) = (error.is_transient(), error_chain(&error));
                    tracing::warn!(image, error = message, "cannot pull an image");
                    Input::ImageFailed { image, retry, message }
                }
            }
        });
    }

    /// Runs a task and sends its input, if any, to the driver. The driver never waits for its own queue, which would be a deadlock.
    pub(super) fn send_event_later(&self, task: impl Future<Output: Into<Option<Input>>> + Send + 'static) {
        let events = self.events.clone();
        let send = async move {
            let Some(input) = task.await.into() else { return };
            if events.send(DriverEvent::Core(input)).await.is_err() {
                tracing::debug!("an event was dropped: the driver has ended");
            }
        };
        self.runtime.spawn(self.failure.clone().watch_task("a task of the driver", send));
    }

    /// Returns `None` also for a session that has ended, because its reports are not sent.
    fn packer(&mut self, fence: Fence, session: SessionId) -> Option<&mut ReportPacker> {
        let is_live = self.live_session() == Some((session, fence));
        is_live.then_some(&mut self.connection.packer)
    }

    fn send_hello(
        &mut self,
        fence: Fence,
        session: SessionId,
        (mut inventory, remembered): (Vec<ReplicaReport>, Vec<ReplicaReport>),
        allowances: &[Allowance],
        bookings: Vec<bellows_types::capacity::AppBooking>,
    ) {
        if let Some(packer) = self.packer(fence, session) {
            *packer = ReportPacker::new(&mut inventory);
        }
        self.leadership.send_replace(self.core.leadership());
        let specs = self.specs_of_other_incarnations(fence, &inventory);
        let reports = |all: Vec<ReplicaReport>| all.into_iter().map(Into::into).collect();
        let hello = Hello {
            fence: Some(fence.into()),
            session: session.0,
            boot: self.info.boot.clone(),
            capacity: Some(self.info.capacity.into()),
            architecture: bellows_types::Architecture::CURRENT.to_string(),
            labels: self.info.labels.clone().into_iter().collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            inventory: reports(inventory),
            remembered: reports(remembered),
            ingress_address: self.data_plane.link_address().map(|address| address.to_string()).unwrap_or_default(),
            ports: self.data_plane.ports(self.info.metrics_address),
            disk_full: crate::node::limits::full_disk(self.state_dir.path()).is_some(),
            supports_mounts: true,
            capabilities: feature_level::feature_names(self.data_plane.has_ingress()),
            feature_level: feature_level::LATEST,
            volumes: Some(self.volumes.take_report()),
            specs,
            allowances: allowances.iter().map(Into::into).collect(),
            kept: bookings.into_iter().map(Into::into).collect(),
        };
        self.send(fence, session, from_agent::Body::Hello(hello));
    }

    /// Returns the specs that a leader may lack, because its state was restored from a backup.
    fn specs_of_other_incarnations(&self, fence: Fence, inventory: &[ReplicaReport]) -> Vec<Spec> {
        let live = inventory.iter().filter(|replica| replica.lifecycle != Lifecycle::Ended);
        let foreign = live.filter(|replica| replica.id.fence.incarnation != fence.incarnation);
        let digests: BTreeSet<SpecDigest> = foreign.map(|replica| replica.digest).collect();
        let spec = |digest: SpecDigest| {
            self.specs.find(&digest).map(|spec| Spec { digest: digest.0.to_vec(), spec: Some(AppSpec::clone(spec)) })
        };
        digests.into_iter().filter_map(spec).collect()
    }

    /// Sends to this session only. A session whose queue is full is closed; the next hello contains everything.
    pub(super) fn send(&mut self, fence: Fence, session: SessionId, body: from_agent::Body) {
        let Some((live, live_fence, sender)) = &self.connection.stream else { return };
        if (*live, *live_fence) != (session, fence) {
            return;
        }
        if sender.messages.try_send(FromAgent { body: Some(body) }).is_err() {
            self.close_session(session, "too many reports wait for the network".to_owned());
        }
    }

    /// Only a hello has the address, so it takes a new session.
    pub(super) fn announce_link_address(&mut self) {
        if let Some((session, _)) = self.live_session() {
            self.close_session(session, "the node's address for other nodes has changed".to_owned());
        }
    }

    fn close_session(&mut self, session: SessionId, message: String) {
        let stream = &mut self.connection.stream;
        let Some((_, _, mut sender)) = stream.take_if(|(live, _, _)| *live == session) else { return };
        if let Some(close) = sender.close.take()
            && close.send(message).is_err()
        {
            tracing::debug!(%session, "the session has ended already");
        }
    }
}
