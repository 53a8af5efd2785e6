//! Applies a project to a cluster at feature level 11, which cannot store secrets and apps in one step.

use std::collections::BTreeMap;

use bellows_appfile::compose::ProjectSecret;
use bellows_proto::operator::{ApplyAppsRequest, Secret, SetSecretRequest};
use bellows_proto::types::app_spec::Scale;
use bellows_proto::types::certificate_source::Source;
use bellows_proto::types::{AppSpec, Metric, metric};

use super::apply_project::explain_denial;
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

/// Stores the project's secrets and returns the request to send. For a dry run, that request does without the new secrets.
pub async fn store_secrets_first(
    connection: &mut Connection,
    request: ApplyAppsRequest,
    secrets: &[ProjectSecret],
    stored: Vec<Secret>,
    globals: &Globals,
) -> Result<ApplyAppsRequest, Failure> {
    let tenant = &globals.tenant;
    let versions: BTreeMap<_, _> = stored.into_iter().map(|secret| (secret.name, secret.version)).collect();
    let mut trial = ApplyAppsRequest { dry_run: true, idempotency_key: String::new(), ..request.clone() };
    for name in secrets.iter().map(|secret| &secret.name).filter(|name| !versions.contains_key(*name)) {
        trial.apps.iter_mut().filter_map(|app| app.spec.as_mut()).for_each(|spec| leave_out(spec, name));
    }
    if request.dry_run {
        if !globals.json() {
            output::message!(
                "note: the values of secrets are not compared; `bellows apply` stores those that are new or changed"
            );
        }
        return Ok(trial);
    }
    // A changed secret restarts its apps, which must not happen for a project that is then refused.
    let planned = connection.call(async |client| client.apply_apps(trial.clone()).await).await?.apps;
    // For an app that changes, the controller has just checked that no data is lost.
    let mut unchanged_users = BTreeMap::<&str, Vec<String>>::new();
    for spec in request.apps.iter().zip(planned).filter(|(_, plan)| !plan.changed).flat_map(|(app, _)| &app.spec) {
        for mount in spec.mounts.iter().flat_map(|mounts| &mounts.secrets).filter(|mount| mount.signal.is_empty()) {
            unchanged_users
                .entry(&mount.name)
                .or_default()
                .extend(spec.image_volumes.is_some().then(|| spec.name.clone()));
        }
    }
    for secret in secrets {
        let keep_files_of = unchanged_users.remove(&*secret.name).unwrap_or_default();
        let set = SetSecretRequest {
            tenant: tenant.clone(),
            name: secret.name.clone(),
            value: secret.value.clone(),
            keep_files_of,
        };
        let stored =
            connection.call(async |client| client.set_secret(set.clone()).await).await.map_err(explain_denial)?;
        if versions.get(&stored.name) != Some(&stored.version) && !globals.json() {
            output::message!("secret {} is at version {}", stored.name, stored.version);
        }
    }
    Ok(request)
}

/// The controller refuses a secret that does not exist. A label takes its place, so that the difference still shows it.
fn leave_out(spec: &mut AppSpec, name: &str) {
    let before = spec.clone();
    spec.mounts.iter_mut().for_each(|mounts| mounts.secrets.retain(|secret| secret.name != name));
    for route in &mut spec.routes {
        route
            .certificate
            .take_if(|certificate| matches!(&certificate.source, Some(Source::Secret(secret)) if secret == name));
    }
    if let Some(Scale::Elastic(policy)) = &mut spec.scale {
        policy.metrics.iter_mut().for_each(|metric| leave_out_of_metric(metric, name));
    }
    if *spec != before {
        spec.labels.insert(format!("new-secret/{name}"), "not stored yet".to_owned());
    }
}

fn leave_out_of_metric(metric: &mut Metric, name: &str) {
    let options = match &mut metric.source {
        Some(metric::Source::Redis(source)) => &mut source.options,
        Some(metric::Source::Prometheus(source)) => &mut source.options,
        Some(metric::Source::Http(source)) => &mut source.options,
        Some(metric::Source::Pushed(_)) | None => return,
    };
    let secrets =
        options.iter_mut().flat_map(|all| [&mut all.password_secret, &mut all.token_secret, &mut all.ca_secret]);
    secrets.filter(|secret| secret.as_str() == name).for_each(String::clear);
}
