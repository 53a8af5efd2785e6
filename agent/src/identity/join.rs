//! Joins the cluster, once in a node's life.

use std::path::Path;
use std::time::Duration;

use bellows_client::{
    DialError, JoinToken, TokenError, cause, connect, is_certificate_error, join_endpoint, leader_address,
};
use bellows_proto::PROTOCOL;
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{JoinRequest, JoinResponse};
use rcgen::KeyPair;
use tonic::{Code, Status};

use super::{NodeIdentity, certificate_request, machine_id};
use crate::backoff::Backoff;
use crate::config::AgentConfig;
use crate::state_dir::{StateError, read_if_exists, replace_file};

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "this server has not joined a cluster yet and needs a token: print one with `bellows token` on a controller and pass it with --token"
    )]
    NoToken,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error("cannot create this node's key or certificate request")]
    Key(#[source] rcgen::Error),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("controller {address} rejected the join: {message}")]
    Refused { address: String, message: String },
    #[error(
        "controller {address} belongs to another cluster than the token: use an address of the token's cluster, or a token of this one"
    )]
    OtherCluster { address: String },
    #[error(
        "no controller was reachable within {timeout:?}. The last attempt was {address}: {cause}. Check that a controller runs there, the address, and firewalls"
    )]
    Unreachable { address: String, timeout: Duration, cause: String },
}

/// Returns the stored identity, or joins with the token.
pub(crate) async fn join(config: &AgentConfig, dir: &Path) -> Result<NodeIdentity, JoinError> {
    if let Some(identity) = NodeIdentity::load(dir)? {
        return Ok(identity);
    }
    let token: JoinToken = config.token.as_deref().ok_or(JoinError::NoToken)?.parse()?;
    let (machine, key) = (machine_id(dir)?, key(dir)?);
    let request = request(config, &token, &machine, &key)?;
    let response = request_join(config, &token, request).await?;
    let identity = NodeIdentity {
        machine,
        node: response.node,
        name: Some(config.name.clone()),
        range: response.range.parse().ok(),
        key_pem: key.serialize_pem(),
        certificate_pem: tokio::sync::watch::Sender::new(response.certificate_pem),
        authority_pem: response.authority_pem,
    };
    identity.store(dir)?;
    tracing::info!(node = identity.node, cluster = response.cluster, name = config.name, "joined the cluster");
    Ok(identity)
}

/// Returns the node's key. It is stored before the join, so that a join whose response was lost can be repeated.
fn key(dir: &Path) -> Result<KeyPair, JoinError> {
    let path = dir.join("key.pem");
    if let Some(pem) = read_if_exists(&path)? {
        return KeyPair::from_pem(&pem).map_err(JoinError::Key);
    }
    let key = KeyPair::generate().map_err(JoinError::Key)?;
    replace_file(&path, key.serialize_pem().as_bytes(), 0o600)?;
    Ok(key)
}

fn request(config: &AgentConfig, token: &JoinToken, machine: &str, key: &KeyPair) -> Result<JoinRequest, JoinError> {
    Ok(JoinRequest {
        token: token.secret.clone(),
        name: config.name.clone(),
        machine: machine.to_owned(),
        labels: config.labels.clone().into_iter().collect(),
        certificate_request_der: certificate_request(key).map_err(JoinError::Key)?,
        protocol: PROTOCOL,
        renews_certificate: true,
        used_ranges: crate::node::subnet::used_candidates()?,
    })
}

/// Tries one controller after another until one accepts or the time is over. A rejection is final.
async fn request_join(
    config: &AgentConfig,
    token: &JoinToken,
    request: JoinRequest,
) -> Result<JoinResponse, JoinError> {
    let deadline = tokio::time::Instant::now() + config.join_timeout;
    let mut warned = false;
    let mut backoff = Backoff::default();
    let mut addresses = config.controllers.iter().cycle().cloned();
    let mut address = addresses.next().ok_or(DialError::NoAddress)?;
    loop {
        let status = match request_join_from(&address, token, request.clone()).await? {
            Ok(response) => return Ok(response),
            Err(status) => status,
        };
        let leader = leader_address(&status);
        match status.code() {
            _ if leader.is_some() => {}
            Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled => {}
            _ => return Err(JoinError::Refused { address, message: status.message().to_owned() }),
        }
        if tokio::time::Instant::now() >= deadline {
            let (timeout, cause) = (config.join_timeout, status.message().to_owned());
            return Err(JoinError::Unreachable { address, timeout, cause });
        }
        if !std::mem::replace(&mut warned, true) {
            tracing::warn!(%address, cause = status.message(), "cannot join yet; retrying for {:?}", config.join_timeout);
        }
        tracing::debug!(%address, %status, "cannot join yet");
        tokio::time::sleep(backoff.next_delay()).await;
        address = leader.or_else(|| addresses.next()).ok_or(DialError::NoAddress)?;
    }
}

async fn request_join_from(
    address: &str,
    token: &JoinToken,
    request: JoinRequest,
) -> Result<Result<JoinResponse, Status>, JoinError> {
    let channel = match connect(&join_endpoint(address, token)?).await {
        Ok(channel) => channel,
        Err(source) if is_certificate_error(&source) => {
            return Err(JoinError::OtherCluster { address: address.to_owned() });
        }
        Err(status) => return Ok(Err(Status::unavailable(cause(&status)))),
    };
    Ok(NodesClient::new(channel).join(request).await.map(tonic::Response::into_inner))
}
