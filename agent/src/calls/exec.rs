//! `bellows exec`: executes a program in a running replica. The program is killed when the call ends.

use std::io;
use std::sync::Arc;

use bellows_agent_core::{Lifecycle, ReplicaId};
use bellows_image::Image;
use bellows_proto::node::call_reply::Body;
use bellows_proto::node::{ExecCall, Started};
use bellows_proto::types::{self, NotExecuted};
use bellows_runtime::ContainerSpec;
use bellows_runtime::handle::{Error, ExecProcess, ExecStdio, TerminalSize};
use bellows_types::error_chain;
use nix::errno::Errno;

use super::program::Program;
pub(super) use super::program::{feed_input, forward_output};
use super::{CallServer, Caller, CallerDisconnected};
use crate::event::ReplicaStatus;
use crate::images::ImageError;
use crate::replicas::containers::container_id;
use crate::replicas::launch::container_spec;
use crate::wire::convert;
use crate::wire::convert::InvalidMessage;
use crate::wire::convert::own_manifest;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExecError {
    #[error(transparent)]
    InvalidMessage(#[from] InvalidMessage),
    #[error("replica {0} is not known on this node: it no longer runs, or never ran here")]
    Unknown(ReplicaId),
    #[error("replica {0} is not running yet, but {1}: try again when it runs")]
    NotYet(ReplicaId, &'static str),
    #[error("replica {0} {1}, so no command can be executed in it")]
    Ended(ReplicaId, &'static str),
    #[error("the spec of replica {0} is not in this node's journal")]
    NoSpec(ReplicaId),
    #[error("no command was given")]
    NoCommand,
    #[error("the image of replica {replica} cannot be used")]
    Image {
        replica: ReplicaId,
        #[source]
        source: Box<ImageError>,
    },
    #[error("cannot run the command as user {user:?}")]
    User {
        user: String,
        #[source]
        source: bellows_image::Error,
    },
    #[error(transparent)]
    Runtime(Box<Error>),
    #[error("{0}")]
    Rejected(String),
    #[error("{0}")]
    Copy(String),
    #[error("cannot transfer the command's input or output")]
    Stream(#[from] io::Error),
    #[error("a thread of this agent ended early")]
    Interrupted,
    #[error(transparent)]
    Disconnected(#[from] CallerDisconnected),
}

impl CallServer {
    pub(super) async fn exec(&self, call: ExecCall, caller: Caller) -> Result<(), ExecError> {
        let id = convert::replica(call.replica)?;
        let execution = call.execution.unwrap_or_default();
        if execution.command.first().is_none_or(String::is_empty) {
            return Err(ExecError::NoCommand);
        }
        let replica = self.find_running(id).await?;
        let _command = self.begin_command(id, replica.attempt).await?;
        let how = execution.terminal.map_or(ExecStdio::Pipes, |window| ExecStdio::Terminal(window_size(window)));
        let reads_input = execution.input;
        let (replies, inputs) = caller.split();
        match self.start(id, replica, execution, how).await {
            Ok(running) => {
                replies.send(Body::Started(Started {})).await?;
                Program::new(running, replies)?.run(inputs, reads_input).await
            }
            Err(ExecError::Runtime(error)) => match program_is_missing(&error) {
                Some(missing) => {
                    let text = error_chain(&error);
                    Ok(replies.send(Body::NotExecuted(NotExecuted { missing, text })).await?)
                }
                None => Err(ExecError::Runtime(error)),
            },
            Err(error) => Err(error),
        }
    }

    /// Returns a replica that is running, or an error that names its state.
    pub(super) async fn find_running(&self, id: ReplicaId) -> Result<ReplicaStatus, ExecError> {
        let replica = self.find_replica(id).await.ok_or(ExecError::Unknown(id))?;
        match replica.lifecycle {
            Lifecycle::Running => Ok(replica),
            Lifecycle::Ordered => Err(ExecError::NotYet(id, "ordered")),
            Lifecycle::Pulling => Err(ExecError::NotYet(id, "waiting for its image")),
            Lifecycle::Starting => Err(ExecError::NotYet(id, "starting")),
            Lifecycle::Stopping => Err(ExecError::Ended(id, "is stopping")),
            Lifecycle::Ended => Err(ExecError::Ended(id, "no longer runs")),
        }
    }

    /// Returns the spec that the replica's container was launched with, and its image.
    pub(super) async fn container_spec(
        &self,
        id: ReplicaId,
        replica: ReplicaStatus,
    ) -> Result<(ContainerSpec, Arc<Image>), ExecError> {
        let app = replica.spec.ok_or(ExecError::NoSpec(id))?;
        let (images, node, mounts) = (self.images.clone(), self.node.clone(), self.mounts.clone());
        let build = move || {
            let failed = |source| ExecError::Image { replica: id, source: Box::new(source) };
            let image = images.ready(own_manifest(&app)).map_err(failed)?;
            let mut spec =
                container_spec(container_id(id, replica.attempt), id, &node, &app, &image).map_err(failed)?;
            mounts.add_variables(&app, &mut spec).map_err(ExecError::Rejected)?;
            Ok((spec, image))
        };
        tokio::task::spawn_blocking(build).await.map_err(|_| ExecError::Interrupted)?
    }

    async fn start(
        &self,
        id: ReplicaId,
        replica: ReplicaStatus,
        execution: types::Execution,
        how: ExecStdio,
    ) -> Result<ExecProcess, ExecError> {
        let (mut spec, image) = self.container_spec(id, replica).await?;
        let containers = self.containers.clone();
        let execute = move || {
            apply_options(&mut spec, &image, execution)?;
            containers.execute(&spec, how).map_err(|error| ExecError::Runtime(Box::new(error)))
        };
        tokio::task::spawn_blocking(execute).await.map_err(|_| ExecError::Interrupted)?
    }
}

/// Replaces the app's command, and whatever else the caller chose.
fn apply_options(spec: &mut ContainerSpec, image: &Image, execution: types::Execution) -> Result<(), ExecError> {
    spec.args = execution.command;
    if !execution.working_dir.is_empty() {
        spec.working_dir = execution.working_dir.into();
    }
    if !execution.user.is_empty() {
        let user = image.user(&execution.user);
        let user = user.map_err(|source| ExecError::User { user: execution.user, source })?;
        set_variable(&mut spec.env, "HOME", &user.home);
        spec.user = crate::replicas::launch::process_user(user);
    }
    for (name, value) in execution.env {
        set_variable(&mut spec.env, &name, &value);
    }
    Ok(())
}

fn set_variable(env: &mut Vec<String>, name: &str, value: &str) {
    env.retain(|entry| entry.split_once('=').is_none_or(|(other, _)| other != name));
    env.push(format!("{name}={value}"));
}

pub(super) fn window_size(window: types::Window) -> TerminalSize {
    let clamped = |size: u32| u16::try_from(size).unwrap_or(u16::MAX);
    TerminalSize { columns: clamped(window.columns), rows: clamped(window.rows) }
}

/// Returns `None` if the failure has other causes than the program itself, else whether the program does not exist.
fn program_is_missing(error: &Error) -> Option<bool> {
    let Error::Enter { failure, .. } = error else { return None };
    let errno = failure.errno.map(Errno::from_raw);
    failure.step.starts_with("execute ").then_some(matches!(errno, Some(Errno::ENOENT | Errno::ENOTDIR)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_replaces_an_earlier_one() {
        let mut env = vec!["HOME=/".to_owned(), "HOMEPAGE=x".to_owned()];
        set_variable(&mut env, "HOME", "/root");
        assert_eq!(env, ["HOMEPAGE=x", "HOME=/root"]);
    }

    #[test]
    fn a_missing_program_is_told_from_other_failures() {
        let check = |step: &str, errno| {
            let id = bellows_runtime::ContainerId::new("a").expect("an id");
            let failure = bellows_runtime::launch::wire::StepFailure {
                step: step.to_owned(),
                cause: String::new(),
                errno: Some(errno),
                undo: None,
            };
            program_is_missing(&Error::Enter { id, failure })
        };
        assert_eq!(check("execute ls", Errno::ENOENT as i32), Some(true));
        assert_eq!(check("execute ls", Errno::EACCES as i32), Some(false));
        assert_eq!(check("go to the working directory /x", Errno::ENOENT as i32), None);
    }
}
