//! Requests that start, list and stop runs.

use bellows_core::Core;
use bellows_core::input::{Request, RunRequest, Termination};
use bellows_core::model::App;
use bellows_core::model::command::Refusal;
use bellows_core::model::grant::Grant;
use bellows_core::view::runs::RunRow;
use bellows_proto::operator::{ListRunsRequest, ListRunsResponse, Run, StartRunRequest, StopRunRequest};
use bellows_types::wire::InvalidField;
use bellows_types::{AppId, Millis};
use prost::Message;
use tonic::Status;

use super::Services;
use super::releases::app_changed;
use crate::auth::ApiCall;
use crate::status::status_of_refusal;

/// The command and the variables are stored in the log.
const MAX_REQUEST_BYTES: usize = 64 << 10;

impl Services {
    pub(super) async fn start_run(&self, by: &ApiCall, message: StartRunRequest) -> Result<Run, Status> {
        if message.encoded_len() > MAX_REQUEST_BYTES {
            return Err(InvalidField::new(
                "command",
                "has more than 64 KiB with its variables; pass long texts as input",
            )
            .into());
        }
        by.notes.detail([&message.command[..], &message.args].concat().join(" "));
        let (tenant, name) = by.app(message.tenant, message.app)?;
        let request = Request::StartRun(Box::new(RunRequest {
            tenant: tenant.clone(),
            name,
            command: message.command,
            args: message.args,
            env: message.env,
            user: Some(message.user).filter(|user| !user.is_empty()),
            working_dir: Some(message.working_dir).filter(|folder| !folder.is_empty()),
            is_interactive: message.interactive,
            deadline: message.deadline_ms.map(Millis),
        }));
        let notices = self.preview(by, &message.idempotency_key, request.clone()).await?.notices;
        self.group.lock_out_first_release().await?;
        let id = app_changed(self.request(by, &message.idempotency_key, request).await?)?.id;
        Ok(Run { notice: notices.join("; "), ..self.find_run(by, tenant, id).await? })
    }

    pub(super) async fn stop_run(&self, by: &ApiCall, message: StopRunRequest) -> Result<Run, Status> {
        let tenant = by.tenant_or_default(message.tenant);
        by.notes.object(Some(&tenant), format!("run {}", message.id));
        let request = Request::StopRun { tenant: tenant.clone(), id: AppId(message.id), exit_code: message.exit_code };
        self.request(by, "", request).await?;
        self.find_run(by, tenant, message.id).await
    }

    pub(super) async fn list_runs(
        &self,
        by: &ApiCall,
        mut message: ListRunsRequest,
    ) -> Result<ListRunsResponse, Status> {
        message.tenant = by.tenant_or_default(message.tenant);
        if !message.app.is_empty() {
            by.app(message.tenant.clone(), message.app.clone())?;
        }
        let grant = by.listed_apps(message.tenant.clone())?;
        let runs = self.driver.read(move |core| select(core, &grant, message)).await?;
        Ok(ListRunsResponse { runs: runs.map_err(|refusal| status_of_refusal(&refusal))? })
    }

    async fn find_run(&self, by: &ApiCall, tenant: String, id: u32) -> Result<Run, Status> {
        let found = self.list_runs(by, ListRunsRequest { tenant, app: String::new(), id }).await?.runs.pop();
        found.ok_or_else(|| status_of_refusal(&Refusal::unknown_run(AppId(id))))
    }
}

fn select(
    core: &Core,
    grant: &Grant,
    ListRunsRequest { tenant, app, id }: ListRunsRequest,
) -> Result<Vec<Run>, Refusal> {
    let apps: Vec<&App> = match app.is_empty() {
        true => core.view().readable_apps(grant),
        false => vec![core.model().find_app(&tenant, &app)?],
    };
    let mut runs = Vec::new();
    for app in apps {
        let selected = core.view().runs_of(app).filter(|run| id == 0 || run.id.0 == id);
        runs.extend(selected.map(|run| run_to_wire(app, core.view().run_row(run))));
    }
    runs.sort_by_key(|run| run.id);
    Ok(runs)
}

fn run_to_wire(app: &App, RunRow { run, has_ended, state, detail, replica }: RunRow) -> Run {
    let last = run.last_attempt.filter(|_| has_ended);
    Run {
        id: run.id.0,
        tenant: app.current.spec.tenant.clone(),
        app: app.current.spec.name.clone(),
        revision: run.revision.0,
        trigger: <&str>::from(run.trigger).to_owned(),
        by: run.by,
        state: state.to_owned(),
        detail,
        created_unix_ms: run.created_at.0,
        ended_unix_ms: has_ended.then_some(run.changed_at.0),
        attempts: run.attempts + u32::from(run.placed.is_some()),
        replica: replica.map(Into::into),
        exit: last.map(|last| Termination { exit: last.exit, reason: last.why, requested: false, at: last.at }.into()),
        notice: String::new(),
    }
}
