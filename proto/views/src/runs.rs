//! Runs of jobs and commands.

use bellows_proto::operator::Run;
use bellows_proto::types::ended::Exit;
use bellows_types::reason::EXITED;
use schemars::JsonSchema;
use serde::Serialize;

use crate::objects::{non_empty, replica_id};

/// Shells add it to the number of the signal that ended a program.
pub const SIGNALLED: i32 = 128;
const SIGKILL: i32 = 9;

#[derive(Serialize, JsonSchema, Debug)]
pub struct RunView {
    pub run: u32,
    pub app: String,
    pub tenant: String,
    pub revision: u32,
    pub trigger: String,
    pub by: String,
    /// `waiting`, `running`, `stopping`, `succeeded`, `failed` or `cancelled`.
    pub state: String,
    pub detail: Option<String>,
    pub attempts: u32,
    pub exit_code: Option<u8>,
    pub replica: Option<String>,
    pub created_unix_ms: u64,
    pub ended_unix_ms: Option<u64>,
}

impl From<&Run> for RunView {
    fn from(run: &Run) -> Self {
        Self {
            run: run.id,
            app: run.app.clone(),
            tenant: run.tenant.clone(),
            revision: run.revision,
            trigger: run.trigger.clone(),
            by: run.by.clone(),
            state: run.state.clone(),
            detail: non_empty(run.detail.clone()),
            attempts: run.attempts,
            exit_code: exit_code(run),
            replica: run.replica.as_ref().map(replica_id),
            created_unix_ms: run.created_unix_ms,
            ended_unix_ms: run.ended_unix_ms,
        }
    }
}

/// Returns the exit code of a program that has ended without being stopped.
pub fn exit_code(run: &Run) -> Option<u8> {
    let ended = run.exit.as_ref().filter(|ended| ended.why.as_ref().is_some_and(|why| why.code == EXITED))?;
    let code = match ended.exit? {
        Exit::Code(code) => code,
        Exit::Signal(signal) => SIGNALLED + signal,
        Exit::OutOfMemory(_) => SIGNALLED + SIGKILL,
        Exit::NotStarted(_) | Exit::Unknown(_) => return None,
    };
    Some(code.to_le_bytes()[0])
}
