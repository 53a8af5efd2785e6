//! Checks that the requester may make a request.

use std::collections::BTreeSet;

use bellows_types::app::Route;
use bellows_types::ports::{
    AGENT_METRICS_PORT, CONTROLLER_PORT, DASHBOARD_PORT, HEALTH_PORT, INGRESS_PORT, INGRESS_TLS_PORT, LINK_PORT,
};
use bellows_types::{AppId, AppSpec, Bytes, OperationId};

use super::{AdmissionContext, ports, relations};
use crate::context::ClusterView;
use crate::model::access::{AccessChange, Account};
use crate::model::account_update::AccountUpdate;
use crate::model::command::Refusal;
use crate::model::grant::{AccessAction, AccessTarget};
use crate::model::split_key;
use crate::orphans::{OrphanSubject, tenant_of_replaced_data};
use crate::request::{AppRequest, ApplyExtras, Request, Requester};

/// Controllers and agents that join later use these, unless their flags name others.
const DEFAULT_PORTS: [u16; 5] = [CONTROLLER_PORT, DASHBOARD_PORT, LINK_PORT, AGENT_METRICS_PORT, HEALTH_PORT];
const DEFAULT_SHARED_PORTS: [u16; 2] = [INGRESS_PORT, INGRESS_TLS_PORT];

pub(super) fn check(ctx: &AdmissionContext<'_>, request: &Request) -> Result<(), Refusal> {
    match ctx.requester {
        Requester::Account { id, .. } => {
            let account = ctx.view.model.access.authenticate(id, ctx.view.now).map_err(Refusal::Forbidden)?;
            check_account(&ctx.view, &account, request)
        }
        // Servers that join are known only by their token, so they may only add themselves.
        Requester::Joining(name) if !is_join(request) => {
            Err(Refusal::Forbidden(format!("{name} is no operator, and can only join")))
        }
        Requester::Joining(_) | Requester::Operator(_) | Requester::Controller(_) => Ok(()),
    }
}

/// Checks that the requester may change an app that its request does not name.
pub(super) fn check_apply(ctx: &AdmissionContext<'_>, spec: &AppSpec) -> Result<(), Refusal> {
    let (tenant, name) = (spec.tenant.clone(), spec.name.clone());
    check(ctx, &Request::Revise { tenant, name, roll_back_to: None, folders: Default::default() })
}

fn is_join(request: &Request) -> bool {
    match request {
        Request::Access(change) => matches!(**change, AccessChange::JoinOnce { .. }),
        _ => matches!(request, Request::Join { .. } | Request::ChooseRange(_) | Request::SetGroup { .. }),
    }
}

/// Has no catch-all arm, so that a new kind of request needs a decision here.
fn check_account(view: &ClusterView<'_>, account: &Account, request: &Request) -> Result<(), Refusal> {
    use {
        AccessAction::*,
        AccessTarget::{App, Tenant},
    };
    let model = view.model;
    let owner = |key| AccessTarget::tenant_or_cluster(model.split_owner(key).0);
    let check_replica =
        |action, id| view.state.replicas.get(id).map_or(Ok(()), |one| account.check(action, view.target_of(one.app)));
    match request {
        Request::Apply { apps, prune_except, extras, .. } => {
            apps.iter().try_for_each(|app| account.check(Apply, App(&app.spec.tenant, &app.spec.name)))?;
            check_extras(view, account, extras)?;
            check_hosts_of_orphans(view, account, apps)?;
            let pruned = prune_except.as_ref().map(|kept| relations::pruned(model, apps, kept)).transpose()?;
            pruned.into_iter().flatten().try_for_each(|app| account.check(Delete, view.target_of(app)))
        }
        Request::Revise { tenant, name, .. } | Request::Promote { tenant, name, .. } => {
            account.check(Apply, App(tenant, name))
        }
        Request::RestartReplica { id } => check_replica(Apply, *id),
        Request::Scale { tenant, name, .. } | Request::SetStopped { tenant, name, .. } => {
            account.check(Scale, App(tenant, name))
        }
        Request::OverrideScale(request) => account.check(Scale, App(&request.tenant, &request.name)),
        Request::SetMetric(update) => account.check(Metric, App(&update.tenant, &update.app)),
        Request::Remove { tenant, name, .. } => account.check(Delete, App(tenant, name)),
        Request::StartRun(run) => check_run(account, run),
        Request::StopRun { tenant, id, .. } => account.check(Run, target_of_run(view, tenant, *id)),
        Request::KillReplica { id } => check_replica(Delete, *id),
        // `apply` pulls the images of its apps.
        Request::RegisterImage { name, source, .. }
            if !source.is_empty()
                && account.grant.has_action(Apply)
                && account.tenant().is_none_or(|own| owner(name) == Tenant(own)) =>
        {
            Ok(())
        }
        Request::RegisterImage { name, .. } | Request::RemoveImage { name } => account.check(Images, owner(name)),
        Request::SetRegistry { host, .. } if owner(host) != AccessTarget::Cluster => account.check(Images, owner(host)),
        Request::SetSecret { key, .. } | Request::RemoveSecret { key } => {
            account.check(Secrets, Tenant(split_key(key).0))
        }
        Request::MoveVolume { key, .. } | Request::RestoreVolume { key, .. } | Request::RemoveVolume { key } => {
            account.check(Volumes, Tenant(split_key(key).0))
        }
        Request::CancelOperation { id } => check_cancellation(view, account, *id),
        Request::AdoptOrphan { id } | Request::RemoveOrphan { id } => check_orphan(account, id),
        Request::Access(change) => check_access_change(view, account, change),
        Request::SetRebalancing(_)
        | Request::ResumePools
        | Request::SetNodeState { .. }
        | Request::RemoveNode { .. }
        | Request::Join { .. }
        | Request::CreateToken { .. }
        | Request::Resume
        | Request::ChooseRange(_)
        | Request::RaiseFeatureLevel { .. }
        | Request::CompleteStoredApp { .. }
        | Request::SetRegistry { .. }
        | Request::SetGroup { .. }
        | Request::UpdateAcmeSettings { .. }
        | Request::RecordBackup { .. }
        // It chooses nodes for the volumes of all tenants.
        | Request::RestoreStrandedVolume { .. }
        | Request::RotateKey
        | Request::DrainWithVolumes { .. } => account.check(Cluster, AccessTarget::Cluster),
    }
}

fn check_cancellation(view: &ClusterView<'_>, account: &Account, id: OperationId) -> Result<(), Refusal> {
    let operation = view.model.operation(id).ok_or_else(|| Refusal::unknown_operation(id))?;
    // A move that is part of a drain belongs to the admin who has started that.
    let tenant = operation.work.tenant().filter(|_| operation.parent.is_none());
    let action = if tenant.is_some() { AccessAction::Volumes } else { AccessAction::Cluster };
    account.check(action, AccessTarget::tenant_or_cluster(tenant))
}

/// A secret needs the action even if it has that value already, because the answer would tell that.
fn check_extras(view: &ClusterView<'_>, account: &Account, extras: &ApplyExtras) -> Result<(), Refusal> {
    for secret in &extras.secrets {
        account.check(AccessAction::Secrets, AccessTarget::Tenant(split_key(&secret.key).0))?;
    }
    let mut owners = extras.builds.iter().map(|image| view.model.split_owner(&image.key).0);
    owners.try_for_each(|owner| account.check(AccessAction::Images, AccessTarget::tenant_or_cluster(owner)))
}

/// After a restored backup, apps that it lacks keep their hosts until an admin adopts or removes them.
fn check_hosts_of_orphans(view: &ClusterView<'_>, account: &Account, apps: &[AppRequest]) -> Result<(), Refusal> {
    let Some(tenant) = account.tenant().filter(|_| view.model.incarnation > 1) else { return Ok(()) };
    let hosts = apps.iter().flat_map(|app| view.model.new_routes(&app.spec)).map(|(_, route)| &route.host);
    let hosts: BTreeSet<_> =
        hosts.filter(|host| !host.is_empty() && !view.model.access.settings.shared_hosts.contains(*host)).collect();
    if hosts.is_empty() {
        return Ok(());
    }
    let taken = view.orphans().into_iter().find_map(|orphan| match orphan.subject {
        OrphanSubject::Replicas { spec: Some(spec), .. } if spec.tenant != tenant => {
            spec.traffic.routes.iter().find(|route| hosts.contains(&route.host))
        }
        _ => None,
    });
    taken.map_or(Ok(()), |route| {
        Err(Refusal::Conflict(format!("another tenant has the host name {}; choose another one", route.host)))
    })
}

/// A tenant can undo its own restores and moves, and delete the data that they have replaced.
fn check_orphan(account: &Account, id: &str) -> Result<(), Refusal> {
    match tenant_of_replaced_data(id) {
        Some(tenant) if account.grant.permits(AccessAction::Volumes, AccessTarget::Tenant(tenant)) => Ok(()),
        _ => account.check(AccessAction::Cluster, AccessTarget::Cluster),
    }
}

/// Each move and restore keeps the earlier data for a day. A tenant's own accounts can keep as much of it as the quota allows for volumes.
pub(super) fn check_replaced_data(ctx: &AdmissionContext<'_>, request: &Request) -> Result<(), Refusal> {
    let (Requester::Account { id, .. }, Request::MoveVolume { .. } | Request::RestoreVolume { .. }) =
        (ctx.requester, request)
    else {
        return Ok(());
    };
    let view = &ctx.view;
    let account = view.model.access.find(id);
    let tenant = account.as_deref().and_then(Account::tenant);
    let Some(limit) = tenant.and_then(|tenant| view.model.access.quotas.get(tenant)?.volumes) else {
        return Ok(());
    };
    let files = view.state.volumes.all_files().filter(|(node, file)| {
        view.is_connected(*node)
            && view.orphaned_file(*node, file).is_some_and(|orphan| tenant_of_replaced_data(&orphan.id) == tenant)
    });
    match files.fold(Bytes(0), |sum, (_, file)| sum + file.size) {
        kept if kept > limit => Err(Refusal::OverQuota(format!(
            "earlier moves and restores keep {kept} of replaced data, but the quota is {limit}; remove some with `bellows orphan rm` (`bellows orphan ls`)"
        ))),
        _ => Ok(()),
    }
}

/// A run with its own command or variables can read the app's secrets, as `exec` can.
fn check_run(account: &Account, run: &crate::request::RunRequest) -> Result<(), Refusal> {
    let app = AccessTarget::App(&run.tenant, &run.name);
    account.check(AccessAction::Run, app)?;
    let has_program = run.is_interactive || !run.command.is_empty() || !run.args.is_empty();
    let is_changed = has_program || !run.env.is_empty() || run.user.is_some() || run.working_dir.is_some();
    if is_changed { account.check(AccessAction::Exec, app) } else { Ok(()) }
}

fn target_of_run<'a>(view: &ClusterView<'a>, tenant: &'a str, id: AppId) -> AccessTarget<'a> {
    let owner = view
        .model
        .apps_of(tenant)
        .find(|app| app.runs.active.contains(&id) || app.runs.ended.iter().any(|run| run.id == id));
    owner.map_or(AccessTarget::Tenant(tenant), |app| view.target_of(app.id))
}

fn check_access_change(view: &ClusterView<'_>, account: &Account, change: &AccessChange) -> Result<(), Refusal> {
    match change {
        AccessChange::AddAccount(new) => account.check_manages(new),
        AccessChange::RemoveAccount { id, .. } | AccessChange::UpdateAccount(AccountUpdate { id, .. }) => {
            view.model.access.find(id).map_or(Ok(()), |other| account.check_manages(&other))
        }
        _ => account.check(AccessAction::Cluster, AccessTarget::Cluster),
    }
}

/// Refuses a tenant's user a new route that would get requests for other tenants, for Bellows, or for the nodes' own services.
pub(super) fn check_routes(ctx: &AdmissionContext<'_>, spec: &AppSpec) -> Result<(), Refusal> {
    let Requester::Account { id, .. } = ctx.requester else { return Ok(()) };
    let model = ctx.view.model;
    if model.access.find(id).is_some_and(|account| account.tenant().is_none()) {
        return Ok(());
    }
    let problem = |route: &Route| match route.listen {
        Some(port) => port_problem(ctx, port).map(|problem| format!("port {port} {problem}")),
        None => host_problem(route)
            .map(|problem| format!("{problem}; set `host` to your domain, choose a free port with `listen`")),
    };
    let of_new_route = model.new_routes(spec).find_map(|(index, route)| Some((index, problem(route)?)));
    let of_changed_route = || {
        let (index, port) = ports::newly_blocking(&ctx.view, spec)?;
        Some((index, format!("port {port} is shared by all tenants; keep the route's `tls`, `loopback` and protocol")))
    };
    match of_new_route.or_else(of_changed_route) {
        Some((index, problem)) => Err(Refusal::Forbidden(format!(
            "app {}: routes[{index}]: {problem}, or ask an admin of the cluster to apply it",
            spec.name
        ))),
        None => Ok(()),
    }
}

fn is_shared_port(view: &ClusterView<'_>, port: u16) -> bool {
    let reported = view.state.node_ports.settings.iter().flat_map(|ports| ports.shared());
    DEFAULT_SHARED_PORTS.iter().chain(reported).any(|shared| *shared == port)
}

fn host_problem(route: &Route) -> Option<&'static str> {
    if route.host == "localhost" || route.host.parse::<std::net::IpAddr>().is_ok() {
        return Some("this `host` names a node, which all tenants share");
    }
    route.host.is_empty().then_some("without `host`, it would get the requests for all tenants on this port")
}

/// The ingress would take a reserved port while its program restarts, and get that program's clients. On a shared port, a route with
/// another protocol would keep the other tenants from adding theirs.
fn port_problem(ctx: &AdmissionContext<'_>, port: u16) -> Option<&'static str> {
    let is_of_member = ctx.view.model.group.members.values().any(|member| member.uses_port(port));
    if is_of_member || ctx.own_ports.contains(&port) || DEFAULT_PORTS.contains(&port) {
        return Some("is reserved for Bellows; choose another port");
    }
    if is_shared_port(&ctx.view, port) {
        return Some(
            "is shared by all tenants; use `routes` with a `host` and no `listen` (in a Compose file under `x-bellows`), choose another port",
        );
    }
    (port < 1024 && ![80, 443].contains(&port)).then_some(
        "is reserved for the nodes' own services, like all below 1024 except 80 and 443; choose another port",
    )
}
