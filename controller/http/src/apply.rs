//! Applies app files.

use bellows_proto::operator as wire;
use bellows_proto::types::AppSpec;
use bellows_types::reason::count;
use bellows_views::{ChangeView, change, removal, unified_diff};
use schemars::JsonSchema;
use serde::Deserialize;
use tonic::Status;

use crate::apps::read_file;
use crate::bodies::{AppFileBody, JsonBody};
use crate::client::{ApiClient, retried};
use crate::error::{ApiError, ApiResult};
use crate::request::ApiRequest;

const MAX_PROBLEMS: usize = 100;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ApplyParameters {
    /// Fail with 409 if the app is at another generation. 0 means that it must not exist.
    expected_generation: Option<u64>,
    /// Run all checks, and only show what would change.
    #[serde(default)]
    dry_run: bool,
    /// Ask the registry again what the image's tag means.
    #[serde(default)]
    pull: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ProjectParameters {
    /// Run all checks, and only show what would change.
    #[serde(default)]
    dry_run: bool,
    /// Ask the registry again what each tag means.
    #[serde(default)]
    pull: bool,
    /// Also remove the apps of the same project that the file does not declare.
    #[serde(default)]
    prune: bool,
}

pub(crate) async fn one(call: ApiRequest<ApplyParameters, AppFileBody>) -> ApiResult<JsonBody<ChangeView>> {
    let ApiRequest {
        client,
        path,
        query: ApplyParameters { expected_generation, dry_run, pull },
        body,
        idempotency_key,
    } = call;
    let several =
        |_| ApiError::usage(format!("the body has several apps; POST it to /api/v1/tenants/{}/apps", path.tenant));
    let [spec] = parse(&client, body, &path.tenant).await?.try_into().map_err(several)?;
    if spec.name != path.app {
        return Err(ApiError::usage(format!("the body names the app {}, but the URL names {}", spec.name, path.app)));
    }
    let apps = vec![wire::AppToApply { spec: Some(spec), expected_generation }];
    let mut changes =
        apply(&client, wire::ApplyAppsRequest { apps, idempotency_key, dry_run, pull, ..Default::default() }).await?;
    Ok(JsonBody(changes.pop().ok_or_else(|| Status::internal("the leader has named no app"))?))
}

pub(crate) async fn several(call: ApiRequest<ProjectParameters, AppFileBody>) -> ApiResult<JsonBody<Vec<ChangeView>>> {
    let ApiRequest { client, path, query: ProjectParameters { dry_run, pull, prune }, body, idempotency_key } = call;
    let specs = parse(&client, body, &path.tenant).await?;
    let apps = specs.into_iter().map(|spec| wire::AppToApply { spec: Some(spec), expected_generation: None }).collect();
    apply(&client, wire::ApplyAppsRequest { apps, idempotency_key, dry_run, pull, prune, ..Default::default() })
        .await
        .map(JsonBody)
}

async fn parse(client: &ApiClient, AppFileBody(text): AppFileBody, tenant: &str) -> ApiResult<Vec<AppSpec>> {
    let default_tenant = tenant.to_owned();
    let parsed = client.in_background(move || bellows_appfile::parse_received("body", &text, &default_tenant)).await?;
    let specs = parsed.map_err(|mut problems| {
        let message =
            format!("the body has {}; nothing was applied", count(problems.len() as u64, "mistake", "mistakes"));
        problems.truncate(MAX_PROBLEMS);
        ApiError::usage(message).with_problems(problems)
    })?;
    match specs.iter().find(|spec| spec.tenant != tenant) {
        Some(spec) => Err(ApiError::usage(format!(
            "app {} names the tenant {}, but the URL names {tenant}",
            spec.name, spec.tenant
        ))),
        None => Ok(specs),
    }
}

async fn apply(client: &ApiClient, request: wire::ApplyAppsRequest) -> ApiResult<Vec<ChangeView>> {
    let specs: Vec<_> = request.apps.iter().filter_map(|app| app.spec.as_ref()).collect();
    let response = retried(|| async { client.operator().apply_apps(request.clone()).await }).await?;
    let mut changes = Vec::new();
    for (spec, mut applied) in specs.into_iter().zip(response.apps) {
        let mut diff = request.dry_run.then(String::new);
        if let Some(completed) = applied.spec.take() {
            let before =
                if applied.generation > 0 { read_file(client, &spec.tenant, &spec.name).await? } else { String::new() };
            diff = Some(
                client
                    .in_background(move || {
                        unified_diff(&completed.name, &before, &bellows_appfile::to_app_file(&completed))
                    })
                    .await?,
            );
        }
        applied.changed |= diff.as_ref().is_some_and(|diff| !diff.is_empty());
        changes.push(ChangeView { dry_run: request.dry_run, diff, ..change(applied, &spec.tenant, &spec.name) });
    }
    changes.extend(response.pruned.iter().filter_map(|app| removal(app, request.dry_run)));
    Ok(changes)
}
