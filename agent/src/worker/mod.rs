//! Threads that make the runtime's blocking calls and send the results to the driver.

mod failure;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use bellows_agent_core::input::{LaunchFailure, ReplicaSample, ScratchProblem, UsageCounters, WorkerSample};
use bellows_agent_core::{AppId, Bytes, ExitStatus, Input, Millis, ReplicaId};
use bellows_proto::types::AppSpec;
use bellows_runtime::ContainerId;
use bellows_runtime::handle::{self, Error, MainThreadState, RunningContainer};
use bellows_types::error_chain;
use tokio::sync::mpsc;

use crate::app_logs::{AppLogs, LoggedAttempt};
use crate::event::{DriverEvent, FreezeReply};
use crate::failure_signal::FailureSignal;
use crate::images::Images;
use crate::node::limits;
use crate::replicas::containers::{ContainerRuntime, container_id};
use crate::replicas::exit_watcher::ExitWatcher;
use crate::replicas::job_queue::{Job, JobQueue};
use crate::replicas::launch::{LOWEST_CPU_WEIGHT, container_limits, container_spec, startup_limits};
use crate::replicas::log_attempts::LogAttempts;
use crate::replicas::mounts::ReplicaMounts;
use crate::wire::convert::own_manifest;

/// This many acknowledged attempts keep their own log files, for readers that follow them. The apps' logs have the older output.
const MAX_KEPT_LOGS: usize = 64;

pub(crate) struct Worker {
    pub(crate) node: String,
    pub(crate) state: PathBuf,
    /// CPU of this node that replicas may use, in thousandths.
    pub(crate) cpu_milli: u64,
    pub(crate) containers: Arc<dyn ContainerRuntime>,
    pub(crate) images: Arc<Images>,
    pub(crate) mounts: Arc<ReplicaMounts>,
    pub(crate) queue: Arc<JobQueue>,
    pub(crate) exits: Arc<ExitWatcher>,
    pub(crate) attempts: Arc<LogAttempts>,
    pub(crate) app_logs: Arc<AppLogs>,
    pub(crate) events: mpsc::Sender<DriverEvent>,
    /// Acknowledged attempts whose logs still exist, oldest first.
    pub(crate) kept_logs: Mutex<VecDeque<(ReplicaId, u32)>>,
}

/// Returns more threads than CPUs, because a launch mostly waits for its launcher. Beyond 16, a burst would only queue in the kernel.
fn thread_count() -> usize {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    (2 * cpus + 2).min(16)
}

pub(crate) fn start(worker: Worker, failure: &FailureSignal) -> std::io::Result<Vec<JoinHandle<()>>> {
    let worker = Arc::new(worker);
    let spawn = |number: usize| {
        let worker = worker.clone();
        failure.spawn_thread(&format!("worker-{number}"), move || worker.run())
    };
    (0..thread_count()).map(spawn).collect()
}

impl Worker {
    fn run(&self) {
        while let Some(job) = self.queue.pop() {
            self.perform(job);
        }
    }

    fn perform(&self, job: Job) {
        match job {
            Job::Launch { replica, app, attempt, spec, oom_score, is_untried } => {
                self.launch(replica, attempt, app, &spec, oom_score, is_untried)
            }
            Job::SetOomScores => self.queue.oom_scores.set_all(|id, score| {
                log_failure("set the OOM score of", id, self.containers.set_oom_score(id, score));
            }),
            Job::LimitCpu { replica, attempt, spec, is_borrowed } => {
                let id = container_id(replica, attempt);
                let mut limits = container_limits(&spec);
                if is_borrowed {
                    limits.cpu_weight = LOWEST_CPU_WEIGHT;
                }
                log_failure("limit the CPU of", &id, self.containers.set_limits(&id, &limits));
            }
            Job::WatchBusyMark { replica, attempt } => self.watch_busy_mark(replica, attempt),
            Job::BusyMarkReleased { replica, attempt } => self.send_input(Input::BusyMarkReleased { replica, attempt }),
            Job::Stop { replica, attempt, spec } => self.stop(replica, attempt, spec.as_deref()),
            Job::Kill { replica, attempt } => self.kill(replica, attempt),
            Job::Reap { replica, attempt } => self.reap(replica, attempt),
            Job::DeleteFiles(replica) => self.mounts.delete_files(replica),
            Job::StoreFiles(replica) => self.mounts.store_or_hold(replica),
            Job::Forget { replica, attempt } => self.forget(replica, attempt),
            Job::Freeze { replica, attempt, request, reply } => self.freeze(replica, attempt, request, reply),
            Job::Sample { replica, attempt } => {
                let samples = vec![self.sample(replica, attempt)];
                self.send_input(Input::Sampled { samples });
            }
            Job::Measure(attempts) => self.measure(attempts),
        }
    }

    fn send_input(&self, input: Input) {
        self.send(DriverEvent::Core(input));
    }

    fn send(&self, event: DriverEvent) {
        if self.events.blocking_send(event).is_err() {
            tracing::debug!("an event was dropped: the driver has ended");
        }
    }

    fn launch(
        &self,
        replica: ReplicaId,
        attempt: u32,
        app: AppId,
        spec: &Arc<AppSpec>,
        oom_score: i16,
        is_untried: bool,
    ) {
        match self.try_launch(replica, attempt, app, spec, oom_score, is_untried) {
            Ok(running) => {
                self.attempts.started(replica, attempt);
                let logged = self.containers.log_until_forgotten(&running.id).map(|files| {
                    self.app_logs.add_attempt(LoggedAttempt {
                        attempt: (replica, attempt),
                        files,
                        spec: Some(spec.clone()),
                    });
                });
                log_failure("find the log of", &running.id, logged);
                // Sent before the exit is watched, so that `Exited` never comes before `Launched`.
                self.send_input(Input::Launched { replica, attempt, address: running.address.to_string() });
                self.exits.watch(replica, attempt, running.pidfd);
            }
            Err(failure) => {
                tracing::warn!(%replica, attempt, ?failure, "cannot launch a replica");
                self.send_input(Input::LaunchFailed { replica, attempt, failure });
            }
        }
    }

    fn try_launch(
        &self,
        replica: ReplicaId,
        attempt: u32,
        app: AppId,
        spec: &AppSpec,
        oom_score: i16,
        is_untried: bool,
    ) -> Result<RunningContainer, LaunchFailure> {
        let image = self.images.ready(own_manifest(spec)).map_err(|error| failure::of_image(&error))?;
        let container = container_spec(container_id(replica, attempt), replica, &self.node, spec, &image);
        let mut container = container.map_err(|error| failure::of_image(&error))?;
        let _volumes = self.mounts.add_all(replica, spec, &image, is_untried, &mut container)?;
        container.stored_layer = self.mounts.claim_layer(replica, app, spec)?;
        container.limits = startup_limits(container.limits, self.cpu_milli);
        container.oom_score = oom_score;
        self.containers.launch(&container).map_err(|error| failure::of_launch(&error))
    }

    /// After a failure the core sends the stop signal at its deadline.
    fn watch_busy_mark(&self, replica: ReplicaId, attempt: u32) {
        let id = container_id(replica, attempt);
        let watched = self.containers.held_busy_mark(&id).map(|mark| match mark {
            Some(mark) => self.exits.watch_busy_mark(replica, attempt, mark),
            None => {
                let sample = self.sample_worker(&id).unwrap_or_else(|error| {
                    log_failure("inspect", &id, Err(error));
                    WorkerSample::default()
                });
                self.send_input(Input::WorkerSampled { replica, attempt, sample });
            }
        });
        log_failure("watch the busy mark of", &id, watched);
    }

    fn sample_worker(&self, id: &ContainerId) -> Result<WorkerSample, Error> {
        // The connections are read last, so that they show a job that the worker asked for before it went to sleep.
        let state = self.containers.main_thread_state(id)?;
        let usage = self.containers.usage(id)?;
        Ok(WorkerSample {
            is_running: state == MainThreadState::Running,
            waits_for_child: state == MainThreadState::WaitingForChild,
            silent_for: usage.silent_ms.map(Millis),
        })
    }

    fn stop(&self, replica: ReplicaId, attempt: u32, spec: Option<&AppSpec>) {
        let image = spec.and_then(|spec| self.images.ready(own_manifest(spec)).ok());
        let signal = crate::replicas::launch::stop_signal(spec, image.and_then(|image| image.config.stop_signal));
        let id = container_id(replica, attempt);
        let sent = self.containers.signal(&id, signal);
        if sent.is_ok() {
            self.send_input(Input::StopSignalSent { replica, attempt });
        }
        log_failure("signal", &id, sent);
    }

    fn kill(&self, replica: ReplicaId, attempt: u32) {
        let id = container_id(replica, attempt);
        log_failure("kill", &id, self.containers.kill(&id));
    }

    fn freeze(&self, replica: ReplicaId, attempt: u32, request: u64, reply: Option<FreezeReply>) {
        let id = container_id(replica, attempt);
        let result = self.containers.freeze(&id, &|| self.queue.is_freeze_wanted(request));
        let superseded = !self.queue.is_freeze_wanted(request);
        self.queue.finish_freeze(request);
        if result.is_err() && !superseded {
            // The core believes that it is frozen, and would not run its health checks.
            self.send_input(Input::Freeze { replica, frozen: false, force: false, request: 0 });
        }
        // The caller may have disconnected.
        drop(reply.map(|reply| reply.send(result.map_err(|error| error_chain(&error)))));
    }

    fn reap(&self, replica: ReplicaId, attempt: u32) {
        let id = container_id(replica, attempt);
        let exit = match self.containers.reap(&id) {
            Ok(ended) => core_exit(ended.exit),
            Err(error) => {
                tracing::error!(container = %id, error = error_chain(&error), "cannot collect the exit of a container");
                ExitStatus::Unknown
            }
        };
        if let Err(error) = self.mounts.store_temporary_layer(replica) {
            tracing::error!(container = %id, error = error_chain(&error), "cannot keep the files of a container");
        }
        self.attempts.exited(replica, attempt);
        match self.containers.layer_usage_at_exit(&id) {
            Ok(Some(layer)) if let Some(problem) = self.mounts.volumes.scratch_problem(replica, layer) => {
                self.send_input(Input::FailedWithFullScratch { replica, attempt, problem })
            }
            other => log_failure("read the last usage of", &id, other.map(drop)),
        }
        self.send_input(Input::Exited { replica, attempt, exit });
    }

    /// Keeps this attempt's log for a while and deletes the oldest kept one.
    fn forget(&self, replica: ReplicaId, attempt: u32) {
        let mut kept = self.kept_logs.lock().unwrap_or_else(PoisonError::into_inner);
        kept.push_back((replica, attempt));
        let oldest = if kept.len() > MAX_KEPT_LOGS { kept.pop_front() } else { None };
        drop(kept);
        let Some((replica, number)) = oldest else { return };
        let (containers, attempts) = (self.containers.clone(), self.attempts.clone());
        self.app_logs.release((replica, number), move || {
            let id = container_id(replica, number);
            log_failure("forget", &id, containers.forget(&id));
            attempts.deleted(replica, number);
        });
    }

    fn sample(&self, replica: ReplicaId, attempt: u32) -> ReplicaSample {
        let id = container_id(replica, attempt);
        let counters = match self.containers.usage(&id) {
            // The layer cannot be measured only while the container exits, and `reap` covers that.
            Ok(usage) => {
                let layer = self.containers.layer_usage(&id).unwrap_or_default();
                Some(usage_counters(usage, self.mounts.volumes.scratch_problem(replica, layer)))
            }
            Err(error) => {
                tracing::debug!(container = %id, error = error_chain(&error), "cannot read the usage of a container");
                None
            }
        };
        ReplicaSample { replica, attempt, counters }
    }

    fn measure(&self, attempts: Vec<(ReplicaId, u32)>) {
        let samples = attempts.into_iter().map(|(replica, attempt)| self.sample(replica, attempt)).collect();
        let node = match self.containers.node_usage() {
            Ok(usage) => Some(usage),
            Err(error) => {
                tracing::error!(error = error_chain(&error), "cannot read the usage of this node");
                None
            }
        };
        let idle_slots = node.as_ref().map_or(0, |node| node.idle_slots);
        let headroom = limits::headroom_with_disk(&self.state, idle_slots);
        self.send(DriverEvent::Measured { samples, node, headroom });
    }
}

fn usage_counters(usage: handle::Usage, scratch_problem: Option<ScratchProblem>) -> UsageCounters {
    UsageCounters {
        cpu_us: usage.cpu_us,
        memory: Bytes(usage.memory_bytes),
        processes: u32::try_from(usage.processes).unwrap_or(u32::MAX),
        connections: u32::try_from(usage.connections).unwrap_or(u32::MAX),
        incoming_connections: u32::try_from(usage.incoming_connections).unwrap_or(u32::MAX),
        silent_for: usage.silent_ms.map(Millis),
        throttled_us: usage.throttled_us,
        busy_mark: usage.busy_mark,
        oom_kills: usage.oom_kills,
        scratch_problem,
        frozen: usage.frozen,
        compressed: Bytes(usage.compressed_bytes),
        cache: Bytes(usage.anonymous_bytes.map_or(0, |needed| usage.memory_bytes.saturating_sub(needed))),
    }
}

/// Converts the runtime's exit to the core's.
pub(crate) fn core_exit(exit: handle::ContainerExit) -> ExitStatus {
    match exit {
        handle::ContainerExit::Code(code) => ExitStatus::Code(code),
        handle::ContainerExit::Signal(signal) => ExitStatus::Signal(signal),
        handle::ContainerExit::OutOfMemory => ExitStatus::OutOfMemory,
        handle::ContainerExit::Unknown => ExitStatus::Unknown,
    }
}

/// Logs a failed operation. A container that has ended needs neither signal nor deletion.
pub(crate) fn log_failure(operation: &str, id: &ContainerId, result: Result<(), Error>) {
    match result {
        Ok(()) => {}
        Err(Error::NoSuchContainer(_) | Error::HasEnded(_)) => {
            tracing::debug!(container = %id, operation, "the container has ended already")
        }
        Err(error) => {
            tracing::error!(container = %id, operation, error = error_chain(&error), "a runtime operation failed")
        }
    }
}
