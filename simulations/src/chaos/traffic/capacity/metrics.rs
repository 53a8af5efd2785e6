//! The queue of the workers, as the agent reads it that the leader has assigned.

use bellows_core::ids::{NodeId, SessionId};
use bellows_core::input::Input;
use bellows_core::state::metrics::MetricAssignment;
use bellows_types::AppId;
use bellows_types::app::MetricValue;
use bellows_types::metric_reading::MetricReading;

use crate::chaos::InjectedBug;
use crate::chaos::event::ControllerIndex;
use crate::chaos::network::StreamEnd;
use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::AppIndex;

impl Simulation {
    pub(crate) fn assign_metrics(
        &mut self,
        controller: ControllerIndex,
        (node, session): (NodeId, SessionId),
        assigned: Vec<MetricAssignment>,
        stopped: &[AppId],
    ) {
        let Some(stream) = self.find_stream(controller, node, session) else { return };
        let readers = &mut self.traffic.capacity.readers;
        readers.retain(|app, (reader, _)| *reader != stream || !stopped.contains(app));
        readers.extend(assigned.into_iter().map(|assignment| (assignment.app, (stream, assignment))));
    }

    /// Returns the length of a worker's queue, or 0 while it does not answer.
    pub(in crate::chaos::traffic) fn known_jobs(&self, app: AppIndex) -> u64 {
        let worker = &self.traffic.apps[app];
        if worker.is_active() && self.now >= self.traffic.capacity.metric_fails_until { worker.load.burst } else { 0 }
    }

    pub(in crate::chaos::traffic) fn report_metrics(&mut self) {
        if self.faults_active() && self.traffic.random.permille(4) {
            self.counts.count("queues that did not answer");
            self.traffic.capacity.metric_fails_until = self.now + self.traffic.random.between(2_000, 30_000);
        }
        let is_hidden = self.options.injected_bug == InjectedBug::InterruptDemand && self.now % 60_000 < 35_000;
        for (app, (stream, assignment)) in self.traffic.capacity.readers.clone() {
            let Some(index) = (0..self.traffic.apps.len()).find(|index| self.app_id(*index) == Some(app)) else {
                continue;
            };
            let known = &self.streams[stream];
            let (controller, session, server) =
                (known.controller, SessionId(known.session), &self.servers[known.server]);
            let is_open = server.stream == Some(stream)
                && !self.stream_blocked(stream, StreamEnd::Controller)
                && self.controllers[controller].life == known.controller_life
                && self.controllers[controller].paused_until <= self.now;
            let Some(node) = server.node.filter(|_| is_open) else { continue };
            let result = match self.now < self.traffic.capacity.metric_fails_until {
                true => Err("connection refused".into()),
                false if is_hidden => Ok(MetricValue::whole(0)),
                false => Ok(MetricValue::whole(self.known_jobs(index))),
            };
            let readings = vec![MetricReading { app, version: assignment.version, name: "jobs".to_owned(), result }];
            self.run_until_idle(controller, [Input::Metrics { node, session, readings }].into());
        }
    }
}
