//! What the ingress sends to its agent. Without an agent, nothing is sent: the next one gets the whole demand.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bellows_agent_core::AppId;
use bellows_agent_core::traffic::Demand;
use bellows_proto::ingress::from_ingress::Body;
use bellows_proto::ingress::{Counts, DemandReport, FromIngress};
use bellows_proto::node::NodeStatistics;

use crate::Ingress;
use crate::protocol::{MessageSocket, demand_to_wire};

/// The lock is held from reading the demand until it is sent, so that an older report never follows a newer one.
#[derive(Debug, Default)]
pub(super) struct AgentLink(Mutex<Option<Arc<MessageSocket>>>);

impl AgentLink {
    /// Ends the greeting of an agent with the whole demand, and sends all further messages to it.
    pub(super) fn connect(&self, socket: Arc<MessageSocket>, ingress: &Ingress) -> io::Result<()> {
        let mut agent = self.lock();
        for body in [demand_report(ingress, ingress.demand()), Body::Counts(Counts::default())] {
            socket.send(&FromIngress { body: Some(body) }, &[])?;
        }
        *agent = Some(socket);
        Ok(())
    }

    pub(super) fn disconnect(&self) {
        *self.lock() = None;
    }

    pub(super) fn is_connected(&self) -> bool {
        self.lock().is_some()
    }

    pub(super) fn send(&self, body: Body) {
        self.send_with(|| body);
    }

    pub(super) fn send_demand(&self, ingress: &Ingress, apps: &[AppId]) {
        self.send_with(|| demand_report(ingress, ingress.demand_for(apps)));
    }

    /// Sends what was counted since the previous reports, before the process ends.
    pub(super) fn send_last_reports(&self, ingress: &Ingress) {
        self.send_with(|| demand_report(ingress, ingress.demand()));
        self.send_statistics(ingress);
        self.send_access_log(ingress);
    }

    pub(super) fn send_access_log(&self, ingress: &Ingress) {
        if self.is_connected() {
            ingress.state.access_log.take().into_iter().for_each(|records| self.send(Body::Access(records)));
        }
    }

    pub(super) fn send_statistics(&self, ingress: &Ingress) {
        self.send_with(|| Body::Statistics(NodeStatistics { apps: ingress.take_statistics(), ..Default::default() }));
    }

    fn send_with(&self, body: impl FnOnce() -> Body) {
        let agent = self.lock();
        if let Some(Err(error)) = agent.as_ref().map(|agent| agent.send(&FromIngress { body: Some(body()) }, &[])) {
            tracing::debug!(%error, "the agent has exited");
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<MessageSocket>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn demand_report(ingress: &Ingress, demand: Vec<(AppId, Demand)>) -> Body {
    let now = ingress.state.clock.now();
    Body::Demand(DemandReport {
        apps: demand.into_iter().map(|(app, demand)| demand_to_wire(now, app, demand)).collect(),
    })
}
