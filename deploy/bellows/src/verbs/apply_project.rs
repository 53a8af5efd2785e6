//! What `bellows apply` does for a Compose project besides sending its apps.

use bellows_appfile::compose::ProjectSecret;
use bellows_proto::operator::{ApplyAppsRequest, Secret, SetSecretRequest, TenantRequest};
use bellows_proto::types::AppSpec;
use bellows_types::feature_level;

use super::migrate;
use crate::appfile::{ProjectExtras, note_text};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::output::views::{ChangeView, unified_diff};

/// Adds the project's secrets to the request.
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
    if stored.feature_level <= feature_level::PREVIOUS {
        return migrate::store_secrets_first(connection, request, secrets, stored.secrets, globals).await;
    }
    let convert = |secret: &ProjectSecret| SetSecretRequest {
        tenant: tenant.clone(),
        name: secret.name.clone(),
        value: secret.value.clone(),
        ..Default::default()
    };
    Ok(ApplyAppsRequest { secrets: secrets.iter().map(convert).collect(), ..request })
}

pub fn explain_denial(failure: Failure) -> Failure {
    match failure.is_denied {
        true => failure
            .hint("`apply` stores the `secrets` of a Compose project, so a token for it also needs the action secrets"),
        false => failure,
    }
}

/// Reports the secrets that get a new value. A dry run shows each in the diff of the first app that mounts it.
pub fn report_secrets(changes: &mut [ChangeView], specs: &[AppSpec], secrets: &[Secret], globals: &Globals) {
    for Secret { name, version, .. } in secrets {
        let mounts = |spec: &AppSpec| spec.mounts.iter().flat_map(|all| &all.secrets).any(|mount| mount.name == *name);
        match changes.get_mut(specs.iter().position(mounts).unwrap_or_default()) {
            Some(ChangeView { diff: Some(diff), changed, .. }) => {
                diff.push_str(&unified_diff(&format!("secret/{name}"), "", "(a new value)\n"));
                *changed = true;
            }
            _ if !globals.json() => output::message!("secret {name} is at version {version}"),
            _ => {}
        }
    }
}

/// JSON output has no text on stderr, so the first app carries the project's notes.
pub fn add_notes(changes: &mut [ChangeView], extras: &ProjectExtras) {
    if let Some(first) = changes.first_mut().filter(|_| !extras.notes.is_empty()) {
        let lines: Vec<_> = first.notice.take().into_iter().chain(extras.notes.iter().map(note_text)).collect();
        first.notice = Some(lines.join("\n"));
    }
}
