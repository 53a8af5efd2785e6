//! Why an app is stopped, and whether a service that follows Docker is healthy.

use bellows_types::app::DockerHealth;
use bellows_types::{ExitStatus, Reason};

use super::View;
use super::settled::Settled;
use crate::model::{App, with_tenant_flag};
use crate::plan::docker;

impl App {
    /// Returns why it has no replicas until an operator acts.
    pub fn stop_cause(&self) -> Option<Reason> {
        let spec = &self.current.spec;
        let name = with_tenant_flag(&spec.tenant, &spec.name);
        if self.runs.is_stopped {
            let project = with_tenant_flag(&spec.tenant, spec.template.project.as_deref().unwrap_or("PROJECT"));
            let text = format!("an operator has stopped it; `bellows project start {project}` starts it");
            return Some(Reason::new("stopped", text));
        }
        let exit = self.runs.exit()?.exit;
        let text = format!("it has exited ({exit}) and stays stopped; `bellows restart {name}` runs it again");
        Some(Reason::new("exited", text))
    }

    /// Returns whether it is stopped because its program has failed.
    pub(super) fn has_failed_for_good(&self) -> bool {
        !self.runs.is_stopped && self.runs.exit().is_some_and(|ended| ended.exit != ExitStatus::Code(0))
    }
}

impl View<'_> {
    /// Returns how a health check fails that takes no replica out of service.
    pub(super) fn unhealthy(&self, declared: &App) -> Option<String> {
        let cluster = self.cluster()?;
        docker::health(&cluster, declared).filter(|health| *health == DockerHealth::Unhealthy)?;
        let mut failures = cluster.replicas_of(declared.id).map(|(_, replica)| &replica.observed.failures().unhealthy);
        let failure = failures.find(|text| !text.is_empty())?;
        Some(format!("it gets connections, but is unhealthy: {failure}"))
    }

    /// Ends a wait as `docker compose up --wait` does.
    pub(super) fn unsettled_health(&self, declared: &App) -> Option<Settled> {
        if let Some(why) = self.unhealthy(declared) {
            return Some(Settled::Failed(why));
        }
        let is_starting = docker::health(&self.cluster()?, declared)? != DockerHealth::Healthy;
        is_starting.then(|| Settled::NotYet("its health check has not passed yet".to_owned()))
    }
}
