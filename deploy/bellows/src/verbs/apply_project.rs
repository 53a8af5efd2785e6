//! What `bellows apply` does for a Compose project besides sending its apps.

use std::collections::BTreeMap;

use bellows_proto::operator::{ApplyAppsRequest, SetSecretRequest, TenantRequest};
use bellows_proto::types::app_spec::Scale;
use bellows_proto::types::certificate_source::Source;
use bellows_proto::types::{AppSpec, Metric, metric};

use crate::appfile::{ProjectExtras, note_text};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::output::views::ChangeView;

/// Stores the project's secrets and returns the request to send. For a dry run, that request does without the new secrets.
pub async fn with_secrets(
    connection: &mut Connection,
    request: ApplyAppsRequest,
    ProjectExtras { secrets, .. }: &ProjectExtras,
    globals: &Globals,
) -> Result<ApplyAppsRequest, Failure> {
    if secrets.is_empty() {
        return Ok(request);
    }
    let tenant = &globals.tenant;
    let stored = connection.call(async |client| client.list_secrets(TenantRequest { tenant: tenant.clone() }).await);
    let stored = stored.await.map_err(explain_denial)?;
    let versions: BTreeMap<_, _> = stored.secrets.into_iter().map(|secret| (secret.name, secret.version)).collect();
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

fn explain_denial(failure: Failure) -> Failure {
    match failure.is_denied {
        true => failure
            .hint("`apply` stores the `secrets` of a Compose project, so a token for it also needs the action secrets"),
        false => failure,
    }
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

/// JSON output has no text on stderr, so the first app carries the project's notes.
pub fn add_notes(changes: &mut [ChangeView], extras: &ProjectExtras) {
    if let Some(first) = changes.first_mut().filter(|_| !extras.notes.is_empty()) {
        let lines: Vec<_> = first.notice.take().into_iter().chain(extras.notes.iter().map(note_text)).collect();
        first.notice = Some(lines.join("\n"));
    }
}
