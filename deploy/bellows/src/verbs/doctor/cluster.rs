//! Checks of the cluster that the credential belongs to.

use std::collections::BTreeMap;

use bellows_cli::requests;
use bellows_client::EXPIRY_WARNING_MS;
use bellows_proto::access::WhoAmIRequest;
use bellows_proto::operator::{
    ClusterProblem, ListNodesRequest, ListProblemsRequest, ListRegistriesRequest, Member, Node, UpdateSettingsRequest,
};

use super::{Finding, accounts};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::now_unix_ms;

pub(super) async fn check(globals: &Globals) -> Vec<Finding> {
    let failed = |failure: Failure| Finding::new("cluster", false, failure.message(), failure.hints().join("; "));
    let mut connection = match Connection::open(globals) {
        Ok(connection) => connection,
        Err(failure) => return vec![failed(failure).at_worst_a_warning()],
    };
    // `ask` reports an error of this call.
    let account = connection.call_access(async |client| client.who_am_i(WhoAmIRequest {}).await).await.ok();
    let credential = connection.credential();
    let certificate_end = |pem| bellows_client::certificate_end_unix_ms(pem).unwrap_or(0);
    let own_end = certificate_end(&credential.certificate_pem);
    // A renewed account can outlast its certificate.
    let own = match account.as_ref().and_then(|account| Some((account, account.expires_unix_ms?))) {
        Some((account, end)) if end <= own_end => {
            check_validity("credential", end, &accounts::remedy(account)).at_worst_a_warning()
        }
        _ => check_validity(
            "credential",
            own_end,
            "get a new one from `bellows user add`, or copy a controller's credential.json",
        ),
    };
    let authority_end = certificate_end(&credential.authority_pem);
    let mut findings = vec![own, check_validity("authority", authority_end, "move the apps to a new cluster")];
    if let Some(own) = &account {
        findings.extend(accounts::check(&mut connection, own).await.unwrap_or_else(|failure| vec![failed(failure)]));
    }
    findings.extend(ask(&mut connection).await.unwrap_or_else(|failure| vec![failed(failure)]));
    findings
}

fn check_validity(name: &str, end_unix_ms: u64, remedy: &str) -> Finding {
    let left_ms = end_unix_ms.saturating_sub(now_unix_ms());
    Finding::new(
        name,
        left_ms >= EXPIRY_WARNING_MS,
        format!("it is valid for {} more days", left_ms / 86_400_000),
        remedy,
    )
}

async fn ask(connection: &mut Connection) -> Result<Vec<Finding>, Failure> {
    let state = connection.call(async |client| client.list_problems(ListProblemsRequest {}).await).await?;
    let seconds = state.clock_unix_ms.abs_diff(now_unix_ms()) / 1_000;
    let mut findings = Vec::new();
    if connection.credential().tenant.is_none() {
        findings.extend(check_servers(connection).await?);
        findings.extend(check_access(connection).await?);
    }
    findings.push(Finding::new(
        "leader's clock",
        seconds <= 5,
        format!("differs by {seconds} s"),
        "turn on time synchronisation on both servers",
    ));
    let failed =
        |one: ClusterProblem| Finding::new(&format!("{} {}", one.kind, one.name), false, one.cause, one.next_step);
    findings.extend(state.problems.into_iter().map(failed));
    findings.extend(state.warnings.into_iter().map(failed).map(Finding::at_worst_a_warning));
    Ok(findings)
}

async fn check_access(connection: &mut Connection) -> Result<Vec<Finding>, Failure> {
    let settings =
        connection.call(async |client| client.update_settings(UpdateSettingsRequest::default()).await).await?;
    let access = settings.access.unwrap_or_default();
    let is_required = access.require_metrics_token;
    let found = if is_required { "required" } else { "/metrics and /targets name all apps and nodes without one" };
    let remedy = "give Prometheus a token from `bellows api-token create prometheus --role viewer --action monitor`, \
                  then run `bellows settings add --require-metrics-token`";
    let mut findings = vec![Finding::new("metrics token", is_required, found, remedy)];
    let all = connection.call(async |client| client.list_registries(ListRegistriesRequest {}).await).await?.registries;
    for shared in all.iter().filter(|one| access.require_login && one.tenant.is_empty() && !one.username.is_empty()) {
        let remedy = "if it is one team's, log out without --tenant, and log in with it";
        findings.push(Finding::new(
            &format!("registry {}", shared.host),
            false,
            "all tenants can pull with its password",
            remedy,
        ));
    }
    Ok(findings.into_iter().map(Finding::at_worst_a_warning).collect())
}

async fn check_servers(connection: &mut Connection) -> Result<Vec<Finding>, Failure> {
    let members = requests::list_members(connection).await?.members;
    let nodes = connection.call(async |client| client.list_nodes(ListNodesRequest {}).await).await?.nodes;
    Ok(vec![
        Finding::new(
            "controllers",
            members.len() >= 3,
            members.len().to_string(),
            "three survive the loss of one: see `bellows token --controller`",
        )
        .at_worst_a_warning(),
        check_versions(&members, &nodes),
    ])
}

fn check_versions(members: &[Member], nodes: &[Node]) -> Finding {
    const MAX_NAMED: usize = 3;
    let members = members.iter().map(|member| (&*member.version, format!("m{}", member.id)));
    let nodes = nodes.iter().map(|node| (&*node.version, node.name.clone()));
    let mut by_version: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let all = members.chain(nodes).chain([(env!("CARGO_PKG_VERSION"), "this command".to_owned())]);
    // A server that has not answered has no version.
    for (version, name) in all.filter(|(version, _)| !version.is_empty()) {
        by_version.entry(version).or_default().push(name);
    }

    let are_equal = by_version.len() == 1;
    let describe = |(version, names): (&str, Vec<String>)| match names.len() {
        _ if are_equal => version.to_owned(),
        ..=MAX_NAMED => format!("{version} ({})", names.join(", ")),
        count => format!("{version} ({} and {} more)", names[..MAX_NAMED].join(", "), count - MAX_NAMED),
    };
    let found: Vec<String> = by_version.into_iter().map(describe).collect();
    let remedy = "finish the upgrade: first the controllers, then the agents, then the commands";
    Finding::new("versions", are_equal, found.join(", "), remedy).at_worst_a_warning()
}
