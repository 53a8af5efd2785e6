//! The threads of a controller. Each kind of work has its own, so that none waits in the queue of another.
//!
//! | thread | work |
//! | --- | --- |
//! | `raft` | Raft's ticks and messages, and their connections in both directions |
//! | `core` | the driver: all decisions, and reads of the core's state |
//! | `agents` | the connections of agents |
//! | those of the caller's runtime | TLS handshakes, calls of operators, pages, metrics and background tasks |

use std::convert::Infallible;
use std::io;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::error::StartError;

/// Dropping it cancels the tasks on these threads, and ends them.
pub(crate) struct ControllerThreads {
    pub(crate) raft: OwnRuntime,
    pub(crate) core: OwnRuntime,
    pub(crate) agents: OwnRuntime,
}

impl ControllerThreads {
    pub(crate) fn start() -> Result<Self, StartError> {
        let start = |purpose, name, workers| {
            OwnRuntime::start(name, workers).map_err(|source| StartError::Thread { purpose, source })
        };
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Self {
            raft: start("Raft", "raft", 1)?,
            core: start("the decisions", "core", 1)?,
            agents: start("the connections of agents", "agents", cpus / 2)?,
        })
    }
}

pub(crate) struct OwnRuntime {
    pub(crate) handle: Handle,
    _keeps_running: oneshot::Sender<Infallible>,
}

impl OwnRuntime {
    fn start(name: &str, workers: usize) -> io::Result<Self> {
        let mut builder = if workers > 1 { Builder::new_multi_thread() } else { Builder::new_current_thread() };
        builder.worker_threads(workers.max(1)).thread_name(name).enable_all();
        let (keeps_running, dropped) = oneshot::channel();
        let (started, handle) = std::sync::mpsc::sync_channel(1);
        // A runtime may not be dropped inside another one, so only its own thread ever has it.
        std::thread::Builder::new().name(name.to_owned()).spawn(move || match builder.build() {
            Ok(runtime) => drop((started.send(Ok(runtime.handle().clone())), runtime.block_on(dropped))),
            Err(error) => drop(started.send(Err(error))),
        })?;
        Ok(Self { handle: handle.recv().map_err(io::Error::other)??, _keeps_running: keeps_running })
    }
}
