//! A controller that stops the newest replicas first and immediately, for comparison. It runs in this process, because
//! `bellows controller` has no such option.

use std::path::Path;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use bellows_cli::failure::Failure;
use bellows_controller::{Controller, ControllerConfig, Rules};
use bellows_core::rules::RetirementCost;
use bellows_local::loopback::ControllerAccess;
use tokio::sync::oneshot;

const TOKEN_LIFE: Duration = Duration::from_secs(600);

/// Stops the controller when dropped.
#[derive(Debug)]
pub struct NewestFirstController {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<Result<(), Failure>>>,
}

impl NewestFirstController {
    /// Starts the controller in a thread.
    pub fn start(state: &Path) -> Result<(Self, ControllerAccess), Failure> {
        let config = config(state);
        let (stop, stopped) = oneshot::channel();
        let (tell, reported) = mpsc::sync_channel(1);
        let life = move || bellows_cli::execution::server(live(config, tell, stopped));
        let thread = std::thread::Builder::new().name("rival".to_owned()).spawn(life);
        let thread =
            thread.map_err(|error| Failure::failed(format!("cannot start the controller for comparison: {error}")))?;
        let mut rival = Self { stop: Some(stop), thread: Some(thread) };
        match reported.recv() {
            Ok(ready) => Ok((rival, ready)),
            Err(_) => rival.end().and(Err(Failure::failed("the controller for comparison ended during its start"))),
        }
    }

    pub fn end(&mut self) -> Result<(), Failure> {
        // The send fails only when the controller has ended already.
        let _ = self.stop.take().map(|stop| stop.send(()));
        let ended = self.thread.take().map(JoinHandle::join);
        ended.unwrap_or(Ok(Ok(()))).unwrap_or_else(|_| Err(Failure::failed("the controller for comparison panicked")))
    }
}

impl Drop for NewestFirstController {
    fn drop(&mut self) {
        if let Err(failure) = self.end() {
            eprintln!("warning: {failure}");
        }
    }
}

fn config(state: &Path) -> ControllerConfig {
    ControllerConfig {
        cluster: "rival".to_owned(),
        rules: Rules { retirement_cost: |_| RetirementCost::NeverReady, park_first: false, ..Rules::default() },
        ..ControllerConfig::new(state.join("controller"), state.join("images"))
    }
}

async fn live(
    config: ControllerConfig,
    tell: mpsc::SyncSender<ControllerAccess>,
    stop: oneshot::Receiver<()>,
) -> Result<(), Failure> {
    let controller = Controller::start(config).await.map_err(|error| Failure::from_error(&error))?;
    let token = controller.create_token(TOKEN_LIFE).await.map_err(|error| Failure::from_error(&error))?;
    let ready = ControllerAccess {
        controller: controller.address().to_string(),
        credential: controller.credential_path().to_owned(),
        token,
    };
    if tell.send(ready).is_ok() {
        // Ends when the sender sends or is dropped.
        drop(stop.await);
    }
    controller.shutdown().await;
    Ok(())
}
