//! Starts and stops the controller and agents of a `dev` cluster.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use bellows_agent::Agent;
use bellows_bench::demo_image;
use bellows_cli::requests;
use bellows_controller::{Controller, ControllerConfig};
use bellows_image::Store;
use bellows_proto::operator::CreateTokenRequest;
use bellows_proto::types::AppSpec;
use bellows_types::error_chain;
use bellows_types::ports::INGRESS_PORT;

use super::agents;
use super::announce::{self, DevReady, Programs};
use super::plan::{self, DevFolders, NodePlan};
use super::{addresses, demo, leftovers};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;

const TOKEN_LIFETIME_MS: u64 = 600_000;

#[derive(Debug)]
pub struct DevConfig {
    pub folders: DevFolders,
    pub controllers: u8,
    pub nodes: Vec<NodePlan>,
    /// Path of the running executable.
    pub program: PathBuf,
    /// Whether to start the demo app.
    pub demo: bool,
    /// Address of the controller.
    pub listen: SocketAddr,
    pub dashboard: SocketAddr,
    /// Whether commands need $BELLOWS_CREDENTIAL, because the state folder is not the default one.
    pub export_credential: bool,
}

#[derive(Default)]
pub struct DevCluster {
    controllers: Vec<Controller>,
    agents: Vec<Agent>,
}

impl DevCluster {
    /// Returns when all nodes are up. After an error, call `stop` for what was started.
    pub async fn start(&mut self, config: &DevConfig, globals: &Globals) -> Result<DevReady, Failure> {
        remove_other_nodes(config).await?;
        let mut connection = self.start_controllers(config, globals).await?;
        let (address, page) = (self.controllers[0].address(), self.controllers[0].dashboard_address());
        let request = CreateTokenRequest { valid_ms: TOKEN_LIFETIME_MS, ..Default::default() };
        let token = connection.call(async |client| client.create_token(request.clone()).await).await?.token;
        stop_surviving_ingresses(config).await?;
        let ingresses = addresses::ingress_addresses(&config.nodes);
        for (plan, ingress) in config.nodes.iter().zip(&ingresses) {
            self.agents.push(agents::start(plan, config, *ingress, address, &token).await?);
        }
        let names: Vec<_> = config.nodes.iter().map(|node| node.name.clone()).collect();
        requests::nodes_up(&mut connection, &names).await?;
        requests::remove_other_nodes(&mut connection, &names).await?;
        let demo = config.demo.then(|| SocketAddr::from((ingresses[0], INGRESS_PORT)));
        if let Some(ingress) = demo {
            apply_demo(&mut connection, config, demo::app(&globals.tenant, ingress.ip())?).await?;
        }
        let programs = Programs::find(&config.program, &std::env::var_os("PATH").unwrap_or_default());
        Ok(DevReady {
            ready: true,
            pid: std::process::id(),
            state: config.folders.root.clone(),
            credential: config.folders.credential(),
            controller: address,
            dashboard: format!("http://{page}/"),
            ingress: ingresses.iter().map(|address| format!("http://{address}:{INGRESS_PORT}")).collect(),
            nodes: names,
            commands: announce::commands(demo, &programs),
            demo: demo.map(|ingress| format!("http://{ingress}")),
        })
    }

    /// Also starts the controllers of an earlier start with more of them, because the quorum needs them.
    async fn start_controllers(&mut self, config: &DevConfig, globals: &Globals) -> Result<Connection, Failure> {
        let start = async |config| Controller::start(config).await.map_err(|error| Failure::from_error(&error));
        self.controllers.push(start(controller_config(config, 1)).await?);
        link_credential(config, self.controllers[0].credential_path())?;
        let mut connection =
            Connection::open(&Globals { credential: Some(config.folders.credential()), ..globals.clone() })?;
        for number in 2..=u8::MAX {
            let mut next = ControllerConfig {
                join: vec![self.controllers[0].address().to_string()],
                ..controller_config(config, number)
            };
            match next.has_identity() {
                true => {}
                false if number > config.controllers => break,
                false => next.token = Some(requests::member_token(&mut connection, Default::default()).await?.token),
            }
            self.controllers.push(start(next).await?);
        }
        Ok(connection)
    }

    /// Waits until a controller or an agent fails, and returns the reason. The cluster must have started.
    pub async fn failure(&mut self) -> String {
        let stopped = futures_util::future::select_all(self.controllers.iter_mut().map(|one| Box::pin(one.stopped())));
        let controller = async { format!("the controller: {}", error_chain(&stopped.await.0)) };
        tokio::select! {
            reason = agents::failure(&self.agents) => reason,
            reason = controller => reason,
        }
    }

    /// Stops the agents, then the controller. Agents close their sessions before they stop replicas: otherwise the controller would replace
    /// them. Errors do not stop the sequence. What an agent cannot stop is stopped without it.
    pub async fn stop(self, config: &DevConfig) -> Result<(), Failure> {
        let stop = |agent: Agent| (agent.name().to_owned(), tokio::spawn(agents::stop(agent)));
        let stopping: Vec<_> = self.agents.into_iter().map(stop).collect();
        let mut problems = Vec::new();
        for (name, task) in stopping {
            let problem = match task.await {
                Ok(Ok(())) => continue,
                Ok(Err(problem)) => problem,
                Err(panic) => format!("{name}: {panic}"),
            };
            problems.extend(stop_without_agent(config, &name, problem).await);
        }
        for controller in self.controllers.into_iter().rev() {
            controller.shutdown().await;
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(Failure::failed(format!("not everything was stopped: {}", problems.join("; "))))
        }
    }
}

/// Stops what the agent could not stop because of `problem`. Returns what is still wrong.
async fn stop_without_agent(config: &DevConfig, name: &str, problem: String) -> Option<String> {
    let plan = config.nodes.iter().find(|plan| plan.name == name)?.clone();
    match tokio::task::spawn_blocking(move || leftovers::stop_all(&plan)).await {
        Ok(Ok(())) => {
            tracing::warn!(problem, "an agent failed to stop its replicas; they were stopped without it");
            None
        }
        Ok(Err(error)) => Some(format!("{problem}; the second attempt failed too: {}", error_chain(&error))),
        Err(panic) => Some(format!("{problem}; the second attempt failed too: {panic}")),
    }
}

/// `number` counts from 1. The first controller has the configured addresses.
fn controller_config(config: &DevConfig, number: u8) -> ControllerConfig {
    let defaults = ControllerConfig::new(config.folders.controller(number), config.folders.store());
    match number {
        1 => ControllerConfig {
            listen: config.listen,
            dashboard: config.dashboard,
            cluster: "dev".to_owned(),
            ..defaults
        },
        _ => defaults,
    }
}

/// Commands look for the credential at the top of the state folder.
fn link_credential(config: &DevConfig, credential: &Path) -> Result<(), Failure> {
    let link = config.folders.credential();
    let failed =
        |error: std::io::Error| Failure::failed(format!("cannot link {} to the credential: {error}", link.display()));
    match std::fs::remove_file(&link) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    std::os::unix::fs::symlink(credential, &link).map_err(failed)
}

/// After `dev` was killed, their ports would look like those of another program.
async fn stop_surviving_ingresses(config: &DevConfig) -> Result<(), Failure> {
    for state in config.nodes.iter().map(|node| node.state.clone()) {
        blocking(move || bellows_agent::stop_ingress(&state).map(drop).map_err(|error| Failure::from_error(&error)))
            .await?;
    }
    Ok(())
}

async fn remove_other_nodes(config: &DevConfig) -> Result<(), Failure> {
    let folders = &config.folders;
    let existing = plan::existing_nodes(folders)
        .map_err(|error| Failure::failed(format!("cannot list {}: {error}", folders.nodes().display())))?;
    for number in existing.into_iter().filter(|number| *number as usize > config.nodes.len()) {
        let first = &config.nodes[0];
        let plan = plan::node(folders, number, first.capacity, first.subnet);
        blocking(move || leftovers::remove_node(&plan)).await?;
    }
    Ok(())
}

/// Builds the image and applies the app.
async fn apply_demo(connection: &mut Connection, config: &DevConfig, app: AppSpec) -> Result<(), Failure> {
    let (store, program) = (config.folders.store(), config.program.clone());
    let build = move || Store::open(store).and_then(|store| demo_image::build_image(&store, &program));
    let digest = blocking(move || build().map_err(|error| Failure::from_error(&error))).await?;
    requests::register_image(connection, demo_image::NAME, &digest.to_string()).await?;
    requests::apply_and_wait(connection, app).await
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, Failure> + Send + 'static) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|panic| Err(Failure::failed(format!("a background task panicked: {panic}"))))
}
