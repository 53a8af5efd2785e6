//! `bellows cp`: copies files in or out of a replica as a tar archive. A process in the container packs and unpacks it.

use std::os::fd::AsFd;

use bellows_proto::node::CopyCall;
use bellows_proto::node::call_reply::Body;
use bellows_proto::types;
use bellows_runtime::handle::{ContainerExit, ExecStreams, FileCopy};
use tokio::sync::watch;

use super::exec::{ExecError, feed_input, forward_output};
use super::pipe::{AsyncPipe, registered};
use super::{CallServer, Caller};
use crate::wire::convert;

/// Kept bytes of the error output.
const MAX_ERROR_BYTES: usize = 4 << 10;

impl CallServer {
    pub(super) async fn copy(&self, call: CopyCall, caller: Caller) -> Result<(), ExecError> {
        let replica = convert::replica(call.replica)?;
        let what = parse(call.copy.unwrap_or_default())?;
        let found = self.find_running(replica).await?;
        let _command = self.begin_command(replica, found.attempt).await?;
        let (spec, _) = self.container_spec(replica, found).await?;
        let containers = self.containers.clone();
        let start = move || containers.copy(&spec, what).map_err(|error| ExecError::Runtime(Box::new(error)));
        let mut execution = tokio::task::spawn_blocking(start).await.map_err(|_| ExecError::Interrupted)??;
        let exit = registered(execution.as_fd().try_clone_to_owned()?)?;
        let ExecStreams::Pipes { input, output, errors } = &mut execution.streams else {
            return Err(ExecError::Interrupted);
        };
        let input = input.take().map(AsyncPipe::new).transpose()?.map(std::sync::Arc::new);
        let (output, errors) = (AsyncPipe::new(output.try_clone()?)?, AsyncPipe::new(errors.try_clone()?)?);
        let (replies, inputs) = caller.split();
        let (exited, has_exited) = watch::channel(false);
        let feed_input = feed_input(&execution.streams, input, inputs, false, &replies);
        let send_output = forward_output(&output, Body::Data, &replies, has_exited);
        let read_errors = read_errors(&errors);
        let wait = async {
            let result = exit.readable().await;
            exited.send_replace(true);
            result.map(drop).map_err(ExecError::from)
        };
        let finish = async { tokio::try_join!(send_output, read_errors, wait) };
        let message = tokio::select! {
            result = finish => result?.1,
            error = feed_input => return Err(error),
        };
        match execution.wait().map_err(|error| ExecError::Runtime(Box::new(error)))? {
            ContainerExit::Code(0) => Ok(()),
            ContainerExit::Code(_) => Err(ExecError::Copy(message)),
            other => Err(ExecError::Copy(format!(
                "the process that copies was killed ({other:?}): the replica has exited or has no memory left"
            ))),
        }
    }
}

fn parse(copy: types::Copy) -> Result<FileCopy, ExecError> {
    let types::Copy { path, into, folder } = copy;
    if !path.starts_with('/') || path.contains('\0') {
        return Err(ExecError::Copy(format!("{path:?} is not an absolute path in the replica: start it with \"/\"")));
    }
    let path = path.into();
    Ok(if into { FileCopy::In { path, must_be_directory: folder } } else { FileCopy::Out { path } })
}

/// Reads the error output to its end and returns the first part.
async fn read_errors(errors: &AsyncPipe) -> Result<String, ExecError> {
    let mut text = Vec::new();
    loop {
        match errors.read().await? {
            chunk if chunk.is_empty() => return Ok(String::from_utf8_lossy(&text).into_owned()),
            chunk => text.extend(chunk.into_iter().take(MAX_ERROR_BYTES.saturating_sub(text.len()))),
        }
    }
}
