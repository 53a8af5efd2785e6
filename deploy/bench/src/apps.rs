//! Measures the first answer of real programs from zero replicas, beside the same programs started on the host.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_image::{Image, ImageLimits, Store};
use clap::Args;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;

use super::cluster_processes::ClusterOptions;
use super::environment;
use super::rows::{Row, quantile};
use super::standby::{self, StandbyBenchArgs};
use super::test_cluster::{TestCluster, poll, within};
use super::traffic::HttpClient;

/// The target, in multiples of the time on the host.
const MAX_RATIO: f64 = 1.15;
const START_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_INTERVAL: Duration = Duration::from_millis(2);

/// Runs in a mount namespace of its own. The program gets a fresh writable layer, as a replica does, so that it finds no caches.
const ON_HOST: &str = r#"set -e; tree=$1 top=$2; shift 2
mount -t tmpfs none "$top"; mkdir "$top/upper" "$top/work" "$top/root"
mount -t overlay none -o "lowerdir=$tree,upperdir=$top/upper,workdir=$top/work" "$top/root"
mkdir -p "$top/root/proc" "$top/root/dev" "$top/root/sys"; mount -t proc none "$top/root/proc"
mount --rbind /dev "$top/root/dev"; mount --rbind /sys "$top/root/sys"
echo starting; exec chroot "$top/root" "$@" >/dev/null"#;

const AFTER: &str = "\
Examples:
  bellows bench apps --add-swap 8Gi
  bellows bench apps --add-swap 2Gi --only wake --apps django --image-cache images
  bellows bench apps shop.tar --port 8000";

/// Measure real programs from standby and from zero replicas
///
/// Without IMAGE, it measures standby replicas of Node, Django, Tomcat and a large JVM, which takes about 20 minutes. It builds their images
/// from Debian's packages with apt, and installs nothing. Each request passes through the ingress on a new connection.
///
/// With IMAGE, it measures starts from zero with default resources, beside the same programs started on the host. That needs `unshare` from
/// util-linux. On the host, the programs run as root without a container: use only images that you trust.
///
/// Starts its own cluster. Needs root.
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct Arguments {
    /// OCI layouts or `docker save` archives of HTTP servers
    #[arg(value_name = "IMAGE", conflicts_with = "StandbyBenchArgs")]
    images: Vec<PathBuf>,
    /// Program to run instead of each image's entrypoint
    #[arg(long, value_name = "PATH", requires = "images", help_heading = "With IMAGE")]
    command: Option<String>,
    /// Port on which the programs listen. It must be free on the host
    #[arg(long, default_value_t = 8000, requires = "images", help_heading = "With IMAGE")]
    port: u16,
    /// Memory of a replica, if the default is too little
    #[arg(long, value_name = "SIZE", requires = "images", help_heading = "With IMAGE")]
    memory: Option<String>,
    /// Number of starts of each kind
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=100))]
    #[arg(requires = "images", help_heading = "With IMAGE")]
    runs: u32,
    #[command(flatten, next_help_heading = "Without IMAGE")]
    standby: StandbyBenchArgs,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench apps`")?;
    if arguments.images.is_empty() {
        return standby::run(&arguments.standby, globals).await;
    }
    let taken = |error| Failure::failed(format!("cannot use port {} of the host: {error}", arguments.port));
    TcpListener::bind((Ipv4Addr::UNSPECIFIED, arguments.port)).map_err(taken)?;
    let mut cluster = TestCluster::start(globals, ClusterOptions::one_node(2_000)).await?;
    let mut rows = Vec::new();
    for (number, source) in arguments.images.iter().enumerate() {
        rows.push(measure(&mut cluster, &format!("app-{number}"), source, &arguments).await?);
    }
    cluster.end().await?;
    Ok(rows)
}

async fn measure(cluster: &mut TestCluster, name: &str, source: &Path, arguments: &Arguments) -> Result<Row, Failure> {
    let load = |store: &Store| store.load(source, Some(name), &ImageLimits::default()).map(|loaded| loaded.digest);
    cluster.image(name, |store| load(&store)).await?;
    let folder = environment::folder()?;
    let image = Store::open(folder.path().join("images")).and_then(|store| store.unpack(&load(&store)?));
    let image = image.map_err(|error| Failure::from_error(&error))?;
    let own = [&image.config.entrypoint[..], &image.config.cmd[..]].concat();
    let command = arguments.command.clone().map_or(own, |program| vec![program]);
    if command.is_empty() {
        return Err(Failure::failed(format!("{} has no entrypoint", source.display())).hint("give --command"));
    }
    cluster.declare(&app_file(name, arguments)).await?;

    let (mut replica, mut host) = (Vec::new(), Vec::new());
    // The first round unpacks the image on the node, and fills the page cache for both.
    for _ in 0..=arguments.runs {
        let began = Instant::now();
        get(cluster.processes.ingresses[0], name).await?;
        replica.push(began.elapsed().as_secs_f64());
        cluster.wait_until_empty().await?;
        host.push(seconds_on_host(&image, &command, arguments.port).await?);
    }
    let label = source.file_stem().unwrap_or(source.as_os_str()).to_string_lossy();
    let row = Row::new(
        format!("{label}: from zero replicas to the first answer, median"),
        quantile(&mut replica[1..], 500),
        "s",
    );
    Ok(row.at_most_times("started on the host", quantile(&mut host[1..], 500), MAX_RATIO))
}

fn app_file(name: &str, arguments: &Arguments) -> String {
    let mut file = serde_json::json!({
        "name": name,
        "image": name,
        "ports": [arguments.port],
        "routes": [{"host": name}],
        "policy": {"min": 0, "max": 1, "idle_grace": "1s", "concurrency": {"target": 10}},
    });
    if let Some(program) = &arguments.command {
        file["command"] = serde_json::json!([program]);
    }
    if let Some(memory) = &arguments.memory {
        file["resources"] = serde_json::json!({ "memory": memory });
    }
    file.to_string()
}

async fn get(address: SocketAddr, host: &str) -> Result<(), Failure> {
    let answer = HttpClient::new(address, host).get("/").await;
    answer.map(drop).map_err(|error| Failure::failed(format!("GET / for {host} at {address} failed: {error}")))
}

/// Counts from the moment when the program's files are in place.
async fn seconds_on_host(image: &Image, command: &[String], port: u16) -> Result<f64, Failure> {
    let top = environment::folder()?;
    let mut unshare = Command::new("unshare");
    // With a PID namespace, the end of `unshare` ends all processes of the program.
    unshare.args(["--mount", "--pid", "--kill-child", "sh", "-c", ON_HOST, "sh"]).arg(&image.root).arg(top.path());
    unshare.args(command).envs(image.config.env.iter().filter_map(|pair| pair.split_once('=')));
    unshare.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    let mut child = unshare.spawn().map_err(|error| Failure::failed(format!("cannot run unshare: {error}")))?;
    let output = child.stdout.take().ok_or_else(|| Failure::failed("unshare has no output"))?;
    BufReader::new(output).read_line(&mut String::new()).await?;

    let (began, address) = (Instant::now(), SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let listens = async {
        while TcpStream::connect(address).await.is_err() {
            if let Some(status) = child.try_wait()? {
                return Err(Failure::failed(format!("{command:?} did not start on the host: {status}")));
            }
            tokio::time::sleep(CONNECT_INTERVAL).await;
        }
        Ok(())
    };
    within(START_TIMEOUT, "the program to listen on the host", listens).await?;
    get(address, "localhost").await?;
    let seconds = began.elapsed().as_secs_f64();
    child.kill().await?;
    poll("the program to end on the host", async || TcpStream::connect(address).await.err()).await?;
    Ok(seconds)
}
