//! The demo app of `bellows dev --demo`: an HTTP server that burns CPU, holds memory, hangs or crashes on request.
//!
//! Reading order: [`run`], `routes` (the requests), `load` (CPU and memory use), `page`, `client`.

mod client;
mod load;
mod page;
mod routes;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use clap::Args;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::Failure;

/// Run the demo app on port $PORT (default 8080)
#[derive(Args, Debug)]
pub struct DemoAppArgs {
    /// Exit on SIGTERM at once, like a program without a handler
    #[arg(long)]
    abrupt: bool,
    /// Send a request to a running demo app and print the answer, for machines without curl
    #[arg(long, value_name = "URL", conflicts_with = "abrupt")]
    get: Option<axum::http::Uri>,
}

const DEFAULT_PORT: u16 = 8080;

/// How long requests in progress may continue after SIGTERM. Shorter than the default `stop_grace` of 10 s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    #[error("$PORT is {0:?}; set it to a port from 1 to 65535, or unset it for {DEFAULT_PORT}")]
    InvalidPort(String),
    #[error("cannot prepare the demo app's server")]
    Prepare(#[source] io::Error),
    #[error("cannot listen on {address}; choose another port with $PORT")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("the demo app's server failed")]
    Serve(#[source] io::Error),
}

/// Serves until SIGTERM or SIGINT, or sends one request.
pub fn run(arguments: DemoAppArgs) -> Result<(), Failure> {
    if let Some(url) = &arguments.get {
        return client::get(url)?.lines().try_for_each(crate::output::line);
    }
    run_server(arguments.abrupt).map_err(|error| Failure::from_error(&error))
}

#[expect(clippy::print_stdout, reason = "runs in a replica, and writes to its log")]
fn run_server(abrupt: bool) -> Result<(), DemoError> {
    let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port(std::env::var("PORT").ok())?));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(DemoError::Prepare)?;
    runtime.block_on(async {
        let shutdown: Pin<Box<dyn Future<Output = ()> + Send>> = match abrupt {
            true => Box::pin(std::future::pending()),
            false => Box::pin(shutdown_signal().map_err(DemoError::Prepare)?),
        };
        let listener = TcpListener::bind(address).await.map_err(|source| DemoError::Listen { address, source })?;
        println!("demo app listens on {address}");
        serve(listener, shutdown).await
    })
}

fn port(variable: Option<String>) -> Result<u16, DemoError> {
    match variable {
        None => Ok(DEFAULT_PORT),
        Some(text) => text.parse().ok().filter(|port| *port != 0).ok_or(DemoError::InvalidPort(text)),
    }
}

fn shutdown_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Serves until `shutdown` completes, then gives requests in progress [`SHUTDOWN_TIMEOUT`].
async fn serve(listener: TcpListener, shutdown: impl Future<Output = ()> + Send + 'static) -> Result<(), DemoError> {
    let (sender, mut shutting_down) = tokio::sync::watch::channel(false);
    let shutdown = async move {
        shutdown.await;
        sender.send_replace(true);
    };
    let timeout = async move {
        // The channel closes only when the server has finished.
        let _ = shutting_down.wait_for(|started| *started).await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    let server = axum::serve(listener, routes::router()).with_graceful_shutdown(shutdown);
    tokio::select! {
        served = server => served.map_err(DemoError::Serve),
        () = timeout => Ok(()),
    }
}
