//! What else a leader's machine has to do: scrapes, an open dashboard, and other programs that need CPU.

use std::convert::Infallible;
use std::io::Read;
use std::process::Stdio;
use std::time::Duration;

use bellows_cli::failure::Failure;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

/// As in `deploy/prometheus/prometheus.yml`.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(5);

/// Scrapes the metrics, and follows the updates of the start page. Returns only when one of them fails.
pub(super) async fn monitor(origin: &str) -> Failure {
    let scrape = async {
        let mut interval = tokio::time::interval(SCRAPE_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            interval.tick().await;
            get(origin, "/metrics").await?;
        }
    };
    let follow = async {
        get(origin, "/updates/").await?;
        anyhow::bail!("the updates of the dashboard have ended")
    };
    let Err(error): anyhow::Result<Infallible> = tokio::select! {
        failed = scrape => failed,
        failed = follow => failed,
    };
    Failure::failed(format!("cannot monitor the leader: {error:#}"))
}

/// Reads the response to its end.
async fn get(origin: &str, path: &str) -> anyhow::Result<()> {
    let address = origin.trim_start_matches("http://");
    let mut stream = BufReader::new(TcpStream::connect(address).await?);
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").as_bytes()).await?;
    let mut status = String::new();
    stream.read_line(&mut status).await?;
    anyhow::ensure!(status.starts_with("HTTP/1.1 200"), "{path} answers with {status:?}");
    tokio::io::copy_buf(&mut stream, &mut tokio::io::sink()).await?;
    Ok(())
}

/// Starts processes that use all the CPU that they get. They end when they are dropped, or with this process.
pub(super) fn start_burners(count: u32) -> Result<Vec<Child>, Failure> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["bench", "burn"]).stdin(Stdio::piped()).kill_on_drop(true);
    Ok((0..count).map(|_| command.spawn()).collect::<Result<_, _>>()?)
}

/// Uses one CPU until stdin ends.
pub fn burn() -> Result<(), Failure> {
    std::thread::Builder::new().spawn(|| {
        loop {
            std::hint::black_box(rand::random::<u64>());
        }
    })?;
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}
