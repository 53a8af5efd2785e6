//! `bellows demo-burst`.

use std::net::SocketAddr;
use std::time::Duration;

use bellows_bench::{HttpClient, demo_image};
use bellows_proto::operator::{App, ListAppsRequest};
use clap::Args;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::connection::Connection;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output;

/// How many clients send one request after another, in each stage.
const CLIENTS: [u32; 5] = [3, 12, 30, 30, 12];
const STAGE_SECONDS: u32 = 4;
/// The app takes this long for each request. No client sends more often, also when its requests fail.
const REQUEST_TIME: Duration = Duration::from_millis(100);
/// The app must be back at zero this long after the first request.
const MAX_SECONDS: u32 = 90;
const SECOND: Duration = Duration::from_secs(1);

const AFTER: &str = "\
Up to 30 clients send requests that take 100 ms each, for 20 seconds. The exit code is 1 if a request fails.

Example:
  bellows demo-burst

JSON: one line for each second: {second, clients, requests, failed, median_ms, slowest_ms, replicas}";

/// Send a burst of requests to the app of `bellows dev --demo`, and watch it grow and return to zero
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct DemoBurstArgs {
    /// Address of the demo app, as `bellows dev --demo` prints it
    #[arg(default_value = "127.0.0.1:8080", value_name = "IP:PORT")]
    address: SocketAddr,
}

/// The latency of a request, or why it failed.
type Answer = Result<Duration, String>;

/// The requests that ended within one second, and the ready replicas at its end.
#[derive(Serialize)]
struct BurstRow {
    second: u32,
    clients: u32,
    requests: usize,
    failed: usize,
    median_ms: Option<u128>,
    slowest_ms: Option<u128>,
    replicas: u32,
}

pub async fn run(arguments: DemoBurstArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let mut most_replicas = demo_app(&mut connection, globals).await?.ready;
    if !globals.json() {
        output::line("SECOND  CLIENTS  REQUESTS  FAILED   MEDIAN  SLOWEST  REPLICAS")?;
    }
    BurstRow::new(0, &[], most_replicas).print(globals)?;

    let began = Instant::now();
    let mut arriving = start_clients(arguments.address, began);
    let mut answers = Vec::new();
    for second in 1..=MAX_SECONDS {
        sleep_until(began + second * SECOND).await;
        let is_over = arriving.is_closed();
        let earlier = answers.len();
        answers.extend(std::iter::from_fn(|| arriving.try_recv().ok()));

        let app = demo_app(&mut connection, globals).await?;
        most_replicas = most_replicas.max(app.ready);
        BurstRow::new(second, &answers[earlier..], app.ready).print(globals)?;
        if is_over && app.ready + app.starting + app.parked + app.stopping == 0 {
            return conclude(&answers, most_replicas, globals);
        }
    }
    let message = format!("the demo app has not returned to zero replicas within {MAX_SECONDS} s");
    Err(Failure::new(FailureKind::TimedOut, message).hint("`bellows explain demo` shows why"))
}

async fn demo_app(connection: &mut Connection, globals: &Globals) -> Result<App, Failure> {
    let request = ListAppsRequest { tenant: globals.tenant.clone(), app: String::new() };
    let apps = connection.call(async |client| client.list_apps(request.clone()).await).await?.apps;
    let missing = || {
        Failure::new(FailureKind::NotFound, "this cluster has no demo app").hint("start one with `bellows dev --demo`")
    };
    apps.into_iter().find(|app| app.name == demo_image::NAME).ok_or_else(missing)
}

/// The channel closes after the last answer.
fn start_clients(address: SocketAddr, began: Instant) -> mpsc::Receiver<Answer> {
    let (sender, receiver) = mpsc::channel(4_096);
    let length = STAGE_SECONDS * SECOND;
    for (stage, clients) in (0..).zip(CLIENTS) {
        let from = began + stage * length;
        for client in 0..clients {
            // The offset keeps the clients from sending all at once.
            let offset = REQUEST_TIME * client / clients;
            tokio::spawn(send_requests(address, from + offset, from + length, sender.clone()));
        }
    }
    receiver
}

async fn send_requests(address: SocketAddr, from: Instant, until: Instant, answers: mpsc::Sender<Answer>) {
    let mut client = HttpClient::new(address, &address.to_string());
    let path = format!("/slow?ms={}", REQUEST_TIME.as_millis());
    sleep_until(from).await;
    while Instant::now() < until {
        let sent = Instant::now();
        let answer = client.get(&path).await.map(|_| sent.elapsed());
        if answers.send(answer).await.is_err() {
            return; // The command has ended.
        }
        sleep_until(sent + REQUEST_TIME).await;
    }
}

fn conclude(answers: &[Answer], most_replicas: u32, globals: &Globals) -> Result<(), Failure> {
    let requests = answers.len();
    let errors: Vec<&String> = answers.iter().filter_map(|answer| answer.as_ref().err()).collect();
    if let Some(first) = errors.first() {
        return Err(Failure::failed(format!(
            "{} of {requests} requests failed, the first with: {first}",
            errors.len()
        ))
        .hint("check the address that `bellows dev --demo` has printed, and `bellows explain demo`"));
    }
    if globals.json() {
        return Ok(());
    }
    output::line(&format!(
        "\n{requests} requests, none failed. The app grew to {most_replicas} replicas and is back at zero."
    ))
}

impl BurstRow {
    fn new(second: u32, answers: &[Answer], replicas: u32) -> Self {
        let mut latencies: Vec<Duration> = answers.iter().flatten().copied().collect();
        latencies.sort_unstable();
        let stage = second.checked_sub(1).map(|elapsed| (elapsed / STAGE_SECONDS) as usize);
        Self {
            second,
            clients: stage.and_then(|stage| CLIENTS.get(stage).copied()).unwrap_or(0),
            requests: answers.len(),
            failed: answers.len() - latencies.len(),
            median_ms: latencies.get(latencies.len() / 2).map(Duration::as_millis),
            slowest_ms: latencies.last().map(Duration::as_millis),
            replicas,
        }
    }

    fn print(&self, globals: &Globals) -> Result<(), Failure> {
        if globals.json() {
            return output::json_line(self);
        }
        let Self { second, clients, requests, failed, replicas, .. } = self;
        let [median, slowest] =
            [self.median_ms, self.slowest_ms].map(|ms| ms.map_or("-".to_owned(), |ms| format!("{ms} ms")));
        let bar = "#".repeat(*replicas as usize);
        let line = format!(
            "{second:>6}  {clients:>7}  {requests:>8}  {failed:>6}  {median:>7}  {slowest:>7}  {replicas:>2} {bar}"
        );
        output::line(line.trim_end())
    }
}
