//! Checks of the cluster that the credential belongs to.

use std::collections::BTreeSet;

use bellows_proto::operator::{ListMembersRequest, ListNodesRequest, ListProblemsRequest};

use super::Finding;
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
    let credential = connection.credential();
    let certificates = [
        ("credential", &credential.certificate_pem, "restart a controller, and copy its new credential.json"),
        ("authority", &credential.authority_pem, "move the apps to a new cluster"),
    ];
    let mut findings = Vec::from(certificates.map(|(name, pem, remedy)| {
        let days = bellows_client::certificate_end_unix_ms(pem).unwrap_or(0).saturating_sub(now_unix_ms()) / 86_400_000;
        Finding::new(name, days >= 21, format!("its certificate is valid for {days} more days"), remedy)
    }));
    findings.extend(ask(&mut connection).await.unwrap_or_else(|failure| vec![failed(failure)]));
    findings
}

async fn ask(connection: &mut Connection) -> Result<Vec<Finding>, Failure> {
    let members = connection.call(async |client| client.list_members(ListMembersRequest {}).await).await?.members;
    let nodes = connection.call(async |client| client.list_nodes(ListNodesRequest {}).await).await?.nodes;
    let state = connection.call(async |client| client.list_problems(ListProblemsRequest {}).await).await?;
    let seconds = state.clock_unix_ms.abs_diff(now_unix_ms()) / 1_000;
    let versions = members
        .iter()
        .map(|one| &*one.version)
        .chain(nodes.iter().map(|one| &*one.version))
        .chain([env!("CARGO_PKG_VERSION")]);
    let versions = Vec::from_iter(versions.filter(|version| !version.is_empty()).collect::<BTreeSet<_>>());
    let mut findings = vec![
        Finding::new(
            "controllers",
            members.len() >= 3,
            members.len().to_string(),
            "three survive the loss of one: see `bellows token --controller`",
        )
        .at_worst_a_warning(),
        Finding::new("versions", versions.len() == 1, versions.join(", "), "finish the upgrade").at_worst_a_warning(),
        Finding::new(
            "leader's clock",
            seconds <= 5,
            format!("differs by {seconds} s"),
            "turn on time synchronisation on both servers",
        ),
    ];
    findings.extend(
        state
            .problems
            .into_iter()
            .map(|one| Finding::new(&format!("{} {}", one.kind, one.name), false, one.cause, one.next_step)),
    );
    Ok(findings)
}
