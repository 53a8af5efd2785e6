//! Admits changes of secrets. The caller has sealed the value, so the core never sees it.

use bellows_types::AppSpec;

use super::{AdmittedAction, AdmittedRequest, start};
use crate::context::ClusterView;
use crate::model::command::{Change, OperationStart, Outcome, Refusal};
use crate::model::operations::Work;
use crate::model::{SealedSecret, split_key};

/// Without a value, the newest version is released to apps that lack it.
pub(super) fn set(
    view: &ClusterView<'_>,
    key: String,
    value: Option<SealedSecret>,
    fits_variable: bool,
) -> Result<AdmittedRequest, Refusal> {
    if !fits_variable {
        view.model.secret_users(&key).try_for_each(|app| require_file(&key, &app.current.spec))?;
    }
    if value.is_none() && view.model.apps_behind_secret(&key).next().is_none() {
        return Ok(AdmittedAction::Answer(Outcome::Done).into());
    }
    if value.is_some() && view.model.secret_users(&key).next().is_none() {
        return Ok(Change::SetSecret { key, value }.into());
    }
    let with = value.map(|value| Change::SetSecret { key: key.clone(), value: Some(value) });
    Ok(OperationStart { with, ..start(view, Work::SecretRollout(key)) }.into())
}

pub(super) fn remove(view: &ClusterView<'_>, key: String) -> Result<Change, Refusal> {
    view.model.check_secret_removal(&key).map(|()| Change::RemoveSecret { key })
}

/// Refuses a value that cannot be a variable, if the app wants it as one.
pub(super) fn require_file(key: &str, spec: &AppSpec) -> Result<(), Refusal> {
    let name = split_key(key).1;
    if spec.secrets().any(|(mount, _)| mount.name == name && !mount.env.is_empty()) {
        return Err(not_a_variable("value", name, &spec.name));
    }
    Ok(())
}

pub(super) fn not_a_variable(field: &str, secret: &str, app: &str) -> Refusal {
    Refusal::BadSpec(format!(
        "{field}: secret {secret} is binary or larger than 32 KiB, but app {app} wants it as a variable; remove `env` to mount it as a file"
    ))
}
