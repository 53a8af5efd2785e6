//! `bellows agent`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use bellows_agent::{Agent, AgentConfig, HealthAddress, Links, NodeIngress, ReplicaShutdown};
use bellows_ingress::{IngressConfig, ProxyRange, TlsConfig, TrustedProxies};
use bellows_runtime::Runtime;
use bellows_runtime::check::CheckConfig;
use bellows_runtime::handle::LauncherCommand;
use bellows_runtime::handle::{Capacity, Ipv4Subnet};
use bellows_types::ports::{AGENT_METRICS_PORT, HEALTH_PORT, INGRESS_PORT, INGRESS_TLS_PORT};
use clap::Args;
use serde_json::json;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::signals::ShutdownSignals;
use crate::{dev, execution, logging, output, units};

const AFTER: &str = "\
Needs root. SIGTERM and Ctrl-C stop the agent only: its replicas and its ingress keep serving, and the next agent with the same --state adopts them. \
An upgrade therefore restarts no replica and drops no request. \
To remove a server, run `bellows drain NODE --wait`, then `bellows node rm NODE`.

Examples:
  bellows agent --controller 10.0.0.5:7400 --token \"$TOKEN\" --label zone=a
  bellows agent --controller 10.0.0.5:7400              after the first start; --state has the node's certificate
  bellows agent --check                                 check that this server can run replicas
  bellows agent --name small --cpu 500m --memory 256Mi --controller 10.0.0.5:7400 --token \"$TOKEN\"

Logs go to stderr. $BELLOWS_LOG sets the level, for example BELLOWS_LOG=debug.

JSON: one line when the node has joined: {id, node, state, pid}. With --clean-up: {ended_replicas}. With --stop-ingress: {ended_ingresses}. With --check: a list of {feature, found, how, why, needed_for, without, mend, required}";

/// Run an agent, which runs replicas on this server
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct AgentArgs {
    /// Name of the node, unique in the cluster [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,

    /// Address of a controller; can be repeated, the first that answers is used
    #[arg(long = "controller", value_name = "HOST:PORT", required_unless_present_any = ["check", "clean_up", "stop_ingress"], value_parser = controller)]
    controllers: Vec<String>,

    /// Token from `bellows token`; needed for the first start only
    #[arg(long, value_name = "TOKEN", env = "BELLOWS_TOKEN", hide_env_values = true)]
    token: Option<String>,

    /// How long to retry joining the cluster
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = units::duration_ms)]
    join_timeout: u64,

    /// Folder for the node's certificate, journal and logs
    #[arg(long, value_name = "FOLDER", default_value = "/var/lib/bellows/agent")]
    state: PathBuf,

    /// Folder for images; agents on one machine can share it [default: `images` in the state folder]
    #[arg(long, value_name = "FOLDER")]
    store: Option<PathBuf>,

    /// Remove images that have been unused for this long, and sooner when the disk is 85 % full [default: 168h]
    #[arg(long, value_name = "DURATION", value_parser = units::duration_ms)]
    image_max_age: Option<u64>,

    /// Node label for `constraints` and `spread` in app files; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,

    /// CPU for all replicas together; requires --memory [default: all]
    #[arg(long, value_name = "CPU", value_parser = units::cpu_milli, requires = "memory")]
    cpu: Option<u64>,

    /// Memory for all replicas together; requires --cpu [default: all]
    #[arg(long, value_name = "SIZE", value_parser = units::bytes, requires = "cpu")]
    memory: Option<u64>,

    /// With --cpu, do not count this node as overloaded when other programs use the machine's CPUs; for test clusters on one machine
    #[arg(long, env = "BELLOWS_IGNORE_MACHINE_LOAD")]
    ignore_machine_load: bool,

    /// IP addresses for replicas, private to this server [default: those of the last start, at first the cluster's]
    #[arg(long, value_name = "SUBNET")]
    subnet: Option<Ipv4Subnet>,

    /// Name of the cgroup that holds all replicas [default: bellows-NAME]
    #[arg(long, value_name = "NAME")]
    cgroup: Option<String>,

    /// First host user id for replicas; each replica uses a range of 65,536 ids
    #[arg(long, value_name = "ID", default_value_t = 0x1000_0000)]
    uid_base: u32,

    /// Address on which the node accepts requests to apps
    #[arg(long, value_name = "ADDRESS", default_value = "0.0.0.0")]
    ingress: IpAddr,

    /// Address of this server on which other nodes forward requests to its replicas. `auto` is port 7443 of the address from which it reaches the controllers; with `off`, only requests that arrive here reach them [default: auto if that port is free]
    #[arg(long, value_name = "ADDRESS:PORT|auto|off", value_parser = link_address)]
    links: Option<LinkAddress>,

    /// Serve the agent's Prometheus metrics here. `auto` is port 7481 on the interface towards the controller
    #[arg(long, value_name = "ADDRESS:PORT|auto|off", default_value = "off", value_parser = link_address)]
    metrics: LinkAddress,

    /// Address for the health checks of load balancers; they fail during a drain. `auto` is port 7482 of --ingress [default: auto if that port is free]
    #[arg(long, value_name = "ADDRESS:PORT|auto|off", value_parser = link_address)]
    health: Option<LinkAddress>,

    /// Port for routes without `listen`; can be repeated
    #[arg(long = "ingress-port", value_name = "PORT", default_values_t = [INGRESS_PORT])]
    ingress_ports: Vec<u16>,

    /// Folder with TLS certificates, NAME.crt and NAME.key in PEM format; new files are loaded without a restart
    #[arg(long, value_name = "FOLDER")]
    certificates: Option<PathBuf>,

    /// TLS port for routes without `listen`; can be repeated [default: 8443, with --certificates or once a route has a certificate]
    #[arg(long = "ingress-tls-port", value_name = "PORT")]
    tls_ports: Vec<u16>,

    /// NAME of the certificate for hosts that no certificate covers [default: the only one]
    #[arg(long, value_name = "NAME", requires = "certificates")]
    default_certificate: Option<String>,

    /// After an upgrade or a change of flags, how long the previous ingress keeps its open connections [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = units::duration_ms)]
    handover_time: Option<u64>,

    /// Address or range of load balancers whose X-Forwarded-*, Forwarded and PROXY headers are accepted; can be repeated
    #[arg(long = "trusted-proxy", value_name = "RANGE")]
    trusted_proxies: Vec<ProxyRange>,

    /// Port on which trusted proxies must send a PROXY header; needed for TCP routes, optional for HTTP; can be repeated
    #[arg(long = "proxy-protocol-port", value_name = "PORT", requires = "trusted_proxies")]
    proxy_protocol_ports: Vec<u16>,

    /// DNS server for replicas with `egress`; can be repeated [default: this server's own]
    #[arg(long = "name-server", value_name = "ADDRESS")]
    name_servers: Vec<IpAddr>,

    /// Check this server by starting test containers, and exit; exit code 1 if a required feature is missing
    #[arg(long)]
    pub check: bool,

    /// Stop the replicas and the ingress that a stopped agent with these flags has left, remove their networks and cgroups, and exit
    #[arg(long, conflicts_with = "check")]
    clean_up: bool,

    /// Stop the ingress that a stopped agent with this --state has left, and exit; replicas keep running
    #[arg(long, conflicts_with_all = ["check", "clean_up"])]
    stop_ingress: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkAddress {
    Auto,
    Off,
    Fixed(SocketAddr),
}

fn link_address(text: &str) -> Result<LinkAddress, String> {
    match text {
        "off" => Ok(LinkAddress::Off),
        "auto" => Ok(LinkAddress::Auto),
        _ => units::listen_address(text).map(LinkAddress::Fixed).map_err(|error| format!("{error}, or auto")),
    }
}

/// Returns the address that this server uses to reach one of the controllers.
fn towards_controller(controllers: &[String], flag: &str, port: u16) -> Result<SocketAddr, Failure> {
    let address = bellows_agent::addresses_towards(controllers).first().map(|ip| SocketAddr::new(*ip, port));
    address.ok_or_else(|| {
        Failure::failed(format!("cannot find this server's address towards {} for {flag}", controllers.join(", ")))
            .hint(format!("set it, for example {flag} 10.0.0.6:{port}"))
    })
}

/// Parses `HOST:PORT` to a URL.
pub fn controller(text: &str) -> Result<String, String> {
    let invalid = || format!("\"{text}\" is not an address; expected HOST:PORT, for example 10.0.0.5:7400");
    let bare = text.strip_prefix("https://").unwrap_or(text);
    let (host, port) = bare.rsplit_once(':').ok_or_else(invalid)?;
    match port.parse::<u16>() {
        Ok(1..) if !host.is_empty() && !bare.contains('/') => Ok(format!("https://{bare}")),
        _ => Err(invalid()),
    }
}

fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("\"{text}\" is not a label; expected KEY=VALUE, for example zone=a")),
    }
}

/// Checks flags that a start-up script passes on, beside those that are `also_set` there.
pub fn check_script_flags(also_set: &[&str], flags: &[String]) -> Result<(), Failure> {
    let of_unit = ["agent", "--state=.", "--controller=localhost:7400"];
    let words = of_unit.iter().chain(also_set).copied().chain(flags.iter().map(String::as_str));
    let parsed = AgentArgs::augment_args(clap::Command::new("agent")).try_get_matches_from(words);
    parsed.map(drop).map_err(|error| Failure::from_clap(&error))
}

pub async fn run(arguments: AgentArgs, globals: &Globals) -> Result<(), Failure> {
    execution::require_root("`bellows agent`")?;
    if arguments.clean_up {
        let ended = clean_up(arguments)?;
        return output::result(globals, &json!({ "ended_replicas": ended }), &format!("replicas stopped: {ended}"));
    }
    if arguments.stop_ingress {
        let ended = bellows_agent::stop_ingress(&arguments.state).map_err(|error| Failure::from_error(&error))?;
        return output::result(
            globals,
            &json!({ "ended_ingresses": ended }),
            &format!("ingress processes stopped: {ended}"),
        );
    }
    dev::require_kernel(&Runtime::check(&store_path(&arguments)))?;
    logging::start();
    let mut signals = ShutdownSignals::install()?;
    let config = config(arguments)?;
    let agent = tokio::select! {
        started = Agent::start(config) => started.map_err(|error| Failure::from_error(&error))?,
        () = signals.next() => return Ok(()),
    };
    print_ready(&agent, globals)?;
    crate::service_manager::notify_ready();
    let failure = tokio::select! {
        error = agent.wait_for_failure() => Some(error),
        () = signals.next() => None,
    };
    stop(agent, &mut signals).await?;
    failure.map_or(Ok(()), |error| Err(Failure::failed(error)))
}

/// Returns the number of ended replicas.
pub fn clean_up(arguments: AgentArgs) -> Result<usize, Failure> {
    let config = config(AgentArgs { links: Some(LinkAddress::Off), metrics: LinkAddress::Off, ..arguments })?;
    bellows_agent::clean_up(config).map_err(|error| Failure::from_error(&error))
}

fn store_path(arguments: &AgentArgs) -> PathBuf {
    arguments.store.clone().unwrap_or_else(|| arguments.state.join("images"))
}

impl AgentArgs {
    /// Returns what a check of the server tries for an agent with these flags.
    pub fn check_config(&self) -> CheckConfig {
        let launcher = LauncherCommand::of_this_executable();
        CheckConfig { state: self.state.clone(), images: store_path(self), uid_base: self.uid_base, launcher }
    }
}

/// Leaves the replicas running for the next agent.
async fn stop(agent: Agent, signals: &mut ShutdownSignals) -> Result<(), Failure> {
    tracing::info!("stopping the agent; replicas and the ingress keep running");
    let mut result = Ok(());
    signals.finish(async { result = agent.shutdown(ReplicaShutdown::Leave).await }).await?;
    result.map_err(|error| Failure::from_error(&error))
}

fn print_ready(agent: &Agent, globals: &Globals) -> Result<(), Failure> {
    let (id, name, state) = (format!("n{}", agent.node()), agent.name(), agent.state().display());
    match globals.json() {
        true => {
            output::json_line(&json!({ "id": id, "node": name, "state": state.to_string(), "pid": std::process::id() }))
        }
        false => output::line(&format!("node {name} ({id}) is ready; its state folder is {state}")),
    }
}

fn config(arguments: AgentArgs) -> Result<AgentConfig, Failure> {
    let ingress = node_ingress(&arguments);
    let store = store_path(&arguments);
    let name = arguments.name.map_or_else(host_name, Ok)?;
    let capacity = arguments.cpu.zip(arguments.memory);
    let links = match arguments.links {
        Some(LinkAddress::Auto) => Links::Auto { required: true },
        // Other nodes cannot connect to 0.0.0.0.
        Some(LinkAddress::Fixed(address)) if address.ip().is_unspecified() => {
            Links::Fixed(towards_controller(&arguments.controllers, "--links", address.port())?)
        }
        Some(LinkAddress::Fixed(address)) => Links::Fixed(address),
        Some(LinkAddress::Off) => Links::Off,
        None => Links::Auto { required: false },
    };
    let towards_controller = |port| towards_controller(&arguments.controllers, "--metrics", port).map(Some);
    let metrics = match arguments.metrics {
        LinkAddress::Auto => towards_controller(AGENT_METRICS_PORT)?,
        // The controller lists this address at /targets, and Prometheus cannot connect to 0.0.0.0.
        LinkAddress::Fixed(address) if address.ip().is_unspecified() => towards_controller(address.port())?,
        LinkAddress::Fixed(address) => Some(address),
        LinkAddress::Off => None,
    };
    Ok(AgentConfig {
        store,
        state: arguments.state,
        controllers: arguments.controllers,
        token: arguments.token,
        image_max_age: arguments.image_max_age.map_or(bellows_agent::DEFAULT_IMAGE_MAX_AGE, Duration::from_millis),
        join_timeout: Duration::from_millis(arguments.join_timeout),
        labels: arguments.labels.into_iter().collect(),
        capacity: capacity.map(|(cpu_milli, memory_bytes)| Capacity { cpu_milli, memory_bytes }),
        ignore_machine_load: arguments.ignore_machine_load,
        cgroup_parent: arguments.cgroup.unwrap_or_else(|| format!("bellows-{name}")),
        subnet: arguments.subnet,
        uid_base: arguments.uid_base,
        ingress: Some(ingress),
        links,
        metrics,
        name_servers: Some(arguments.name_servers).filter(|servers| !servers.is_empty()),
        launcher: LauncherCommand::of_this_executable(),
        name,
    })
}

fn node_ingress(arguments: &AgentArgs) -> NodeIngress {
    let default = arguments.default_certificate.clone();
    let certificates = arguments.certificates.clone().map(|directory| TlsConfig { directory, default });
    let tls_ports = match certificates.is_some() && arguments.tls_ports.is_empty() {
        true => vec![INGRESS_TLS_PORT],
        false => arguments.tls_ports.clone(),
    };
    let is_on_demand = tls_ports.is_empty() && !arguments.ingress_ports.contains(&INGRESS_TLS_PORT);
    let health = match arguments.health {
        None | Some(LinkAddress::Auto) => Some(SocketAddr::new(arguments.ingress, HEALTH_PORT)),
        Some(LinkAddress::Fixed(address)) => Some(address),
        Some(LinkAddress::Off) => None,
    };
    NodeIngress {
        health: health.map(|address| HealthAddress { address, required: arguments.health.is_some() }),
        address: arguments.ingress,
        require_shared_ports: true,
        certificates,
        handover_time: arguments.handover_time.map_or(bellows_agent::DEFAULT_HANDOVER_TIME, Duration::from_millis),
        command: crate::ingress::command(),
        settings: IngressConfig {
            trusted_proxies: TrustedProxies {
                ranges: arguments.trusted_proxies.clone(),
                proxy_protocol_ports: arguments.proxy_protocol_ports.clone(),
            },
            shared_ports: arguments.ingress_ports.clone(),
            tls_ports,
            on_demand_tls_port: is_on_demand.then_some(INGRESS_TLS_PORT),
            ..IngressConfig::default()
        },
    }
}

fn host_name() -> Result<String, Failure> {
    let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    name.ok_or_else(|| Failure::failed("this server's host name is not UTF-8").hint("set a name with --name"))
}

#[cfg(test)]
mod tests {
    use super::{LinkAddress, controller, label, link_address, towards_controller};

    #[test]
    fn addresses_become_urls() {
        assert_eq!(controller("10.0.0.5:7400"), Ok("https://10.0.0.5:7400".to_owned()));
        assert_eq!(controller("https://[::1]:7400"), Ok("https://[::1]:7400".to_owned()));
        for invalid in ["10.0.0.5", ":7400", "host:0", "host:70000", "http://host:1", "host:1/path"] {
            assert!(controller(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_link_address_can_be_found() {
        assert_eq!(link_address("auto"), Ok(LinkAddress::Auto));
        assert!(link_address("somewhere").is_err());
        let address = towards_controller(&["https://127.0.0.1:7400".to_owned()], "--links", 7443)
            .expect("the loopback interface is up");
        assert_eq!(address.to_string(), "127.0.0.1:7443");
    }

    #[test]
    fn labels_have_key_and_value() {
        assert_eq!(label("zone=a=b"), Ok(("zone".to_owned(), "a=b".to_owned())));
        assert!(label("zone").is_err() && label("=a").is_err());
    }
}
