//! Shows, scales and removes one app.

use bellows_proto::operator as wire;
use bellows_types::app::bounds::{OVERRIDE_MS, REPLICAS};
use bellows_views::{AppView, ChangeView, MetricView, change, current_file};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::bodies::JsonBody;
use crate::client::{ApiClient, retried};
use crate::error::{ApiError, ApiResult};
use crate::request::{ApiRequest, NoParameters};

#[derive(Serialize, JsonSchema)]
pub(crate) struct AppWithFile {
    #[serde(flatten)]
    state: AppView,
    /// The app as YAML that can be edited and applied.
    file: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct WriteParameters {
    /// Fail with 409 if the app is at another generation.
    expected_generation: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ScaleBody {
    #[schemars(range(max = REPLICAS.max))]
    replicas: u32,
    /// Override the app's policy for this time. An app with a policy needs it.
    #[schemars(range(min = OVERRIDE_MS.min, max = OVERRIDE_MS.max))]
    for_ms: Option<u64>,
    /// As in the URL.
    expected_generation: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct MetricBody {
    #[schemars(range(min = 0))]
    value: f64,
}

pub(crate) async fn get(ApiRequest { client, path, .. }: ApiRequest) -> ApiResult<JsonBody<AppWithFile>> {
    let request = wire::ListAppsRequest { tenant: path.tenant, app: path.app };
    let apps = retried(|| async { client.operator().list_apps(request.clone()).await }).await?.apps;
    let removed = || ApiError::not_found(format!("app {} was removed", request.app));
    let app = apps.into_iter().find(|app| !app.removing).ok_or_else(removed)?;
    // The file is read second. After a change between the calls, a write that expects this generation fails.
    Ok(JsonBody(AppWithFile { file: read_file(&client, &request.tenant, &request.app).await?, state: app.into() }))
}

pub(crate) async fn read_file(client: &ApiClient, tenant: &str, app: &str) -> ApiResult<String> {
    let request = wire::ListRevisionsRequest { tenant: tenant.to_owned(), app: app.to_owned() };
    Ok(current_file(&retried(|| async { client.operator().list_revisions(request.clone()).await }).await?))
}

pub(crate) async fn remove(call: ApiRequest<WriteParameters>) -> ApiResult<JsonBody<ChangeView>> {
    let ApiRequest { client, path, query: WriteParameters { expected_generation }, idempotency_key, .. } = call;
    let request = wire::RemoveAppRequest { tenant: path.tenant, app: path.app, idempotency_key, expected_generation };
    let changed = retried(|| async { client.operator().remove_app(request.clone()).await }).await?;
    Ok(JsonBody(change(changed, &request.tenant, &request.app)))
}

pub(crate) async fn scale(call: ApiRequest<WriteParameters, JsonBody<ScaleBody>>) -> ApiResult<JsonBody<ChangeView>> {
    let JsonBody(ScaleBody { replicas, for_ms, expected_generation }) = call.body;
    let mistake = match (for_ms, expected_generation.zip(call.query.expected_generation)) {
        (Some(length), _) if !OVERRIDE_MS.contains(length) => "`for_ms` must be between 1 second and 31 days",
        (_, Some((in_body, in_url))) if in_body != in_url => {
            "the body and the URL differ in `expected_generation`; keep one"
        }
        _ => {
            return send_scale(
                call,
                wire::ScaleRequest { replicas, for_ms: for_ms.unwrap_or(0), expected_generation, ..Default::default() },
            )
            .await;
        }
    };
    Err(ApiError::usage(mistake))
}

pub(crate) async fn resume(call: ApiRequest<WriteParameters>) -> ApiResult<JsonBody<ChangeView>> {
    send_scale(call, wire::ScaleRequest { resume: true, ..Default::default() }).await
}

async fn send_scale<B>(
    call: ApiRequest<WriteParameters, B>,
    request: wire::ScaleRequest,
) -> ApiResult<JsonBody<ChangeView>> {
    let ApiRequest { client, path, query, idempotency_key, .. } = call;
    let expected_generation = request.expected_generation.or(query.expected_generation);
    let request =
        wire::ScaleRequest { tenant: path.tenant, app: path.app, idempotency_key, expected_generation, ..request };
    let changed = retried(|| async { client.operator().scale(request.clone()).await }).await?;
    Ok(JsonBody(change(changed, &request.tenant, &request.app)))
}

pub(crate) async fn set_metric(
    call: ApiRequest<NoParameters, JsonBody<MetricBody>>,
) -> ApiResult<JsonBody<MetricView>> {
    let ApiRequest { client, path, body: JsonBody(MetricBody { value }), .. } = call;
    let value_milli = bellows_appfile::units::metric_milli(&value.to_string())
        .map_err(|cause| ApiError::usage(format!("`value` is invalid: {cause}")))?;
    let request = wire::SetMetricRequest { tenant: path.tenant, app: path.app, name: path.metric, value_milli };
    retried(|| async { client.operator().set_metric(request.clone()).await }).await?;
    Ok(JsonBody(request.into()))
}
