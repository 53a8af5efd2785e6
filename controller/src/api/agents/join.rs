//! Adds a server to the cluster. The call has no certificate: a join token authorises it.

use bellows_core::input::{Request, Requester};
use bellows_core::model::access::AccessChange;
use bellows_core::model::command::Outcome;
use bellows_proto::node as wire;
use bellows_types::wire::{InvalidField, check_text};
use bellows_types::{ClusterRange, error_chain};
use tonic::Status;

use crate::auth::hash_secret;
use crate::clock::wall_clock;
use crate::convert::check_labels;
use crate::driver::Query;
use crate::services::Services;
use crate::status::accepted;

/// Length limit of a DNS label.
const MAX_NAME_BYTES: usize = 63;
/// Agents use random identities of 32 hexadecimal digits.
const MAX_MACHINE_BYTES: usize = 128;
/// A secret has 32 digits.
const MAX_TOKEN_BYTES: usize = 256;

/// Validates everything before the node is committed, so that a rejected request changes nothing.
pub(crate) async fn join(services: &Services, request: wire::JoinRequest) -> Result<wire::JoinResponse, Status> {
    check_protocol(request.protocol)?;
    check_name(&request.name)?;
    check_text("machine", &request.machine, MAX_MACHINE_BYTES)?;
    if request.machine.is_empty() {
        return Err(InvalidField::new("machine", "is empty").into());
    }
    check_labels("labels", &request.labels)?;
    let hash = check_token(services, &request.token).await?;
    let key = services.identity.authority.check_request(&request.certificate_request_der);
    let key = key.map_err(|error| Status::invalid_argument(error_chain(&error)))?;
    let wire::JoinRequest { name, machine, labels, .. } = request.clone();
    let change = match services.driver.access().state.single_use_tokens.contains_key(&hash) {
        true => AccessChange::JoinOnce { hash, name, machine, labels }.into(),
        false => Request::Join { name, machine, labels },
    };
    let by = Requester::Joining(format!("join of {}", request.name));
    let Outcome::Node { node } = accepted(services.driver.request(by.clone(), "", change).await?)? else {
        return Err(Status::internal("unexpected result of a join; please report this defect"));
    };
    let certificate = services.identity.authority.node(node, &key, wall_clock(), services.certificate_life);
    let certificate_pem = certificate.map_err(|error| Status::internal(error_chain(&error)))?;
    let cluster = services.driver.membership(node).await?;
    tracing::info!(%node, name = request.name, "a node joined");
    let authority_pem = services.identity.authority.certificate_pem().to_owned();
    let range = cluster_range(services, by, &request.used_ranges).await?;
    let range = range.map(|range| range.to_string()).unwrap_or_default();
    Ok(wire::JoinResponse { node: node.0, certificate_pem, authority_pem, cluster, range })
}

/// Returns the cluster's address range. The first call chooses one that is free on this server and on the joining one.
async fn cluster_range(services: &Services, by: Requester, used: &[String]) -> Result<Option<ClusterRange>, Status> {
    let chosen = || services.driver.read(|core| core.model().range);
    if let Some(range) = chosen().await? {
        return Ok(Some(range));
    }
    let routes = std::fs::read_to_string(ClusterRange::ROUTES_FILE).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read this server's routes; the address range is chosen without them");
        String::new()
    });
    let is_free = |range: &ClusterRange| !range.is_routed(&routes) && !used.contains(&range.to_string());
    let Some(range) = services.range.or_else(|| ClusterRange::candidates().find(is_free)) else { return Ok(None) };
    accepted(services.driver.request(by, "", Request::ChooseRange(range)).await?)?;
    // Another join may have been faster.
    chosen().await
}

pub(crate) fn check_protocol(protocol: u32) -> Result<(), Status> {
    let known = bellows_proto::PROTOCOL;
    if protocol == known {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "protocol: the agent uses protocol {protocol}, this controller {known}; install the same version of Bellows on both"
    )))
}

/// Accepts names that can be part of a host name.
pub(crate) fn check_name(name: &str) -> Result<(), Status> {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.');
    let valid = !name.is_empty() && name.len() <= MAX_NAME_BYTES && name.bytes().all(allowed);
    match valid && !name.starts_with(['-', '.']) && !name.ends_with(['-', '.']) {
        true => Ok(()),
        false => Err(InvalidField::new(
            "name",
            format!("use 1 to {MAX_NAME_BYTES} of a-z, 0-9, `-` and `.`, beginning and ending with a letter or digit"),
        )
        .into()),
    }
}

/// Returns the token's hash.
async fn check_token(services: &Services, token: &str) -> Result<String, Status> {
    check_text("token", token, MAX_TOKEN_BYTES)?;
    let hash = hash_secret(token);
    match services.driver.query(|reply| Query::IsTokenValid { hash: hash.clone(), reply }).await? {
        true => Ok(hash),
        false => Err(Status::unauthenticated(
            "the join token is wrong or has expired, or was revoked; create a new one with `bellows token`",
        )),
    }
}
