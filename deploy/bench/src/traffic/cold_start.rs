//! Measures requests to apps without replicas until the first byte of the response. Each request goes to another app.
//! Every app gets three: the leader starts the replica, the agent starts it with an allowance, and the same without a
//! controller.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster_processes::ClusterOptions;
use crate::rows::{Row, quantile};
use crate::test_cluster::TestCluster;

/// Targets for the first byte in milliseconds: median and p99.
const BARS_MS: [f64; 2] = [10.0, 30.0];

/// Large enough that CPU throttling does not delay the replica.
const CPU_MILLI: u64 = 100;
const MEMORY_MIB: u64 = 4;

/// Lets the work of one request end before the next.
const PAUSE: Duration = Duration::from_millis(25);

/// Time within which the leader's allowances reach the agents.
const PUSHED: Duration = Duration::from_secs(1);

const IMAGE: &str = "bench-tiny";
const PORT: u16 = 8080;

pub async fn rows(globals: &Globals, count: u32) -> Result<Vec<Row>, Failure> {
    let options = ClusterOptions {
        nodes: 1,
        cpu_milli: CPU_MILLI * u64::from(count) + 1_000,
        memory_mib: MEMORY_MIB * u64::from(count) + 64,
        log: "warn",
        rival: false,
    };
    let mut cluster = TestCluster::start(globals, options).await?;
    cluster.tiny_image(IMAGE).await?;
    for number in 0..count {
        cluster.declare(&app(number)).await?;
    }
    let ingress = cluster.processes.ingresses[0];
    let mut rows = pass(ingress, count, "the leader decides", false).await?;
    cluster.wait_until_empty().await?;
    tokio::time::sleep(PUSHED).await;
    rows.extend(pass(ingress, count, "with the controller", true).await?);
    cluster.wait_until_empty().await?;
    tokio::time::sleep(PUSHED).await;
    cluster.processes.kill_controller()?;
    rows.extend(pass(ingress, count, "by allowance, the controller killed", true).await?);
    cluster.processes.restart_controller()?;
    cluster.wait_until_empty().await?;
    cluster.end().await?;
    Ok(rows)
}

fn app(number: u32) -> String {
    format!(
        "name: cold-{number}\nimage: {IMAGE}\ncommand: [/bin/payload, answer, \"{PORT}\"]\n\
         resources: {{cpu: {CPU_MILLI}m, memory: {MEMORY_MIB}MiB, processes: 8, scratch: 1MiB, log: 64KiB}}\n\
         policy: {{min: 0, max: 1, idle_grace: 3s, concurrency: {{target: 10}}}}\n\
         ports: [{{name: web, port: {PORT}, protocol: http}}]\nroutes: [{{host: cold-{number}.bench, to: web}}]\n"
    )
}

async fn pass(ingress: SocketAddr, count: u32, what: &str, barred: bool) -> Result<Vec<Row>, Failure> {
    let mut samples = Vec::new();
    for number in 0..count {
        samples.push(first_byte(ingress, &format!("cold-{number}.bench")).await?);
        tokio::time::sleep(PAUSE).await;
    }
    let quantiles = [("median", 500), ("p99", 990), ("longest", 1000)];
    let rows = quantiles.into_iter().enumerate().map(|(at, (name, permille))| {
        let row = Row::new(
            format!("from zero copies to the first byte, {what}, {name} of {count}"),
            quantile(&mut samples, permille),
            "ms",
        );
        match BARS_MS.get(at).filter(|_| barred) {
            Some(bar) => row.at_most(*bar),
            None => row,
        }
    });
    Ok(rows.collect())
}

/// Returns the milliseconds from connecting to the first byte of a successful response.
async fn first_byte(ingress: SocketAddr, host: &str) -> Result<f64, Failure> {
    let sent = async {
        let began = Instant::now();
        let mut stream = TcpStream::connect(ingress).await?;
        stream.set_nodelay(true)?;
        let head = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        stream.write_all(head.as_bytes()).await?;
        let mut answer = vec![stream.read_u8().await?];
        let ms = began.elapsed().as_secs_f64() * 1e3;
        stream.read_to_end(&mut answer).await?;
        Ok::<_, std::io::Error>((ms, answer))
    };
    let (ms, answer) =
        sent.await.map_err(|error| Failure::failed(format!("request for {host} to {ingress} failed: {error}")))?;
    match answer.starts_with(b"HTTP/1.1 200") {
        true => Ok(ms),
        false => Err(Failure::failed(format!("{host} answered {:?}", String::from_utf8_lossy(&answer)))),
    }
}
