//! Joins the cluster of other controllers, once in a member's life.

use std::time::{Duration, Instant};

use bellows_client::{JoinToken, connect_any, is_certificate_error, is_unanswered, join_endpoint};
use bellows_core::model::SealedSecret;
use bellows_proto::node::JoinMemberRequest;
use bellows_proto::node::nodes_client::NodesClient;
use bellows_types::error_chain;
use rcgen::CertificateParams;
use tonic::Status;

use crate::auth::Authority;
use crate::cluster_key::ClusterKey;
use crate::config::ControllerConfig;
use crate::error::StartError;
use crate::identity::{self, member_key};
use crate::state_dir::CLUSTER_KEY;

/// Controllers that start at the same time as this one are ready within seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Asks to become a member at `address`, and stores the identity.
pub(crate) async fn join(config: &ControllerConfig, address: String) -> Result<(), StartError> {
    let invalid = |error: &dyn std::error::Error| failed(config, error_chain(error));
    let no_token = || failed(config, "pass a token from `bellows token --controller` with --token".to_owned());
    let token: JoinToken = config.token.as_deref().ok_or_else(no_token)?.parse().map_err(|error| invalid(&error))?;
    let endpoints: Result<Vec<_>, _> = config.join.iter().map(|address| join_endpoint(address, &token)).collect();
    let endpoints = endpoints.map_err(|error| invalid(&error))?;
    let proof =
        CertificateParams::default().serialize_request(&member_key(&config.state)?).map_err(|error| invalid(&error))?;
    let request = JoinMemberRequest {
        token: token.secret,
        certificate_request_der: proof.der().to_vec(),
        address,
        feature_level: config.feature_level,
    };
    let started = Instant::now();
    let joined = loop {
        match async { NodesClient::new(connect_any(&endpoints).await?.1).join_member(request.clone()).await }.await {
            Ok(response) => break response.into_inner(),
            Err(status) if is_unanswered(&status) && !is_certificate_error(&status) && started.elapsed() < TIMEOUT => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(status) => return Err(failed(config, explain(&status))),
        }
    };
    ClusterKey::create(&config.state.join(CLUSTER_KEY), &joined.cluster_keys)?;
    tracing::info!(member = joined.id, "joined the cluster");
    identity::save(&config.state, joined.id, joined.group, &SealedSecret(joined.sealed_authority))
}

/// Refuses to serve another cluster than the one that the operator asked to join.
pub(crate) fn check_same_cluster(config: &ControllerConfig, authority: &Authority) -> Result<(), StartError> {
    match config.token.as_deref().filter(|_| !config.join.is_empty()).and_then(|token| token.parse::<JoinToken>().ok())
    {
        Some(token) if hex::encode(token.fingerprint) != authority.fingerprint() => {
            let state = config.state.display();
            Err(failed(
                config,
                format!("{state} has the state of another cluster; choose an empty directory with --state"),
            ))
        }
        _ => Ok(()),
    }
}

fn explain(status: &Status) -> String {
    if is_certificate_error(status) {
        "it belongs to another cluster than the token; check both".to_owned()
    } else if is_unanswered(status) {
        format!("{}; check the address and firewalls", status.message())
    } else {
        status.message().to_owned()
    }
}

fn failed(config: &ControllerConfig, reason: String) -> StartError {
    StartError::Join { address: config.join.join(", "), reason }
}
