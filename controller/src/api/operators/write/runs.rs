//! Requests that start and stop runs.

use bellows_core::input::{Request, RunRequest};
use bellows_proto::operator::{Run, StartRunRequest, StopRunRequest};
use bellows_types::wire::InvalidField;
use bellows_types::{AppId, Millis};
use prost::Message;
use tonic::Status;

use super::releases::app_changed;
use crate::auth::ApiCall;
use crate::services::Services;

/// The command and the variables are stored in the log.
const MAX_REQUEST_BYTES: usize = 64 << 10;

impl Services {
    pub(crate) async fn start_run(&self, by: &ApiCall, message: StartRunRequest) -> Result<Run, Status> {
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
        let id = app_changed(self.request(by, &message.idempotency_key, request).await?)?.id;
        Ok(Run { notice: notices.join("; "), ..self.find_run(by, tenant, id).await? })
    }

    pub(crate) async fn stop_run(&self, by: &ApiCall, message: StopRunRequest) -> Result<Run, Status> {
        let tenant = by.tenant_or_default(message.tenant);
        by.notes.object(Some(&tenant), format!("run {}", message.id));
        let request = Request::StopRun { tenant: tenant.clone(), id: AppId(message.id), exit_code: message.exit_code };
        self.request(by, "", request).await?;
        self.find_run(by, tenant, message.id).await
    }
}
