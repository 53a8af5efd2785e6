//! Measures the calls of one tenant while another floods the API.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bellows_cli::connection::{Connection, failure};
use bellows_cli::failure::Failure;
use bellows_cli::requests;
use bellows_client::{endpoint, mutual_tls};
use bellows_proto::access::CreateAccountRequest;
use bellows_proto::operator::operator_client::OperatorClient;
use bellows_proto::operator::{ListAppsRequest, ScaleRequest};
use bellows_proto::types::Account;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::controller_group::REGISTER;
use crate::rows::{Row, quantile};
use crate::test_cluster::parse_app;

const CONNECTIONS: usize = 16;
const CALLS_PER_CONNECTION: u32 = 16;
/// Quiet times and floods take turns, so that a slow minute of the machine affects both.
const ROUNDS: u32 = 2;
/// Keeps the measured tenant below its own rate limit.
const PAUSE: Duration = Duration::from_millis(15);

/// Milliseconds of reads and of writes.
type CallTimes = [Vec<f64>; 2];

pub(super) async fn measure(admin: &mut Connection, leader: &str, length: Duration) -> Result<Vec<Row>, Failure> {
    let loud = add_tenant(admin, leader, "loud").await?;
    let mut quiet = OperatorClient::new(add_tenant(admin, leader, "quiet").await?.connect_lazy());
    call(&mut quiet, 0).await.map_err(|status| failure(&status))?;
    let (mut alone, mut flooded, answered) = (CallTimes::default(), CallTimes::default(), Arc::new(AtomicU32::new(0)));
    for _ in 0..ROUNDS {
        sample(&mut quiet, length / ROUNDS, &mut alone).await?;
        let mut flood = start_flood(&loud, &answered);
        sample(&mut quiet, length / ROUNDS, &mut flooded).await?;
        flood.shutdown().await;
    }
    let rows =
        ["read", "write"].into_iter().zip(alone).zip(flooded).map(|((kind, mut alone), mut flooded)| {
            Row::new(format!("{kind} during another tenant's flood, p99"), quantile(&mut flooded, 990), "ms")
                .at_most_times("alone", quantile(&mut alone, 990), 1.5)
        });
    let rate = f64::from(answered.load(Ordering::Relaxed)) / length.as_secs_f64();
    Ok(rows.chain([Row::new("calls of the flood that were served", rate, "1/s")]).collect())
}

async fn add_tenant(admin: &mut Connection, leader: &str, tenant: &str) -> Result<Endpoint, Failure> {
    requests::apply_and_wait(admin, parse_app(REGISTER, tenant)?).await?;
    let account = Account {
        name: "bench".to_owned(),
        is_token: true,
        role: "deployer".to_owned(),
        tenant: Some(tenant.to_owned()),
        ..Account::default()
    };
    let request = CreateAccountRequest { account: Some(account), valid_ms: 0 };
    let created = admin.call_access(async |client| client.create_account(request.clone()).await).await?;
    let tls = mutual_tls(&admin.credential().authority_pem, &created.certificate_pem, &created.key_pem);
    endpoint(leader, tls).map_err(|error| Failure::from_error(&error))
}

/// Each caller sends its next call as soon as it has an answer or a refusal.
fn start_flood(endpoint: &Endpoint, answered: &Arc<AtomicU32>) -> JoinSet<()> {
    let channels = std::iter::repeat_with(|| endpoint.connect_lazy()).take(CONNECTIONS);
    let callers = channels.flat_map(|channel| (0..CALLS_PER_CONNECTION).map(move |first| (channel.clone(), first)));
    let flood = |(channel, first)| {
        let (mut client, answered) = (OperatorClient::new(channel), answered.clone());
        async move {
            for number in first..u32::MAX {
                answered.fetch_add(call(&mut client, number).await.is_ok().into(), Ordering::Relaxed);
            }
        }
    };
    callers.map(flood).collect()
}

async fn sample(client: &mut OperatorClient<Channel>, length: Duration, times: &mut CallTimes) -> Result<(), Failure> {
    let end = Instant::now() + length;
    for number in (0..).take_while(|number| *number < 2 || Instant::now() < end) {
        tokio::time::sleep(PAUSE).await;
        let started = Instant::now();
        call(client, number).await.map_err(|status| failure(&status))?;
        times[number as usize % 2].push(started.elapsed().as_secs_f64() * 1e3);
    }
    Ok(())
}

/// Even numbers read, and odd ones write.
async fn call(client: &mut OperatorClient<Channel>, number: u32) -> Result<(), Status> {
    if number.is_multiple_of(2) {
        return client.list_apps(ListAppsRequest::default()).await.map(drop);
    }
    client
        .scale(ScaleRequest { app: "register".to_owned(), replicas: number % 100, ..Default::default() })
        .await
        .map(drop)
}
