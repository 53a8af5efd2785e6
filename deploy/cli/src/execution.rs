//! How commands run. Each creates its async runtime only if it needs one: commands that fork must not have threads.

use std::pin::{Pin, pin};

use crate::failure::Failure;

pub fn require_root(command: &str) -> Result<(), Failure> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "{command} must run as root, because it creates namespaces, cgroups and network interfaces"
    ))
    .hint("run it with sudo"))
}

/// Runs a client command on one thread, which starts faster.
pub fn client<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    run_client(pin!(command))
}

/// Takes a trait object, because each type of future would get its own copy of tokio's event loops.
fn run_client<T>(command: Pin<&mut dyn Future<Output = Result<T, Failure>>>) -> Result<T, Failure> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(no_runtime)?.block_on(command)
}

/// Runs a server command with a thread for each CPU.
pub fn server(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    run_server(pin!(command))
}

fn run_server(command: Pin<&mut dyn Future<Output = Result<(), Failure>>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(no_runtime)?;
    let result = runtime.block_on(command);
    // The process exits now. Dropping the runtime would make other threads panic if the shutdown was aborted.
    std::mem::forget(runtime);
    result
}

/// A server that has lost a thread keeps running without doing all its work. Ending the process lets systemd restart it; replicas keep running.
///
/// Release builds do not unwind. Without this they would end with SIGABRT, and might dump their secrets into a core
/// file.
pub fn exit_on_panic() {
    const EXIT_CODE: i32 = 101;
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::exit(EXIT_CODE);
    }));
}

fn no_runtime(error: std::io::Error) -> Failure {
    Failure::failed(format!("cannot start threads: {error}")).hint("check the limits `ulimit -u` and `ulimit -n`")
}
