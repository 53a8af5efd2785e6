//! The API for operators. `forward` has already checked the caller, and that this member leads.

use bellows_core::input::Request as Change;
use bellows_core::model::command::{NodeState, Outcome};
use bellows_core::model::operations::OperationPhase;
use bellows_core::model::split_key;
use bellows_proto::types::{BlobChunk, Settings};
use bellows_proto::{node, operator as proto};
use bellows_types::wire::{InvalidField, convert_required, required};
use bellows_types::{Generation, Millis, OperationId, ReplicaId};
use proto::operator_server::Operator;
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status, Streaming};

use super::arguments::{check_name, checked_key, tenant_or_default};
use super::forward::FORWARDED_HEADER;
use super::streams;
use super::{Services, TokenUse, backup, executions, freeze, logs, problems, releases, scaling, secrets, stats, token};
use crate::auth::caller;
use crate::convert::images::{image_to_wire, registry_to_wire};
use crate::convert::{acme_settings_from_wire, acme_settings_to_wire, settings_from_wire, settings_to_wire};
use crate::driver::Query;
use crate::images::blobs;
use crate::status::ResponseStream;

/// Ten minutes.
const DEFAULT_DRAIN: Millis = Millis(600_000);

pub(super) struct OperatorService(pub(super) Services);

type Answer<T> = Result<Response<T>, Status>;

fn with_caller<T>(request: Request<T>) -> Result<(String, T), Status> {
    Ok((caller(&request)?.name(), request.into_inner()))
}

impl OperatorService {
    async fn change<T>(&self, request: &Request<T>, key: &str, change: Change) -> Result<Outcome, Status> {
        self.0.request(&caller(request)?.name(), key, change).await
    }

    async fn app_changed<T>(
        &self,
        request: &Request<T>,
        key: &str,
        change: Change,
    ) -> Result<proto::AppChanged, Status> {
        releases::app_changed(self.change(request, key, change).await?)
    }

    async fn node_changed<T>(&self, request: &Request<T>, key: &str, change: Change) -> Answer<proto::NodeChanged> {
        match self.change(request, key, change).await? {
            Outcome::Node { node } => Ok(Response::new(proto::NodeChanged { id: node.0, ..Default::default() })),
            Outcome::Done => Ok(Response::new(proto::NodeChanged::default())),
            other => Err(unexpected(&other)),
        }
    }
}

/// Reports a result that does not belong to the request, which is a defect.
fn unexpected(outcome: &Outcome) -> Status {
    Status::internal(format!("unexpected result of this request: {outcome:?}; please report this defect"))
}

#[tonic::async_trait]
impl Operator for OperatorService {
    async fn apply(&self, request: Request<proto::ApplyRequest>) -> Answer<proto::AppChanged> {
        let (by, request) = with_caller(request)?;
        self.0.apply(&by, request).await.map(Response::new)
    }

    async fn scale(&self, request: Request<proto::ScaleRequest>) -> Answer<proto::AppChanged> {
        let change = scaling::scale_request(request.get_ref().clone())?;
        Ok(Response::new(self.app_changed(&request, &request.get_ref().idempotency_key, change).await?))
    }

    async fn rebalance(&self, request: Request<proto::RebalanceRequest>) -> Answer<proto::RebalanceResponse> {
        self.0.rebalance(&caller(&request)?.name(), request.into_inner()).await.map(Response::new)
    }

    async fn list_pools(&self, _: Request<proto::ListPoolsRequest>) -> Answer<proto::ListPoolsResponse> {
        self.0.list_pools().await.map(Response::new)
    }

    async fn resume_pools(&self, request: Request<proto::ResumePoolsRequest>) -> Answer<proto::ListPoolsResponse> {
        self.0.resume_pools(&caller(&request)?.name()).await.map(Response::new)
    }

    async fn set_metric(&self, request: Request<proto::SetMetricRequest>) -> Answer<proto::SetMetricResponse> {
        self.change(&request, "", scaling::metric_request(request.get_ref().clone())?).await?;
        Ok(Response::new(proto::SetMetricResponse {}))
    }

    async fn remove_app(&self, request: Request<proto::RemoveAppRequest>) -> Answer<proto::AppChanged> {
        let message = request.get_ref().clone();
        let change = Change::Remove {
            tenant: tenant_or_default(message.tenant),
            name: check_name("app", message.app)?,
            expected: message.expected_generation.map(Generation),
        };
        Ok(Response::new(self.app_changed(&request, &message.idempotency_key, change).await?))
    }

    async fn list_apps(&self, _: Request<proto::ListAppsRequest>) -> Answer<proto::ListAppsResponse> {
        let mut apps = self.0.driver.query(Query::Apps).await?;
        problems::add_statistics(&self.0, &mut apps);
        super::last_log_line::add_last_log_lines(&self.0.driver, &self.0.calls, &mut apps).await;
        Ok(Response::new(proto::ListAppsResponse { apps }))
    }

    async fn list_replicas(&self, request: Request<proto::ListReplicasRequest>) -> Answer<proto::ListReplicasResponse> {
        let message = request.into_inner();
        let (tenant, app, ended) = (tenant_or_default(message.tenant), message.app, message.ended);
        let replicas = self.0.driver.query(|reply| Query::Replicas { tenant, app, ended, reply }).await?;
        Ok(Response::new(proto::ListReplicasResponse { replicas }))
    }

    async fn list_nodes(&self, _: Request<proto::ListNodesRequest>) -> Answer<proto::ListNodesResponse> {
        let mut nodes: Vec<proto::Node> = self.0.driver.query(Query::Nodes).await?;
        let telemetry = self.0.telemetry.clone();
        let mut broken = self.0.driver.read(move |core| super::links::broken_links(core, &telemetry.lock())).await?;
        for node in &mut nodes {
            node.broken_links = broken.remove(&bellows_types::NodeId(node.id)).unwrap_or_default();
        }
        Ok(Response::new(proto::ListNodesResponse { nodes }))
    }

    type AwaitStream = ResponseStream<proto::AwaitProgress>;

    async fn r#await(&self, request: Request<proto::AwaitRequest>) -> Answer<Self::AwaitStream> {
        let mut message = request.into_inner();
        message.tenant = tenant_or_default(message.tenant);
        message.app = check_name("app", message.app)?;
        Ok(Response::new(streams::await_settled(self.0.driver.clone(), message)))
    }

    type EventsStream = ResponseStream<proto::Event>;

    async fn events(&self, request: Request<proto::EventsRequest>) -> Answer<Self::EventsStream> {
        Ok(Response::new(streams::events(self.0.clone(), request.into_inner())))
    }

    async fn explain(&self, request: Request<proto::ExplainRequest>) -> Answer<proto::ExplainResponse> {
        let message = request.into_inner();
        let (tenant, subject) = (tenant_or_default(message.tenant), check_name("subject", message.subject)?);
        let query = |reply| Query::Explain { tenant: tenant.clone(), subject: subject.clone(), reply };
        let mut explanations = self.0.driver.query(query).await?;
        explanations.extend(problems::explain_calls(&self.0, tenant, subject.clone()).await?);
        Ok(Response::new(proto::ExplainResponse { subject, explanations }))
    }

    type LogsStream = ResponseStream<proto::LogChunk>;

    async fn logs(&self, request: Request<proto::LogsRequest>) -> Answer<Self::LogsStream> {
        let message = request.into_inner();
        let replica: ReplicaId = convert_required("replica", message.replica)?;
        let node_id = self.0.driver.query(|reply| Query::NodeOf { replica, reply }).await?;
        let proto::LogsRequest { replica, follow, tail_lines, from, since_unix_ms, previous } = message;
        let call = node::LogsCall { replica, follow, tail_lines, from, since_unix_ms, previous };
        Ok(Response::new(logs::stream(self.0.calls.clone(), node_id, call)?))
    }

    type ExecStream = ResponseStream<proto::ExecResponse>;

    async fn exec(&self, request: Request<Streaming<proto::ExecRequest>>) -> Answer<Self::ExecStream> {
        Ok(Response::new(executions::execute(&self.0, request.into_inner()).await?))
    }

    async fn stats(&self, request: Request<proto::StatsRequest>) -> Answer<proto::StatsResponse> {
        let proto::StatsRequest { tenant, subject } = request.into_inner();
        Ok(Response::new(stats::collect(&self.0, tenant_or_default(tenant), subject).await?))
    }

    async fn freeze(&self, request: Request<proto::FreezeRequest>) -> Answer<proto::FreezeResponse> {
        freeze::set_frozen(&self.0, request.into_inner()).await.map(Response::new)
    }

    async fn kill_replica(&self, request: Request<proto::KillReplicaRequest>) -> Answer<proto::KillReplicaResponse> {
        let id = convert_required("replica", request.get_ref().replica)?;
        self.0.kill_replica(&caller(&request)?.name(), id).await.map(|()| Response::new(proto::KillReplicaResponse {}))
    }

    async fn start_run(&self, request: Request<proto::StartRunRequest>) -> Answer<proto::Run> {
        self.0.start_run(&caller(&request)?.name(), request.into_inner()).await.map(Response::new)
    }

    async fn list_runs(&self, request: Request<proto::ListRunsRequest>) -> Answer<proto::ListRunsResponse> {
        self.0.list_runs(request.into_inner()).await.map(Response::new)
    }

    async fn stop_run(&self, request: Request<proto::StopRunRequest>) -> Answer<proto::Run> {
        self.0.stop_run(&caller(&request)?.name(), request.into_inner()).await.map(Response::new)
    }

    type CopyStream = ResponseStream<proto::CopyResponse>;

    async fn copy(&self, request: Request<Streaming<proto::CopyRequest>>) -> Answer<Self::CopyStream> {
        Ok(Response::new(executions::copy(&self.0, request.into_inner()).await?))
    }

    async fn set_node_state(&self, request: Request<proto::SetNodeStateRequest>) -> Answer<proto::NodeChanged> {
        use proto::set_node_state_request::State;
        let message = request.get_ref().clone();
        let timeout = if message.deadline_ms == 0 { DEFAULT_DRAIN } else { Millis(message.deadline_ms) };
        let state = match State::try_from(message.state) {
            Ok(State::Active) => NodeState::Active,
            Ok(State::Cordoned) => NodeState::Cordoned,
            Ok(State::Draining) => NodeState::Draining { deadline: self.0.clock.now() + timeout },
            Ok(State::Unspecified) | Err(_) => {
                return Err(InvalidField::new("state", "must be active, cordoned or draining").into());
            }
        };
        let node = check_name("node", message.node)?;
        if let (NodeState::Draining { deadline }, true) = (state, message.move_volumes) {
            let id = self.0.node_with_volumes(node.clone()).await?.id;
            let outcome =
                self.change(&request, &message.idempotency_key, Change::DrainWithVolumes { node, deadline }).await?;
            return Ok(Response::new(proto::NodeChanged {
                id,
                operation: self.0.operation_of(&outcome).await?,
                ..Default::default()
            }));
        }
        let change = Change::SetNodeState { node, state };
        self.node_changed(&request, &message.idempotency_key, change).await
    }

    async fn remove_node(&self, request: Request<proto::RemoveNodeRequest>) -> Answer<proto::NodeChanged> {
        let message = request.get_ref().clone();
        let name = check_name("node", message.node)?;
        // Before the removal, after which the leader forgets the node's files.
        let removed = self.0.node_with_volumes(name.clone()).await?;
        let change = Change::RemoveNode { node: name };
        match message.dry_run {
            true => drop(self.0.preview(&caller(&request)?.name(), "", change).await?),
            false => drop(self.change(&request, &message.idempotency_key, change).await?),
        }
        Ok(Response::new(removed))
    }

    async fn missing_blobs(&self, request: Request<proto::MissingBlobsRequest>) -> Answer<proto::MissingBlobsResponse> {
        let digests = blobs::missing(self.0.images.store.clone(), request.into_inner().digests).await?;
        Ok(Response::new(proto::MissingBlobsResponse { digests }))
    }

    async fn put_blob(&self, request: Request<Streaming<proto::PutBlobRequest>>) -> Answer<proto::PutBlobResponse> {
        blobs::put(self.0.images.store.clone(), request.into_inner()).await?;
        Ok(Response::new(proto::PutBlobResponse {}))
    }

    async fn register_image(
        &self,
        request: Request<proto::RegisterImageRequest>,
    ) -> Answer<proto::RegisterImageResponse> {
        let message = request.get_ref().clone();
        let name = check_name("name", message.name)?;
        self.0.images.register(&caller(&request)?.name(), name, &message.digest).await?;
        Ok(Response::new(proto::RegisterImageResponse {}))
    }

    async fn list_images(&self, _: Request<proto::ListImagesRequest>) -> Answer<proto::ListImagesResponse> {
        let images = self.0.driver.read(|core| core.model().images.iter().map(image_to_wire).collect()).await?;
        Ok(Response::new(proto::ListImagesResponse { images }))
    }

    async fn remove_image(&self, request: Request<proto::RemoveImageRequest>) -> Answer<proto::RemoveImageResponse> {
        let name = check_name("name", request.get_ref().name.clone())?;
        let registered = |core: &bellows_core::Core| {
            core.model()
                .find_image(&name)
                .filter(|(_, image)| image.digest != name)
                .map(|(known, _)| known.clone())
                .unwrap_or(name)
        };
        let name = self.0.driver.read(registered).await?;
        self.change(&request, "", Change::RemoveImage { name }).await?;
        Ok(Response::new(proto::RemoveImageResponse {}))
    }

    type PullImageStream = ResponseStream<proto::PullProgress>;

    async fn pull_image(&self, request: Request<proto::PullImageRequest>) -> Answer<Self::PullImageStream> {
        let name = check_name("name", request.get_ref().name.clone())?;
        Ok(Response::new(self.0.images.clone().pull(&caller(&request)?.name(), &name).await?))
    }

    async fn inspect_image(&self, request: Request<proto::InspectImageRequest>) -> Answer<proto::InspectImageResponse> {
        Ok(Response::new(self.0.images.inspect(check_name("name", request.into_inner().name)?).await?))
    }

    async fn prune_images(&self, request: Request<proto::PruneImagesRequest>) -> Answer<proto::StoreReports> {
        Ok(Response::new(self.0.images.prune(&caller(&request)?.name(), &self.0.calls).await?))
    }

    async fn verify_images(&self, _: Request<proto::VerifyImagesRequest>) -> Answer<proto::StoreReports> {
        Ok(Response::new(self.0.images.verify(&self.0.calls).await?))
    }

    async fn update_registry(&self, request: Request<proto::UpdateRegistryRequest>) -> Answer<proto::Registry> {
        let by = caller(&request)?.name();
        Ok(Response::new(self.0.images.update_registry(&by, request.into_inner()).await?))
    }

    async fn list_registries(&self, _: Request<proto::ListRegistriesRequest>) -> Answer<proto::ListRegistriesResponse> {
        let registries =
            self.0.driver.read(|core| core.model().registries.iter().map(registry_to_wire).collect()).await?;
        Ok(Response::new(proto::ListRegistriesResponse { registries }))
    }

    async fn create_token(&self, request: Request<proto::CreateTokenRequest>) -> Answer<proto::CreateTokenResponse> {
        let by = caller(&request)?.name();
        let (token, expires) =
            token::create_token(&self.0, &by, Millis(request.get_ref().valid_ms), TokenUse::Agents).await?;
        Ok(Response::new(proto::CreateTokenResponse { token, expires_unix_ms: expires.0 }))
    }

    async fn status(&self, request: Request<proto::StatusRequest>) -> Answer<proto::StatusResponse> {
        let mut status = self.0.driver.query(Query::Status).await?;
        status.leading &= !request.metadata().contains_key(FORWARDED_HEADER);
        Ok(Response::new(status))
    }

    async fn list_members(&self, _: Request<proto::ListMembersRequest>) -> Answer<proto::ListMembersResponse> {
        self.0.group.list().await.map(Response::new)
    }

    async fn create_member_token(
        &self,
        request: Request<proto::CreateMemberTokenRequest>,
    ) -> Answer<proto::CreateTokenResponse> {
        let (by, proto::CreateMemberTokenRequest { valid_ms, replaces }) = with_caller(request)?;
        let (token, expires) =
            token::create_token(&self.0, &by, Millis(valid_ms), TokenUse::Controller { replaces }).await?;
        Ok(Response::new(proto::CreateTokenResponse { token, expires_unix_ms: expires.0 }))
    }

    async fn remove_member(&self, request: Request<proto::RemoveMemberRequest>) -> Answer<proto::RemoveMemberResponse> {
        self.0.group.remove(&caller(&request)?.name(), request.get_ref().id).await?;
        Ok(Response::new(proto::RemoveMemberResponse {}))
    }

    async fn update_settings(&self, request: Request<proto::UpdateSettingsRequest>) -> Answer<Settings> {
        let (by, proto::UpdateSettingsRequest { add, remove }) = with_caller(request)?;
        let acme =
            |settings: &Option<Settings>| acme_settings_from_wire(settings.as_ref().and_then(|all| all.acme.clone()));
        let acme = self.0.update_acme_settings(&by, acme(&add), acme(&remove)).await?;
        let settings = self.0.group.update_settings(&by, settings_from_wire(add), settings_from_wire(remove)).await?;
        Ok(Response::new(Settings { acme: Some(acme_settings_to_wire(&acme)), ..settings_to_wire(settings) }))
    }

    async fn rotate_key(&self, request: Request<proto::RotateKeyRequest>) -> Answer<proto::RotateKeyResponse> {
        let outcome = self.change(&request, &request.get_ref().idempotency_key, Change::RotateKey).await?;
        let Outcome::Operation { id } = outcome else { return Err(unexpected(&outcome)) };
        self.0.await_operation(id, OperationPhase::has_ended).await?;
        let secrets = self.0.driver.read(|core| core.model().sealed_secrets().len()).await?;
        Ok(Response::new(proto::RotateKeyResponse { secrets: u32::try_from(secrets).unwrap_or(u32::MAX) }))
    }

    type BackupStream = ResponseStream<BlobChunk>;

    async fn backup(&self, request: Request<proto::BackupRequest>) -> Answer<Self::BackupStream> {
        backup::stream(self.0.clone(), request.into_inner().passphrase).await.map(Response::new)
    }

    async fn list_revisions(
        &self,
        request: Request<proto::ListRevisionsRequest>,
    ) -> Answer<proto::ListRevisionsResponse> {
        let proto::ListRevisionsRequest { tenant, app } = request.into_inner();
        let app = self.0.find_app(tenant, check_name("app", app)?).await?;
        let stays = self.0.driver.read(move |core| core.view().revision_that_stays(app.id)).await?;
        Ok(Response::new(releases::revisions(&app, stays)))
    }

    async fn revise(&self, request: Request<proto::ReviseRequest>) -> Answer<proto::AppChanged> {
        let (by, proto::ReviseRequest { tenant, app, idempotency_key, roll_back_to }) = with_caller(request)?;
        self.0.revise(&by, &idempotency_key, (tenant, app), roll_back_to).await.map(Response::new)
    }

    async fn set_secret(&self, request: Request<proto::SetSecretRequest>) -> Answer<proto::Secret> {
        let (by, proto::SetSecretRequest { tenant, name, value }) = with_caller(request)?;
        self.0.set_secret(&by, checked_key(tenant, &name)?, value).await.map(Response::new)
    }

    async fn list_secrets(&self, request: Request<proto::TenantRequest>) -> Answer<proto::ListSecretsResponse> {
        let selected = in_tenant(request.into_inner().tenant);
        let secrets = self.0.driver.read(move |core| {
            core.model()
                .secrets
                .keys()
                .filter(|key| selected(key))
                .map(|key| secrets::describe(core.model(), key))
                .collect()
        });
        Ok(Response::new(proto::ListSecretsResponse { secrets: secrets.await? }))
    }

    async fn remove_secret(&self, request: Request<proto::ObjectRequest>) -> Answer<proto::Removed> {
        let (by, proto::ObjectRequest { tenant, name }) = with_caller(request)?;
        self.0
            .request(&by, "", Change::RemoveSecret { key: checked_key(tenant, &name)? })
            .await
            .map(|_| Response::new(proto::Removed {}))
    }

    async fn list_volumes(&self, request: Request<proto::TenantRequest>) -> Answer<proto::VolumeList> {
        self.0.list_volumes(in_tenant(request.into_inner().tenant)).await.map(Response::new)
    }

    async fn remove_volume(&self, request: Request<proto::ObjectRequest>) -> Answer<proto::Removed> {
        let (by, proto::ObjectRequest { tenant, name }) = with_caller(request)?;
        self.0.remove_volume(&by, checked_key(tenant, &name)?).await.map(|()| Response::new(proto::Removed {}))
    }

    type BackupVolumeStream = ResponseStream<BlobChunk>;

    async fn backup_volume(&self, request: Request<proto::ObjectRequest>) -> Answer<Self::BackupVolumeStream> {
        let proto::ObjectRequest { tenant, name } = request.into_inner();
        let backup = self.0.export_volume(checked_key(tenant, &name)?).await?;
        Ok(Response::new(Box::pin(backup.map(|data| Ok(BlobChunk { data: data? })))))
    }

    async fn restore_volume(
        &self,
        request: Request<Streaming<proto::RestoreVolumeRequest>>,
    ) -> Answer<proto::VolumeList> {
        let (by, mut parts) = with_caller(request)?;
        let first = parts.message().await?.unwrap_or_default();
        let target = required("target", first.target)?;
        let backup = tokio_stream::once(Ok(first.data)).chain(parts.map(|part| Ok(part?.data)));
        self.0.restore_volume(&by, target, Box::pin(backup)).await.map(Response::new)
    }

    async fn move_volume(&self, request: Request<proto::VolumeTarget>) -> Answer<proto::VolumeList> {
        let (by, target) = with_caller(request)?;
        self.0.move_volume(&by, target).await.map(Response::new)
    }

    async fn apply_apps(&self, request: Request<proto::ApplyAppsRequest>) -> Answer<proto::ApplyAppsResponse> {
        let (by, request) = with_caller(request)?;
        Ok(Response::new(self.0.apply_apps(&by, request, false).await?))
    }

    async fn list_operations(
        &self,
        request: Request<proto::ListOperationsRequest>,
    ) -> Answer<proto::ListOperationsResponse> {
        let id = Some(request.get_ref().id).filter(|id| *id != 0).map(OperationId);
        Ok(Response::new(proto::ListOperationsResponse { operations: self.0.list_operations(id).await? }))
    }

    async fn cancel_operation(&self, request: Request<proto::CancelOperationRequest>) -> Answer<proto::Operation> {
        let outcome =
            self.change(&request, "", Change::CancelOperation { id: OperationId(request.get_ref().id) }).await?;
        self.0.operation_of(&outcome).await?.map(Response::new).ok_or_else(|| unexpected(&outcome))
    }

    async fn list_orphans(&self, _: Request<proto::ListOrphansRequest>) -> Answer<proto::ListOrphansResponse> {
        self.0.list_orphans().await.map(Response::new)
    }

    async fn adopt_orphan(&self, request: Request<proto::OrphanRequest>) -> Answer<proto::OrphanResolved> {
        let (by, proto::OrphanRequest { id, idempotency_key }) = with_caller(request)?;
        self.0
            .resolve_orphan(&by, &idempotency_key, Change::AdoptOrphan { id: check_name("id", id)? })
            .await
            .map(Response::new)
    }

    async fn remove_orphan(&self, request: Request<proto::OrphanRequest>) -> Answer<proto::OrphanResolved> {
        let (by, proto::OrphanRequest { id, idempotency_key }) = with_caller(request)?;
        self.0
            .resolve_orphan(&by, &idempotency_key, Change::RemoveOrphan { id: check_name("id", id)? })
            .await
            .map(Response::new)
    }

    async fn create_login(&self, request: Request<proto::CreateLoginRequest>) -> Answer<proto::CreateLoginResponse> {
        Ok(Response::new(proto::CreateLoginResponse { urls: self.0.login_urls(&caller(&request)?.name()) }))
    }

    async fn list_problems(&self, _: Request<proto::ListProblemsRequest>) -> Answer<proto::ListProblemsResponse> {
        Ok(Response::new(proto::ListProblemsResponse {
            problems: problems::list(&self.0).await?,
            clock_unix_ms: self.0.clock.now().0,
        }))
    }
}

/// Selects keys of secrets or volumes. An empty tenant selects all.
fn in_tenant(tenant: String) -> impl Fn(&str) -> bool {
    move |key| tenant.is_empty() || split_key(key).0 == tenant
}
