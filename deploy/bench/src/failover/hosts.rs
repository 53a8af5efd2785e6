//! A `bellows local` cluster with three controllers.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;

use bellows_cli::connection::Connection;
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_cli::requests;
use bellows_cli::signals::ShutdownSignals;
use bellows_local::processes::ProcessSelector;
use bellows_local::{Cluster, HostRole};
use rustix::process::Signal;

use crate::controller_group::{create_register, healthy_leader};
use crate::environment;
use crate::test_cluster::parse_app;

/// Removes the cluster when dropped.
pub struct LocalHosts {
    pub cluster: Arc<Cluster>,
    pub connection: Connection,
}

impl LocalHosts {
    pub async fn start(agents: u8, globals: &Globals) -> Result<Self, Failure> {
        let (program, name) = (std::env::current_exe()?, format!("b{}", std::process::id()));
        environment::run(Command::new(&program).args([
            "local",
            "up",
            "--controllers=3",
            "--name",
            &name,
            "--agents",
            &agents.to_string(),
        ]))?;
        let cluster = Cluster::open(&name.parse().expect("it is a valid name"), &program)
            .map_err(|error| Failure::from_error(&error))?;
        let connection = Connection::open(&Globals { credential: Some(cluster.credential()), ..globals.clone() })?;
        let mut hosts = Self { cluster: Arc::new(cluster), connection };
        let leader = hosts.leader().await?.parse().expect("it is a valid name");
        create_register(&mut hosts.connection, &hosts.cluster.plan.folder(&leader).join("controller/images")).await?;
        Ok(hosts)
    }

    /// Waits until all members answer, and returns the leader's host.
    pub async fn leader(&mut self) -> Result<String, Failure> {
        Ok(format!("m{}", healthy_leader(&mut self.connection).await?.id))
    }

    pub fn ingresses(&self) -> Vec<SocketAddr> {
        self.cluster.plan.of(HostRole::Agent).map(|host| (host.address, 8080).into()).collect()
    }

    /// Declares a small web app at the host name NAME.bench.
    pub async fn declare(&mut self, name: &str, more: &str) -> Result<(), Failure> {
        let yaml = format!(
            "name: {name}\nimage: tiny\ncommand: [/bin/payload, answer, \"80\"]\nresources: {{cpu: 50m, memory: 8MiB}}\n\
             ports: [{{name: web, port: 80, protocol: http}}]\nroutes: [{{host: {name}.bench, to: web}}]\n{more}\n"
        );
        requests::apply_and_wait(&mut self.connection, parse_app(&yaml, "default")?).await
    }

    /// Changes a host without blocking the clients.
    pub async fn change<T: Send + 'static>(
        &self,
        host: &str,
        change: impl FnOnce(&Cluster, &str) -> Result<T, bellows_local::Error> + Send + 'static,
    ) -> Result<T, Failure> {
        let (cluster, host) = (self.cluster.clone(), host.to_owned());
        bellows_registry::blocking(move || change(&cluster, &host)).await.map_err(|error| Failure::from_error(&error))
    }

    pub async fn kill(&self, host: &str) -> Result<(), Failure> {
        self.change(host, |cluster, host| cluster.kill(host, ProcessSelector::All, Signal::KILL).map(drop)).await
    }
}

impl Drop for LocalHosts {
    fn drop(&mut self) {
        if let Err(error) = bellows_local::cluster::end(&self.cluster.plan.name) {
            eprintln!("warning: {error}; run `bellows local down --name {}`", self.cluster.plan.name);
        }
    }
}

/// Drops the work at Ctrl-C, so that it removes what it has created.
pub async fn until_interrupted<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut signals = ShutdownSignals::install()?;
    tokio::select! {
        result = work => result,
        () = signals.next() => Err(Failure::failed("the benchmark was interrupted")),
    }
}
