//! The cluster that a benchmark uses: processes, images and apps.

use std::path::Path;
use std::time::{Duration, Instant};

use bellows_cli::connection::{self, Connection};
use bellows_cli::failure::{Failure, FailureKind};
use bellows_cli::globals::Globals;
use bellows_cli::log_stream::LogStream;
use bellows_cli::requests;
use bellows_image::Store;
use bellows_image::build::{BuildConfig, Content, FileSpec};
use bellows_proto::operator as wire;
use bellows_proto::types::{AppSpec, ReplicaId};

use super::cluster_processes::{ClusterOptions, ClusterProcesses};
use super::demo_image;
use super::environment;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Name of the image that contains this executable.
pub const OWN: &str = "demo";

/// Poll interval for state that causes no event.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct TestCluster {
    pub processes: ClusterProcesses,
    pub connection: Connection,
    tenant: String,
}

impl TestCluster {
    pub async fn start(globals: &Globals, options: ClusterOptions) -> Result<Self, Failure> {
        Self::start_with(&environment::this_executable()?, globals, options).await
    }

    /// The same with another executable of Bellows.
    pub async fn start_with(program: &Path, globals: &Globals, options: ClusterOptions) -> Result<Self, Failure> {
        let processes = ClusterProcesses::start(program, options)?;
        let globals = Globals { credential: Some(processes.credential().to_owned()), ..globals.clone() };
        let mut connection = Connection::open(&globals)?;
        let names: Vec<String> = (1..=options.nodes).map(bellows_local::loopback::node_name).collect();
        requests::nodes_up(&mut connection, &names).await?;
        Ok(Self { processes, connection, tenant: globals.tenant })
    }

    /// Registers an image with a single static program: `/bin/payload`.
    pub async fn tiny_image(&mut self, name: &str) -> Result<(), Failure> {
        register_tiny_image(&mut self.connection, &self.processes.state.path().join("images"), name).await
    }

    pub async fn image(
        &mut self,
        name: &str,
        build: impl FnOnce(Store) -> bellows_image::Result<bellows_image::Digest>,
    ) -> Result<(), Failure> {
        let folder = self.processes.state.path().join("images");
        let digest = Store::open(&folder).and_then(build).map_err(|error| Failure::from_error(&error))?;
        requests::register_image(&mut self.connection, name, &digest.to_string()).await
    }

    /// Registers an image with this executable, which contains the demo app.
    pub async fn own_image(&mut self) -> Result<(), Failure> {
        let program = environment::this_executable()?;
        self.image(OWN, |store| demo_image::build_image(&store, &program)).await
    }

    /// Parses an app file.
    pub fn app(&self, yaml: &str) -> Result<AppSpec, Failure> {
        parse_app(yaml, &self.tenant)
    }

    /// Applies an app file and waits until the app has settled.
    pub async fn declare(&mut self, yaml: &str) -> Result<(), Failure> {
        let spec = self.app(yaml)?;
        within(TIMEOUT, "the app to settle", requests::apply_and_wait(&mut self.connection, spec)).await
    }

    /// Returns the running replicas of all apps.
    pub async fn replicas(&mut self) -> Result<Vec<wire::Replica>, Failure> {
        let request = wire::ListReplicasRequest { tenant: self.tenant.clone(), ..Default::default() };
        Ok(self.connection.call(async |client| client.list_replicas(request.clone()).await).await?.replicas)
    }

    /// Returns the log of the attempt before the current one.
    pub async fn previous_log(&self, replica: ReplicaId) -> Result<String, Failure> {
        let request = wire::LogsRequest { replica: Some(replica), previous: true, ..Default::default() };
        let mut stream = LogStream::open(self.connection.clone(), request).await?;
        let mut text = Vec::new();
        while let Some(data) = stream.next().await? {
            text.extend(data);
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// Changes the number of replicas and returns the new generation.
    pub async fn scale(&mut self, app: &str, replicas: u32) -> Result<u64, Failure> {
        scale(&mut self.connection, &self.tenant, app, replicas).await
    }

    /// Removes an app, and does not wait for its replicas.
    pub async fn remove(&mut self, app: &str) -> Result<(), Failure> {
        let request = wire::RemoveAppRequest {
            tenant: self.tenant.clone(),
            app: app.to_owned(),
            idempotency_key: connection::idempotency_key(),
            ..Default::default()
        };
        self.connection.call(async |client| client.remove_app(request.clone()).await).await.map(drop)
    }

    /// Waits until the app has settled at this generation.
    pub async fn settled(&mut self, app: &str, generation: u64) -> Result<(), Failure> {
        let settled = requests::until_settled(&mut self.connection, self.tenant.clone(), app.to_owned(), generation);
        within(TIMEOUT, "the replica count to settle", settled).await
    }

    /// Waits until the app has exactly this many replicas and all are ready.
    pub async fn wait_for_replicas(&mut self, app: &str, wanted: usize) -> Result<(), Failure> {
        self.until(POLL_INTERVAL, &format!("{wanted} replicas of {app}"), |all| {
            let replicas = all.iter().filter(|row| row.app == app);
            replicas.fold((0, 0), |(all, ready), row| (all + 1, ready + usize::from(row.ready))) == (wanted, wanted)
        })
        .await
    }

    /// Waits until no replica of any app runs.
    pub async fn wait_until_empty(&mut self) -> Result<(), Failure> {
        self.until(POLL_INTERVAL, "all replicas to end", |all| all.is_empty()).await
    }

    /// Polls the running replicas until the condition holds.
    pub async fn until(
        &mut self,
        interval: Duration,
        what: &str,
        holds: impl Fn(&[wire::Replica]) -> bool,
    ) -> Result<(), Failure> {
        let end = Instant::now() + TIMEOUT;
        loop {
            let replicas = self.replicas().await?;
            if holds(&replicas) {
                return Ok(());
            }
            if Instant::now() > end {
                let ready = replicas.iter().filter(|row| row.ready).count();
                let there =
                    format!("{} replicas run, {ready} are ready; {}", replicas.len(), self.processes.last_log_lines());
                return Err(Failure::failed(format!("timed out after {TIMEOUT:?} waiting for {what}: {there}")));
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// Removes all apps, waits for their replicas and stops the cluster.
    pub async fn end(mut self) -> Result<(), Failure> {
        let apps =
            self.connection.call(async |client| client.list_apps(wire::ListAppsRequest::default()).await).await?.apps;
        for app in apps {
            let request = wire::RemoveAppRequest {
                tenant: app.tenant,
                app: app.name,
                idempotency_key: connection::idempotency_key(),
                ..Default::default()
            };
            match self.connection.call(async |client| client.remove_app(request.clone()).await).await {
                // A removed app is listed until its replicas have stopped.
                Err(failure) if failure.kind() == FailureKind::NotFound => {}
                removed => drop(removed?),
            }
        }
        self.wait_until_empty().await?;
        self.processes.end()
    }

    pub fn folder(&self) -> &Path {
        self.processes.state.path()
    }
}

/// Adds a timeout.
pub async fn within<T>(
    timeout: Duration,
    what: &str,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let in_time = tokio::time::timeout(timeout, work).await;
    in_time.map_err(|_| Failure::failed(format!("timed out after {timeout:?} waiting for {what}")))?
}

pub fn parse_app(yaml: &str, tenant: &str) -> Result<AppSpec, Failure> {
    let wrong = |problems| Failure::failed("an app file of the benchmark is invalid").problems(problems);
    bellows_appfile::parse("bench.yaml", yaml, tenant).map_err(wrong)?.pop().ok_or_else(|| wrong(Vec::new()))
}

/// `store` is the leader's image store.
pub async fn register_tiny_image(connection: &mut Connection, store: &Path, name: &str) -> Result<(), Failure> {
    let folder = super::environment::folder()?;
    let program = super::environment::tiny_image(folder.path())?.join("bin/payload");
    let file = FileSpec { path: "/bin/payload".into(), mode: 0o755, content: Content::File(program) };
    let digest = Store::open(store).and_then(|store| store.build(name, &[file], &BuildConfig::default()));
    requests::register_image(connection, name, &digest.map_err(|error| Failure::from_error(&error))?.to_string()).await
}

/// Returns the new generation.
pub async fn scale(connection: &mut Connection, tenant: &str, app: &str, replicas: u32) -> Result<u64, Failure> {
    let (tenant, app, idempotency_key) = (tenant.to_owned(), app.to_owned(), connection::idempotency_key());
    let request = wire::ScaleRequest {
        stopped: None,
        for_ms: 0,
        resume: false,
        tenant,
        app,
        replicas,
        idempotency_key,
        expected_generation: None,
    };
    Ok(connection.call(async |client| client.scale(request.clone()).await).await?.generation)
}

/// Repeats `check` until it returns a value.
pub async fn poll<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> Result<T, Failure> {
    let repeat = async {
        loop {
            match check().await {
                Some(value) => return Ok(value),
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    within(TIMEOUT, what, repeat).await
}
