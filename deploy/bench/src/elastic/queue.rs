//! A Redis server that runs as an app, and a client that reaches it through an ingress.

use std::net::SocketAddr;
use std::path::Path;

use bellows_cli::connection::Connection;
use bellows_cli::failure::Failure;
use bellows_cli::requests;
use bellows_image::Store;
use redis::FromRedisValue;
use redis::aio::MultiplexedConnection;

use crate::test_cluster::{parse_app, poll};

/// Has Redis and RQ.
pub const IMAGE: &str = "queue";

pub struct RedisApp(MultiplexedConnection);

impl RedisApp {
    /// `store` is the leader's image store. The app gets a route on the port of `ingress`.
    pub async fn start(
        connection: &mut Connection,
        store: &Path,
        archive: &Path,
        ingress: SocketAddr,
    ) -> Result<Self, Failure> {
        let loaded = Store::open(store).and_then(|store| store.load(archive, Some(IMAGE), store.limits()));
        requests::register_image(
            connection,
            IMAGE,
            &loaded.map_err(|error| Failure::from_error(&error))?.digest.to_string(),
        )
        .await?;
        let file = format!(
            "name: queue\nimage: {IMAGE}\ncommand: [redis-server, --save, '', --protected-mode, 'no']\nresources: {{memory: 256Mi}}\n\
             ports: [{{port: 6379, protocol: tcp}}]\nroutes: [{{listen: {}}}]\nstop_grace: 1s\ndrain_deadline: 1s\n",
            ingress.port()
        );
        requests::apply_and_wait(connection, parse_app(&file, "default")?).await?;
        let client = redis::Client::open(format!("redis://{ingress}")).map_err(|error| Failure::from_error(&error))?;
        let options =
            redis::AsyncConnectionConfig::new().set_response_timeout(Some(std::time::Duration::from_secs(30)));
        poll("Redis", async || client.get_multiplexed_async_connection_with_config(&options).await.ok()).await.map(Self)
    }

    pub async fn call<T: FromRedisValue>(&mut self, command: &str, arguments: &[&str]) -> Result<T, Failure> {
        redis::cmd(command).arg(arguments).query_async(&mut self.0).await.map_err(|error| Failure::from_error(&error))
    }
}
