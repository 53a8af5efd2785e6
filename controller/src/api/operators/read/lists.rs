//! Lists and explains apps, replicas and nodes, as far as the caller may see them.

use bellows_core::model::grant::AccessAction;
use bellows_proto::operator as wire;
use bellows_types::NodeId;
use tonic::Status;

use crate::auth::ApiCall;
use crate::diagnosis::{last_log_line, links, problems};
use crate::driver::Query;
use crate::services::Services;

impl Services {
    pub(crate) async fn list_apps(
        &self,
        by: &ApiCall,
        request: wire::ListAppsRequest,
    ) -> Result<wire::ListAppsResponse, Status> {
        let mut grant = by.listed_apps(request.tenant.clone())?;
        if !request.app.is_empty() {
            let spec = self.find_app(by.app(request.tenant, request.app)?).await?.current.spec;
            grant.tenant = Some(spec.tenant);
            grant.apps = [spec.name].into();
        }
        let mut apps = self.driver.apps(grant).await?;
        problems::add_statistics(self, &mut apps);
        if by.account.grant.has_action(AccessAction::Logs) {
            last_log_line::add_last_log_lines(&self.driver, &self.calls, &mut apps).await;
        }
        Ok(wire::ListAppsResponse { apps })
    }

    pub(crate) async fn list_replicas(
        &self,
        by: &ApiCall,
        request: wire::ListReplicasRequest,
    ) -> Result<wire::ListReplicasResponse, Status> {
        let wire::ListReplicasRequest { tenant, app, ended, only_tenant } = request;
        let tenant = by.tenant_or_default(tenant);
        if !app.is_empty() {
            by.app(tenant.clone(), app.clone())?;
        }
        let is_for_all = !only_tenant && by.account.tenant().is_none();
        let grant = by.listed_apps(if is_for_all { String::new() } else { tenant.clone() })?;
        self.driver.replicas(grant, (tenant, app), ended).await
    }

    pub(crate) async fn list_nodes(&self) -> Result<wire::ListNodesResponse, Status> {
        let mut nodes = self.driver.nodes().await?;
        let telemetry = self.telemetry.clone();
        let mut broken = self.driver.read(move |core| links::broken_links(core, &telemetry.lock())).await?;
        for node in &mut nodes {
            node.broken_links = broken.remove(&NodeId(node.id)).unwrap_or_default();
        }
        Ok(wire::ListNodesResponse { nodes })
    }

    pub(crate) async fn explain(
        &self,
        by: &ApiCall,
        tenant: &str,
        subject: &str,
    ) -> Result<Vec<wire::Explanation>, Status> {
        self.check_subject(by, tenant, subject).await?;
        let with_nodes = by.account.tenant().is_none();
        let query =
            |reply| Query::Explain { with_nodes, tenant: tenant.to_owned(), subject: subject.to_owned(), reply };
        let mut all = self.driver.query(query).await?;
        if subject.parse::<bellows_types::ReplicaId>().is_err() {
            all.extend(problems::explain_calls(self, tenant.to_owned(), subject.to_owned()).await?);
        }
        Ok(all)
    }
}
