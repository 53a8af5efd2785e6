//! Sends requests at given times, whatever the earlier responses take.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::traffic::HttpClient;

/// The result of one request.
#[derive(Debug, Clone, Copy)]
pub struct Response {
    pub took: Duration,
    pub failed: bool,
}

/// Sends each request on a connection of its own and returns when all have been answered.
pub async fn send(ingress: SocketAddr, host: &str, arrivals: Vec<Duration>, service: Duration) -> Vec<Response> {
    let began = Instant::now();
    let mut requests = JoinSet::new();
    for at in arrivals {
        tokio::time::sleep_until(began + at).await;
        requests.spawn(request(ingress, host.to_owned(), service));
    }
    requests.join_all().await
}

async fn request(ingress: SocketAddr, host: String, service: Duration) -> Response {
    let began = Instant::now();
    let response = HttpClient::new(ingress, &host).get(&format!("/slow?ms={}", service.as_millis())).await;
    Response { took: began.elapsed(), failed: response.is_err() }
}
