//! Requests to a controller that several commands make, through the public API.

use std::time::Duration;

use bellows_proto::operator as wire;
use tokio_stream::StreamExt;

use crate::connection::{self, Connection};
use crate::failure::{Failure, FailureKind};

/// How often nodes are listed during startup. There is no event for a node's first report.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Together three times as long as a new leader waits for its nodes.
const REPORT_POLLS: u32 = 120;
/// Agents that run find a new leader within this many.
const QUIET_REPORT_POLLS: u32 = 8;
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until all these nodes are up.
pub async fn nodes_up(connection: &mut Connection, names: &[String]) -> Result<(), Failure> {
    loop {
        let nodes = connection.call(async |client| client.list_nodes(wire::ListNodesRequest {}).await).await?.nodes;
        let up = nodes.iter().filter(|node| node.liveness() == wire::node::Liveness::Up);
        if up.filter(|node| names.contains(&node.name)).count() == names.len() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Lists replicas. While a new leader may miss some, waits until the list `is_enough`.
pub async fn list_replicas(
    connection: &mut Connection,
    request: wire::ListReplicasRequest,
    is_enough: impl Fn(&[wire::Replica]) -> bool,
) -> Result<Vec<wire::Replica>, Failure> {
    for poll in 0..REPORT_POLLS {
        let list = connection.call(async |client| client.list_replicas(request.clone()).await).await?;
        if !list.incomplete || is_enough(&list.replicas) {
            return Ok(list.replicas);
        }
        if poll == QUIET_REPORT_POLLS {
            crate::message!(
                "warning: some nodes have not reported to the new leader (`bellows nodes`); their replicas are left out unless they do"
            );
        }
        tokio::time::sleep(REPORT_POLL_INTERVAL).await;
    }
    Err(Failure::new(
        FailureKind::Unreachable,
        "the leader keeps changing before all nodes have reported their replicas",
    )
    .hint("check `bellows member ls` and `bellows nodes`"))
}

/// Removes the nodes of an earlier start that are not in `names`.
pub async fn remove_other_nodes(connection: &mut Connection, names: &[String]) -> Result<(), Failure> {
    let nodes = connection.call(async |client| client.list_nodes(wire::ListNodesRequest {}).await).await?.nodes;
    for node in nodes.into_iter().filter(|node| !names.contains(&node.name)) {
        let request = wire::RemoveNodeRequest { node: node.name, ..Default::default() };
        connection.call(async |client| client.remove_node(request.clone()).await).await?;
    }
    Ok(())
}

pub async fn register_image(connection: &mut Connection, name: &str, digest: &str) -> Result<(), Failure> {
    let request = wire::RegisterImageRequest {
        tenant: connection.named_tenant(),
        name: name.to_owned(),
        digest: digest.to_owned(),
        other_digests: Vec::new(),
    };
    connection.call(async |client| client.register_image(request.clone()).await).await.map(drop)
}

/// Applies an app and waits until it has settled.
pub async fn apply_and_wait(connection: &mut Connection, spec: bellows_proto::types::AppSpec) -> Result<(), Failure> {
    let (tenant, app) = (spec.tenant.clone(), spec.name.clone());
    let request =
        wire::ApplyRequest { spec: Some(spec), idempotency_key: connection::idempotency_key(), ..Default::default() };
    let changed = connection.call(async |client| client.apply(request.clone()).await).await?;
    until_settled(connection, tenant, app, changed.generation).await
}

/// Waits until all wanted replicas are ready and no others are running.
pub async fn until_settled(
    connection: &mut Connection,
    tenant: String,
    app: String,
    generation: u64,
) -> Result<(), Failure> {
    let request = wire::AwaitRequest { tenant, app, generation, ..Default::default() };
    let mut progress = connection.call(async |client| client.r#await(request.clone()).await).await?;
    while let Some(step) = progress.next().await {
        if step.map_err(|status| connection::failure(&status))?.settled {
            return Ok(());
        }
    }
    Err(Failure::failed("the controller stopped before the app had settled"))
}

pub async fn member_token(
    connection: &mut Connection,
    request: bellows_proto::operator::CreateMemberTokenRequest,
) -> Result<bellows_proto::operator::CreateTokenResponse, Failure> {
    connection.call(async |client| client.create_member_token(request).await).await
}

pub async fn list_members(connection: &mut Connection) -> Result<wire::ListMembersResponse, Failure> {
    connection.call(async |client| client.list_members(wire::ListMembersRequest {}).await).await
}
