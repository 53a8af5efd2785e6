//! Health checks by a program in the container, which succeeds with exit code 0. Its output is read, so that it never blocks, and the first
//! bytes appear in the message of a failure.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::ReplicaId;
use bellows_proto::types::AppSpec;
use bellows_runtime::handle::{ContainerExit, Error, ExecProcess, ExecStdio, ExecStreams};
use bellows_types::error_chain;

use super::{CheckError, HealthChecker};
use crate::calls::{AsyncPipe, registered};
use crate::replicas::containers::container_id;
use crate::replicas::launch::container_spec;
use crate::wire::convert::own_manifest;

/// Output in the message of a failed check.
const MAX_OUTPUT_BYTES: usize = 200;

/// A launcher that takes longer has failed.
const START_TIMEOUT: Duration = Duration::from_secs(10);

impl HealthChecker {
    pub(super) async fn start_program(
        &self,
        replica: ReplicaId,
        attempt: u32,
        command: Vec<String>,
        app: &Arc<AppSpec>,
    ) -> Result<ExecProcess, CheckError> {
        let (images, containers) = (self.images.clone(), self.containers.clone());
        let (node, app, mounts) = (self.node.clone(), app.clone(), self.mounts.clone());
        let start = move || {
            let image = images.ready(own_manifest(&app)).map_err(|error| CheckError::NotRun(error_chain(&error)))?;
            let mut spec = container_spec(container_id(replica, attempt), replica, &node, &app, &image)
                .map_err(|error| CheckError::NotRun(error_chain(&error)))?;
            spec.args = command;
            mounts.add_variables(&app, &mut spec).map_err(CheckError::NotRun)?;
            containers.execute(&spec, ExecStdio::Pipes).map_err(|error| start_error(&error))
        };
        match tokio::time::timeout(START_TIMEOUT, tokio::task::spawn_blocking(start)).await {
            Ok(Ok(started)) => started,
            Ok(Err(_)) => Err(CheckError::NotRun("the thread that starts the check ended early".to_owned())),
            Err(_) => Err(CheckError::NotRun(format!("the check did not start within {START_TIMEOUT:?}"))),
        }
    }
}

/// Only a program that cannot run in the container is a failure of the replica.
fn start_error(error: &Error) -> CheckError {
    match error {
        Error::Enter { .. } => CheckError::Failed(error_chain(error)),
        _ => CheckError::NotRun(error_chain(error)),
    }
}

/// Waits for the program. If this future is dropped before, the program is killed.
pub(super) async fn wait_for_exit(mut process: ExecProcess) -> Result<(), CheckError> {
    let exit = registered(process.as_fd().try_clone_to_owned()?)?;
    let ExecStreams::Pipes { input, output, errors } = &mut process.streams else {
        return Err(CheckError::NotRun("the check's program was given a terminal instead of pipes".to_owned()));
    };
    drop(input.take());
    let (output, errors) = (AsyncPipe::new(output.try_clone()?)?, AsyncPipe::new(errors.try_clone()?)?);
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let exited = exit.readable();
    tokio::pin!(exited);
    let (mut more_output, mut more_errors) = (true, true);
    loop {
        tokio::select! {
            chunk = output.read(), if more_output => more_output = keep(&mut stdout, chunk?),
            chunk = errors.read(), if more_errors => more_errors = keep(&mut stderr, chunk?),
            ready = &mut exited => {
                drop(ready?);
                break;
            }
        }
    }
    keep(&mut stderr, errors.read_now()?);
    keep(&mut stdout, output.read_now()?);
    let written = if stderr.is_empty() { stdout } else { stderr };
    let failed = |exit| Err(CheckError::Failed(with_output(exit, &written)));
    match process.wait().map_err(|error| CheckError::NotRun(error_chain(&error)))? {
        ContainerExit::Code(0) => Ok(()),
        ContainerExit::Code(code) => failed(format!("exit code {code}")),
        ContainerExit::Signal(signal) => failed(format!("signal {signal}")),
        ContainerExit::OutOfMemory => failed("the check's program ran out of memory".to_owned()),
        // The process that supervises the program was killed, and the program with it.
        ContainerExit::Unknown => Err(CheckError::NotRun("the check's program was killed".to_owned())),
    }
}

/// Keeps the first bytes of the output. Returns false at its end.
fn keep(output: &mut Vec<u8>, chunk: Vec<u8>) -> bool {
    let room = MAX_OUTPUT_BYTES.saturating_sub(output.len());
    output.extend_from_slice(&chunk[..chunk.len().min(room)]);
    !chunk.is_empty()
}

fn with_output(exit: String, output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    match text.split_whitespace().collect::<Vec<_>>().join(" ") {
        line if line.is_empty() => exit,
        line => format!("{exit}, {line}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_output_is_shown_on_one_line() {
        let mut output = Vec::new();
        assert!(keep(&mut output, b"no\n  hope\n".to_vec()));
        assert!(!keep(&mut output, Vec::new()));
        assert!(keep(&mut output, vec![b'x'; 1_000]));
        assert_eq!(output.len(), MAX_OUTPUT_BYTES);
        assert_eq!(with_output("exit code 1".to_owned(), b"no\n  hope\n"), "exit code 1, no hope");
        assert_eq!(with_output("exit code 1".to_owned(), b"\n"), "exit code 1");
    }
}
