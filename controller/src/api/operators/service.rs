//! The API for operators. `gate` has checked the caller's role, and that this member leads. Each handler checks its tenant and app.

use bellows_core::input::Request as Change;
use bellows_core::model::command::Outcome;
use bellows_core::model::operations::OperationPhase;
use bellows_core::model::split_key;
use bellows_proto::types::{BlobChunk, Settings};
use bellows_proto::{node, operator as proto};
use bellows_types::wire::{convert_required, required};
use bellows_types::{Generation, Millis, OperationId};
use proto::operator_server::Operator;
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status, Streaming};

use super::arguments::check_name;
use super::read::{backup, logs, stats, streams};
use super::write::{executions, freeze, releases, scaling, secrets, token};
use crate::api::TokenUse;
use crate::api::gate::FORWARDED_HEADER;
use crate::auth::ApiCall;
use crate::diagnosis::problems;
use crate::driver::Query;
use crate::services::Services;
use crate::status::{ResponseStream, unexpected};

pub(crate) struct OperatorService(pub(crate) Services);

pub(crate) type GrpcAnswer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Operator for OperatorService {
    async fn apply(&self, request: Request<proto::ApplyRequest>) -> GrpcAnswer<proto::AppChanged> {
        let (by, message) = ApiCall::split(request)?;
        self.0.apply(&by, message).await.map(Response::new)
    }

    async fn apply_apps(&self, request: Request<proto::ApplyAppsRequest>) -> GrpcAnswer<proto::ApplyAppsResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.apply_apps(&by, message, false).await.map(Response::new)
    }

    async fn revise(&self, request: Request<proto::ReviseRequest>) -> GrpcAnswer<proto::AppChanged> {
        let (by, message) = ApiCall::split(request)?;
        self.0.revise(&by, message).await.map(Response::new)
    }

    async fn scale(&self, request: Request<proto::ScaleRequest>) -> GrpcAnswer<proto::AppChanged> {
        let (by, message) = ApiCall::split(request)?;
        self.0.scale(&by, message).await.map(Response::new)
    }

    async fn rebalance(&self, request: Request<proto::RebalanceRequest>) -> GrpcAnswer<proto::RebalanceResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.rebalance(&by, message).await.map(Response::new)
    }

    async fn list_pools(&self, _: Request<proto::ListPoolsRequest>) -> GrpcAnswer<proto::ListPoolsResponse> {
        self.0.list_pools().await.map(Response::new)
    }

    async fn resume_pools(&self, request: Request<proto::ResumePoolsRequest>) -> GrpcAnswer<proto::ListPoolsResponse> {
        let (by, _) = ApiCall::split(request)?;
        self.0.resume_pools(&by).await.map(Response::new)
    }

    async fn set_metric(&self, request: Request<proto::SetMetricRequest>) -> GrpcAnswer<proto::SetMetricResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.request(&by, "", scaling::metric_request(&by, message)?).await?;
        Ok(Response::new(proto::SetMetricResponse {}))
    }

    async fn remove_app(&self, request: Request<proto::RemoveAppRequest>) -> GrpcAnswer<proto::AppChanged> {
        let (by, message) = ApiCall::split(request)?;
        let (tenant, name) = by.app(message.tenant, message.app)?;
        let change = Change::Remove { tenant, name, expected: message.expected_generation.map(Generation) };
        releases::app_changed(self.0.request(&by, &message.idempotency_key, change).await?).map(Response::new)
    }

    async fn list_apps(&self, request: Request<proto::ListAppsRequest>) -> GrpcAnswer<proto::ListAppsResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.list_apps(&by, message).await.map(Response::new)
    }

    async fn list_replicas(
        &self,
        request: Request<proto::ListReplicasRequest>,
    ) -> GrpcAnswer<proto::ListReplicasResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.list_replicas(&by, message).await.map(Response::new)
    }

    async fn list_nodes(&self, _: Request<proto::ListNodesRequest>) -> GrpcAnswer<proto::ListNodesResponse> {
        self.0.list_nodes().await.map(Response::new)
    }

    type AwaitStream = ResponseStream<proto::AwaitProgress>;

    async fn r#await(&self, request: Request<proto::AwaitRequest>) -> GrpcAnswer<Self::AwaitStream> {
        let (by, message) = ApiCall::split(request)?;
        let (tenant, app) = by.app(message.tenant, message.app)?;
        Ok(Response::new(streams::await_settled(self.0.driver.clone(), proto::AwaitRequest { tenant, app, ..message })))
    }

    type EventsStream = ResponseStream<proto::Event>;

    async fn events(&self, request: Request<proto::EventsRequest>) -> GrpcAnswer<Self::EventsStream> {
        let (by, message) = ApiCall::split(request)?;
        Ok(Response::new(streams::events(self.0.clone(), by.listed_apps(message.tenant.clone())?, message)))
    }

    async fn explain(&self, request: Request<proto::ExplainRequest>) -> GrpcAnswer<proto::ExplainResponse> {
        let (by, message) = ApiCall::split(request)?;
        let subject = check_name("subject", message.subject)?;
        let explanations = self.0.explain(&by, &by.tenant_or_default(message.tenant), &subject).await?;
        Ok(Response::new(proto::ExplainResponse { subject, explanations }))
    }

    type LogsStream = ResponseStream<proto::LogChunk>;

    async fn logs(&self, request: Request<proto::LogsRequest>) -> GrpcAnswer<Self::LogsStream> {
        let (by, message) = ApiCall::split(request)?;
        logs::stream(&self.0, &by, message).await.map(Response::new)
    }

    type AppLogStream = ResponseStream<proto::AppLogResponse>;

    async fn app_log(&self, request: Request<proto::AppLogRequest>) -> GrpcAnswer<Self::AppLogStream> {
        let (by, message) = ApiCall::split(request)?;
        let (tenant, name) = by.app(message.tenant.clone(), message.app.clone())?;
        self.0.app_log(&by, node::LoggedApp { tenant, name }, message).await.map(Response::new)
    }

    type PortForwardStream = ResponseStream<proto::PortForwardResponse>;

    async fn port_forward(
        &self,
        request: Request<Streaming<proto::PortForwardRequest>>,
    ) -> GrpcAnswer<Self::PortForwardStream> {
        let (by, stream) = ApiCall::split(request)?;
        executions::forward_port(&self.0, &by, stream).await.map(Response::new)
    }

    type ExecStream = ResponseStream<proto::ExecResponse>;

    async fn exec(&self, request: Request<Streaming<proto::ExecRequest>>) -> GrpcAnswer<Self::ExecStream> {
        let (by, stream) = ApiCall::split(request)?;
        executions::execute(&self.0, &by, stream).await.map(Response::new)
    }

    type CopyStream = ResponseStream<proto::CopyResponse>;

    async fn copy(&self, request: Request<Streaming<proto::CopyRequest>>) -> GrpcAnswer<Self::CopyStream> {
        let (by, stream) = ApiCall::split(request)?;
        executions::copy(&self.0, &by, stream).await.map(Response::new)
    }

    async fn stats(&self, request: Request<proto::StatsRequest>) -> GrpcAnswer<proto::StatsResponse> {
        let (by, message) = ApiCall::split(request)?;
        stats::collect(&self.0, &by, message).await.map(Response::new)
    }

    async fn freeze(&self, request: Request<proto::FreezeRequest>) -> GrpcAnswer<proto::FreezeResponse> {
        let (by, message) = ApiCall::split(request)?;
        freeze::set_frozen(&self.0, &by, message).await.map(Response::new)
    }

    async fn promote(&self, request: Request<proto::PromoteRequest>) -> GrpcAnswer<proto::AppChanged> {
        let (by, message) = ApiCall::split(request)?;
        self.0.promote(&by, message).await.map(Response::new)
    }

    async fn restart_replica(
        &self,
        request: Request<proto::RestartReplicaRequest>,
    ) -> GrpcAnswer<proto::RestartReplicaResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.restart_replica(&by, convert_required("replica", message.replica)?).await.map(Response::new)
    }

    async fn kill_replica(
        &self,
        request: Request<proto::KillReplicaRequest>,
    ) -> GrpcAnswer<proto::KillReplicaResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.kill_replica(&by, convert_required("replica", message.replica)?).await?;
        Ok(Response::new(proto::KillReplicaResponse {}))
    }

    async fn start_run(&self, request: Request<proto::StartRunRequest>) -> GrpcAnswer<proto::Run> {
        let (by, message) = ApiCall::split(request)?;
        self.0.start_run(&by, message).await.map(Response::new)
    }

    async fn list_runs(&self, request: Request<proto::ListRunsRequest>) -> GrpcAnswer<proto::ListRunsResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.list_runs(&by, message).await.map(Response::new)
    }

    async fn stop_run(&self, request: Request<proto::StopRunRequest>) -> GrpcAnswer<proto::Run> {
        let (by, message) = ApiCall::split(request)?;
        self.0.stop_run(&by, message).await.map(Response::new)
    }

    async fn set_node_state(&self, request: Request<proto::SetNodeStateRequest>) -> GrpcAnswer<proto::NodeChanged> {
        let (by, message) = ApiCall::split(request)?;
        self.0.set_node_state(&by, message).await.map(Response::new)
    }

    async fn remove_node(&self, request: Request<proto::RemoveNodeRequest>) -> GrpcAnswer<proto::NodeChanged> {
        let (by, message) = ApiCall::split(request)?;
        self.0.remove_node(&by, message).await.map(Response::new)
    }

    async fn missing_blobs(
        &self,
        request: Request<proto::MissingBlobsRequest>,
    ) -> GrpcAnswer<proto::MissingBlobsResponse> {
        let (by, message) = ApiCall::split(request)?;
        if let Some(image) = message.image {
            self.0.check_image_space(&by, image, message.image_bytes).await?;
        }
        let digests = self.0.images.missing_blobs(by.whole_tenant(String::new())?, message.digests).await?;
        Ok(Response::new(proto::MissingBlobsResponse { digests }))
    }

    async fn put_blob(&self, request: Request<Streaming<proto::PutBlobRequest>>) -> GrpcAnswer<proto::PutBlobResponse> {
        let (by, stream) = ApiCall::split(request)?;
        self.0.images.put_blob(by.whole_tenant(String::new())?, stream).await?;
        Ok(Response::new(proto::PutBlobResponse {}))
    }

    async fn register_image(
        &self,
        request: Request<proto::RegisterImageRequest>,
    ) -> GrpcAnswer<proto::RegisterImageResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.register_image(&by, message).await.map(Response::new)
    }

    async fn list_images(&self, request: Request<proto::ListImagesRequest>) -> GrpcAnswer<proto::ListImagesResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.list_images(&by, message.tenant).await.map(Response::new)
    }

    async fn remove_image(
        &self,
        request: Request<proto::RemoveImageRequest>,
    ) -> GrpcAnswer<proto::RemoveImageResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.images.remove(&by, self.0.image_name(&by, message.tenant, message.name)?).await?;
        Ok(Response::new(proto::RemoveImageResponse {}))
    }

    type PullImageStream = ResponseStream<proto::PullProgress>;

    async fn pull_image(&self, request: Request<proto::PullImageRequest>) -> GrpcAnswer<Self::PullImageStream> {
        let (by, message) = ApiCall::split(request)?;
        self.0.images.clone().pull(&by, self.0.image_name(&by, message.tenant, message.name)?).await.map(Response::new)
    }

    async fn inspect_image(
        &self,
        request: Request<proto::InspectImageRequest>,
    ) -> GrpcAnswer<proto::InspectImageResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.images.inspect(self.0.image_name(&by, message.tenant, message.name)?).await.map(Response::new)
    }

    async fn prune_images(&self, request: Request<proto::PruneImagesRequest>) -> GrpcAnswer<proto::StoreReports> {
        let (by, _) = ApiCall::split(request)?;
        self.0.images.prune(&by, &self.0.calls).await.map(Response::new)
    }

    async fn verify_images(&self, _: Request<proto::VerifyImagesRequest>) -> GrpcAnswer<proto::StoreReports> {
        self.0.images.verify(&self.0.calls).await.map(Response::new)
    }

    async fn update_registry(&self, request: Request<proto::UpdateRegistryRequest>) -> GrpcAnswer<proto::Registry> {
        let (by, message) = ApiCall::split(request)?;
        self.0.update_registry(&by, message).await.map(Response::new)
    }

    async fn list_registries(
        &self,
        request: Request<proto::ListRegistriesRequest>,
    ) -> GrpcAnswer<proto::ListRegistriesResponse> {
        let (by, _) = ApiCall::split(request)?;
        self.0.list_registries(&by).await.map(Response::new)
    }

    async fn create_token(
        &self,
        request: Request<proto::CreateTokenRequest>,
    ) -> GrpcAnswer<proto::CreateTokenResponse> {
        let (by, message) = ApiCall::split(request)?;
        token::create_for_agents(&self.0, &by, message).await.map(Response::new)
    }

    async fn status(&self, request: Request<proto::StatusRequest>) -> GrpcAnswer<proto::StatusResponse> {
        let is_forwarded = request.metadata().contains_key(FORWARDED_HEADER);
        let grant = ApiCall::split(request)?.0.listed_apps(String::new())?;
        let mut status = self.0.driver.query(|reply| Query::Status(grant, reply)).await?;
        status.leading &= !is_forwarded;
        Ok(Response::new(status))
    }

    async fn list_members(&self, _: Request<proto::ListMembersRequest>) -> GrpcAnswer<proto::ListMembersResponse> {
        self.0.group.list().await.map(Response::new)
    }

    async fn create_member_token(
        &self,
        request: Request<proto::CreateMemberTokenRequest>,
    ) -> GrpcAnswer<proto::CreateTokenResponse> {
        let (by, proto::CreateMemberTokenRequest { valid_ms, replaces }) = ApiCall::split(request)?;
        token::create_token(&self.0, &by, Millis(valid_ms), TokenUse::Controller { replaces }).await.map(Response::new)
    }

    async fn remove_member(
        &self,
        request: Request<proto::RemoveMemberRequest>,
    ) -> GrpcAnswer<proto::RemoveMemberResponse> {
        let (by, message) = ApiCall::split(request)?;
        by.notes.object(None, format!("member m{}", message.id));
        self.0.group.remove(&by, message.id).await?;
        Ok(Response::new(proto::RemoveMemberResponse {}))
    }

    async fn update_settings(&self, request: Request<proto::UpdateSettingsRequest>) -> GrpcAnswer<Settings> {
        let (by, message) = ApiCall::split(request)?;
        self.0.update_settings(&by, message).await.map(Response::new)
    }

    async fn rotate_key(&self, request: Request<proto::RotateKeyRequest>) -> GrpcAnswer<proto::RotateKeyResponse> {
        let (by, message) = ApiCall::split(request)?;
        let outcome = self.0.request(&by, &message.idempotency_key, Change::RotateKey).await?;
        let Outcome::Operation { id } = outcome else { return Err(unexpected(&outcome)) };
        self.0.await_operation(id, OperationPhase::has_ended).await?;
        let secrets = self.0.driver.read(|core| core.model().sealed_secrets().len()).await?;
        Ok(Response::new(proto::RotateKeyResponse { secrets: u32::try_from(secrets).unwrap_or(u32::MAX) }))
    }

    type BackupStream = ResponseStream<BlobChunk>;

    async fn backup(&self, request: Request<proto::BackupRequest>) -> GrpcAnswer<Self::BackupStream> {
        backup::stream(self.0.clone(), request.into_inner().passphrase).await.map(Response::new)
    }

    async fn record_backup(
        &self,
        request: Request<proto::RecordBackupRequest>,
    ) -> GrpcAnswer<proto::RecordBackupResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.request(&by, "", Change::RecordBackup { volumes: message.volumes.into_iter().collect() }).await?;
        Ok(Response::new(proto::RecordBackupResponse {}))
    }

    async fn list_revisions(
        &self,
        request: Request<proto::ListRevisionsRequest>,
    ) -> GrpcAnswer<proto::ListRevisionsResponse> {
        let (by, message) = ApiCall::split(request)?;
        let app = self.0.find_app(by.app(message.tenant, message.app)?).await?;
        let stays = self.0.driver.read(move |core| core.view().revision_that_stays(app.id)).await?;
        Ok(Response::new(super::read::revisions::revisions(&app, stays)))
    }

    async fn set_secret(&self, request: Request<proto::SetSecretRequest>) -> GrpcAnswer<proto::Secret> {
        let (by, proto::SetSecretRequest { tenant, name, value, .. }) = ApiCall::split(request)?;
        self.0.set_secret(&by, by.key("secret", tenant, &name)?, value).await.map(Response::new)
    }

    async fn list_secrets(&self, request: Request<proto::TenantRequest>) -> GrpcAnswer<proto::ListSecretsResponse> {
        let (by, message) = ApiCall::split(request)?;
        let selected = in_tenant(by.whole_tenant(message.tenant)?);
        let listed = self.0.driver.read(move |core| {
            let keys = core.model().secrets.keys().filter(|key| selected(key));
            let secrets = keys.map(|key| secrets::describe(core.model(), key)).collect();
            proto::ListSecretsResponse { secrets, feature_level: core.model().group.level_in_use() }
        });
        listed.await.map(Response::new)
    }

    async fn remove_secret(&self, request: Request<proto::ObjectRequest>) -> GrpcAnswer<proto::Removed> {
        let (by, proto::ObjectRequest { tenant, name }) = ApiCall::split(request)?;
        self.0.request(&by, "", Change::RemoveSecret { key: by.key("secret", tenant, &name)? }).await?;
        Ok(Response::new(proto::Removed {}))
    }

    async fn list_volumes(&self, request: Request<proto::TenantRequest>) -> GrpcAnswer<proto::VolumeList> {
        let (by, message) = ApiCall::split(request)?;
        self.0.list_volumes(in_tenant(by.whole_tenant(message.tenant)?)).await.map(Response::new)
    }

    async fn remove_volume(&self, request: Request<proto::ObjectRequest>) -> GrpcAnswer<proto::Removed> {
        let (by, proto::ObjectRequest { tenant, name }) = ApiCall::split(request)?;
        self.0.remove_volume(&by, by.key("volume", tenant, &name)?).await.map(|()| Response::new(proto::Removed {}))
    }

    type BackupVolumeStream = ResponseStream<BlobChunk>;

    async fn backup_volume(&self, request: Request<proto::ObjectRequest>) -> GrpcAnswer<Self::BackupVolumeStream> {
        let (by, proto::ObjectRequest { tenant, name }) = ApiCall::split(request)?;
        let backup = self.0.export_volumes(&by, &tenant, &[name]).await?;
        Ok(Response::new(Box::pin(backup.map(|chunk| Ok(BlobChunk { data: chunk?.data })))))
    }

    type BackupVolumesStream = ResponseStream<proto::VolumeChunk>;

    async fn backup_volumes(
        &self,
        request: Request<proto::BackupVolumesRequest>,
    ) -> GrpcAnswer<Self::BackupVolumesStream> {
        let (by, proto::BackupVolumesRequest { tenant, names }) = ApiCall::split(request)?;
        self.0.export_volumes(&by, &tenant, &names).await.map(Response::new)
    }

    async fn restore_volume(
        &self,
        request: Request<Streaming<proto::RestoreVolumeRequest>>,
    ) -> GrpcAnswer<proto::VolumeList> {
        let (by, mut parts) = ApiCall::split(request)?;
        let first = parts.message().await?.unwrap_or_default();
        let target = required("target", first.target)?;
        let backup = tokio_stream::once(Ok(first.data)).chain(parts.map(|part| Ok(part?.data)));
        self.0.restore_volume(&by, target, Box::pin(backup)).await.map(Response::new)
    }

    async fn move_volume(&self, request: Request<proto::VolumeTarget>) -> GrpcAnswer<proto::VolumeList> {
        let (by, target) = ApiCall::split(request)?;
        self.0.move_volume(&by, target).await.map(Response::new)
    }

    async fn list_operations(
        &self,
        request: Request<proto::ListOperationsRequest>,
    ) -> GrpcAnswer<proto::ListOperationsResponse> {
        let (by, message) = ApiCall::split(request)?;
        let id = Some(message.id).filter(|id| *id != 0).map(OperationId);
        let operations = self.0.list_operations(by.whole_tenant(String::new())?, id).await?;
        Ok(Response::new(proto::ListOperationsResponse { operations }))
    }

    async fn cancel_operation(&self, request: Request<proto::CancelOperationRequest>) -> GrpcAnswer<proto::Operation> {
        let (by, message) = ApiCall::split(request)?;
        by.notes.object(None, format!("operation {}", message.id));
        let outcome = self.0.request(&by, "", Change::CancelOperation { id: OperationId(message.id) }).await?;
        self.0.operation_of(&outcome).await?.map(Response::new).ok_or_else(|| unexpected(&outcome))
    }

    async fn list_orphans(
        &self,
        request: Request<proto::ListOrphansRequest>,
    ) -> GrpcAnswer<proto::ListOrphansResponse> {
        self.0.list_orphans(&ApiCall::split(request)?.0).await.map(Response::new)
    }

    async fn adopt_orphan(&self, request: Request<proto::OrphanRequest>) -> GrpcAnswer<proto::OrphanResolved> {
        let (by, message) = ApiCall::split(request)?;
        let change = Change::AdoptOrphan { id: by.orphan(message.id)? };
        self.0.resolve_orphan(&by, &message.idempotency_key, change).await.map(Response::new)
    }

    async fn remove_orphan(&self, request: Request<proto::OrphanRequest>) -> GrpcAnswer<proto::OrphanResolved> {
        let (by, message) = ApiCall::split(request)?;
        let change = Change::RemoveOrphan { id: by.orphan(message.id)? };
        self.0.resolve_orphan(&by, &message.idempotency_key, change).await.map(Response::new)
    }

    async fn create_login(
        &self,
        request: Request<proto::CreateLoginRequest>,
    ) -> GrpcAnswer<proto::CreateLoginResponse> {
        let (by, _) = ApiCall::split(request)?;
        Ok(Response::new(proto::CreateLoginResponse { urls: self.0.login_urls(&by.account.id) }))
    }

    async fn list_problems(
        &self,
        request: Request<proto::ListProblemsRequest>,
    ) -> GrpcAnswer<proto::ListProblemsResponse> {
        let (by, _) = ApiCall::split(request)?;
        let problems = problems::list(&self.0, by.listed_apps(String::new())?).await?;
        let is_cluster_wide = by.account.tenant().is_none();
        let warnings = if is_cluster_wide { self.0.driver.read(problems::warnings).await? } else { Vec::new() };
        Ok(Response::new(proto::ListProblemsResponse { problems, warnings, clock_unix_ms: self.0.clock.now().0 }))
    }
}

/// Selects keys of secrets or volumes. `None` selects all.
fn in_tenant(tenant: Option<String>) -> impl Fn(&str) -> bool {
    move |key| tenant.as_ref().is_none_or(|tenant| split_key(key).0 == tenant)
}
