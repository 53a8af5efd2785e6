//! `bellows controller`.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellows_controller::{Controller, ControllerConfig, DEFAULT_CERTIFICATE_LIFE, DEFAULT_ELECTION_TIMEOUT, Rules};
use bellows_types::feature_level;
use bellows_types::pool::PoolSpec;
use bellows_types::ports::{CONTROLLER_PORT, DASHBOARD_PORT};
use clap::Args;
use serde_json::json;

use super::recovery::DEFAULT_STATE;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::signals::ShutdownSignals;
use crate::{logging, output, service_manager, units};

const RELEASE_MEMORY_EVERY: Duration = Duration::from_secs(30);

const AFTER: &str = "\
The first start creates the cluster: its certificate authority, an administrator's credential and an empty log. SIGTERM and Ctrl-C stop \
the controller; kill -9 loses no acknowledged change either. Replicas keep running without it.

The --allow-* flags only give the first values of the cluster's settings. Once those are stored, the flags are ignored: use `bellows settings add` and `bellows settings rm`.

Examples:
  bellows controller --advertise 10.0.0.5
  bellows controller --join 10.0.0.5:7400 --token TOKEN       on two more servers, to survive the loss of one
  bellows controller --state ./state --listen 127.0.0.1:0     use a free port, for tests
  export BELLOWS_CREDENTIAL=/var/lib/bellows/controller/credential.json; bellows status

Logs go to stderr. $BELLOWS_LOG sets the level, for example BELLOWS_LOG=debug.

JSON: one line when it is ready: {controller, dashboard, credential, token}. token is null unless it is the leader";

/// Validity of the printed token.
const TOKEN_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// Run a controller, which stores the apps and places their replicas
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ControllerArgs {
    /// Folder for the log, the certificate authority and the credential
    #[arg(long, value_name = "FOLDER", default_value = DEFAULT_STATE)]
    state: PathBuf,

    /// Address for commands and agents, with mutual TLS; port 0 picks a free port
    #[arg(long, value_name = "ADDRESS", value_parser = units::listen_address, default_value_t = (Ipv4Addr::UNSPECIFIED, CONTROLLER_PORT).into())]
    listen: SocketAddr,

    /// Address for the dashboard, the HTTP API and /metrics, over HTTP and HTTPS
    #[arg(long, value_name = "ADDRESS", value_parser = units::listen_address, default_value_t = (Ipv4Addr::LOCALHOST, DASHBOARD_PORT).into())]
    dashboard: SocketAddr,

    /// PEM file with the dashboard's certificate chain and key [default: one from the cluster's authority]
    #[arg(long, value_name = "FILE")]
    dashboard_certificate: Option<PathBuf>,

    /// How long the certificates of nodes and controllers are valid; they renew themselves [default: a year]
    #[arg(long, value_name = "DURATION", value_parser = certificate_life)]
    certificate_life: Option<Duration>,

    /// Folder for images [default: `images` in the state folder]
    #[arg(long, value_name = "FOLDER")]
    store: Option<PathBuf>,

    /// Name of the cluster; only used by the first start
    #[arg(long, value_name = "NAME", default_value = "bellows")]
    cluster: String,

    /// Host name or address under which others reach this controller; can be repeated. Credentials contain the first one [default: the address of --listen]
    #[arg(long, value_name = "HOST")]
    advertise: Vec<String>,

    /// A /16 for the addresses of replicas and apps; only used until the first node has joined [default: one that is free]
    #[arg(long, value_name = "SUBNET")]
    range: Option<bellows_types::ClusterRange>,

    /// Join the cluster of the controller at this address instead of founding one; can be repeated
    #[arg(long, value_name = "HOST:PORT", value_parser = super::agent::controller)]
    join: Vec<String>,

    /// Token from `bellows token --controller`; only needed for the first start with --join
    #[arg(long, env = "BELLOWS_TOKEN", hide_env_values = true)]
    token: Option<String>,

    /// Keep the cluster at this feature level; with 11, the upgrade from 0.4 can be undone
    #[arg(long, value_name = "LEVEL", default_value_t = feature_level::LATEST, value_parser = offered_level)]
    feature_level: u32,

    /// How long this controller waits for a silent leader before it starts an election; raise it for slow networks [default: 500ms]
    #[arg(long, value_name = "DURATION", value_parser = election_timeout)]
    election_timeout: Option<Duration>,

    /// File with node pools, which add and delete servers; give every controller the same one
    #[arg(long, value_name = "FILE")]
    pools: Option<PathBuf>,
    #[command(flatten)]
    allowed: super::settings::AllowFlags,
}

fn certificate_life(text: &str) -> Result<Duration, String> {
    let life = Duration::from_millis(units::duration_ms(text)?);
    let is_possible = (Duration::from_secs(10)..=5 * DEFAULT_CERTIFICATE_LIFE).contains(&life);
    is_possible.then_some(life).ok_or_else(|| "expected 10s to five years, for example 90d".to_owned())
}

fn offered_level(text: &str) -> Result<u32, String> {
    let level = text.parse().ok().filter(|level| *level <= feature_level::LATEST);
    let level = level.ok_or_else(|| format!("expected a number up to {}", feature_level::LATEST))?;
    feature_level::check("this controller", level).map(|()| level).map_err(|error| error.to_string())
}

fn election_timeout(text: &str) -> Result<Duration, String> {
    let milliseconds = units::duration_ms(text)?;
    let is_possible = (200..=10_000).contains(&milliseconds);
    is_possible
        .then(|| Duration::from_millis(milliseconds))
        .ok_or_else(|| "expected 200ms to 10s, for example 2s".to_owned())
}

pub async fn run(arguments: ControllerArgs, globals: &Globals) -> Result<(), Failure> {
    logging::start();
    // Each agent has a connection.
    bellows_agent::raise_descriptor_limit();
    let mut signals = ShutdownSignals::install()?;
    let mut controller = Controller::start(config(arguments)?).await.map_err(|error| Failure::from_error(&error))?;
    print_ready(&controller, globals).await?;
    service_manager::notify_ready();
    let failure = tokio::select! {
        () = signals.next() => None,
        error = controller.stopped() => Some(error),
        never = keep_releasing_memory() => match never {},
    };
    tracing::info!("stopping the controller");
    signals.finish(controller.shutdown()).await?;
    failure.map_or(Ok(()), |error| Err(Failure::from_error(&error)))
}

/// A burst of orders and reports would otherwise keep its memory: more than 100 MiB after 100,000 starts.
async fn keep_releasing_memory() -> Infallible {
    loop {
        tokio::time::sleep(RELEASE_MEMORY_EVERY).await;
        bellows_runtime::release_free_memory();
    }
}

/// Also checks `agent_flags`. A mistake in them would otherwise only show as rented servers that never join.
fn load_pools(path: &Path) -> Result<Vec<PoolSpec>, Failure> {
    let pools = crate::appfile::load_pools(path)?;
    for pool in &pools {
        super::agent::check_script_flags(&["--name=node"], &pool.agent_flags)
            .map_err(|failure| failure.context(&format!("{}: agent_flags of pool {}", path.display(), pool.name)))?;
    }
    Ok(pools)
}

fn config(arguments: ControllerArgs) -> Result<ControllerConfig, Failure> {
    Ok(ControllerConfig {
        pools: arguments.pools.as_deref().map(load_pools).transpose()?.unwrap_or_default(),
        store: arguments.store.unwrap_or_else(|| arguments.state.join("images")),
        state: arguments.state,
        listen: arguments.listen,
        dashboard: arguments.dashboard,
        dashboard_certificate: arguments.dashboard_certificate,
        cluster: arguments.cluster,
        certificate_life: arguments.certificate_life.unwrap_or(DEFAULT_CERTIFICATE_LIFE),
        advertise: arguments.advertise,
        permitted: bellows_controller::settings_from_wire(Some(arguments.allowed.into())),
        join: arguments.join,
        token: arguments.token,
        feature_level: arguments.feature_level,
        range: arguments.range,
        election_timeout: arguments.election_timeout.unwrap_or(DEFAULT_ELECTION_TIMEOUT),
        seed: rand::random(),
        rules: Rules::default(),
    })
}

async fn print_ready(controller: &Controller, globals: &Globals) -> Result<(), Failure> {
    let token = match controller.create_token(TOKEN_LIFETIME).await {
        Ok(token) => Some(token),
        Err(_) if !controller.leads() => None,
        Err(error) => {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "cannot create a join token yet; `bellows token` creates one later"
            );
            None
        }
    };
    let (address, dashboard) = (controller.address(), controller.dashboard_address());
    let credential = controller.credential_path().display();
    if globals.json() {
        return output::json_line(&json!({
            "controller": format!("https://{address}"),
            "dashboard": format!("http://{dashboard}"),
            "credential": credential.to_string(),
            "token": token,
        }));
    }
    output::line(&format!("controller  {address}"))?;
    output::line(&format!("dashboard   http://{dashboard}"))?;
    output::line(&format!("credential  {credential}"))?;
    // systemd writes stdout to the journal, where other users may read the token.
    match token.filter(|_| output::is_terminal()) {
        Some(token) => output::line(&format!(
            "To add a server, run on it within 1h:\n  bellows agent --controller {address} --token {token}"
        )),
        None => output::line("`bellows token` shows how to add a server"),
    }
}
