//! Three controller processes on the loopback address, and an app that serves as a register for writes.

use std::path::Path;
use std::process::Command;

use bellows_cli::connection::Connection;
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_cli::requests;
use bellows_local::loopback::controller_arguments;
use bellows_local::spawned_server::{SpawnedServer, WhenDropped};
use bellows_proto::operator::{ListAppsRequest, Member, StatusRequest, StatusResponse};
use nix::sys::signal::Signal;

use super::cluster_processes::failed;
use super::test_cluster::{parse_app, poll, register_tiny_image, scale};

/// No node has its label, so its number of replicas is only a stored value.
pub const REGISTER: &str =
    "name: register\nimage: tiny\ncommand: [/bin/payload]\nreplicas: 0\nconstraints: [{label: none, in: [none]}]\n";

/// Kills its processes when dropped.
pub struct ControllerGroup {
    pub members: Vec<SpawnedServer>,
    pub connection: Connection,
}

impl ControllerGroup {
    pub async fn start(folder: &Path, globals: &Globals) -> Result<Self, Failure> {
        let mut members = vec![start_member(&folder.join("m1"), &[])?];
        let mut connection =
            Connection::open(&Globals { credential: Some(folder.join("m1/credential.json")), ..globals.clone() })?;
        create_register(&mut connection, &folder.join("m1/images")).await?;
        for name in ["m2", "m3"] {
            let token = requests::member_token(&mut connection, Default::default()).await?.token;
            members.push(start_member(&folder.join(name), &["--join", connection.address(), "--token", &token])?);
        }
        healthy_leader(&mut connection).await?;
        Ok(Self { members, connection })
    }

    pub async fn status(&mut self) -> Result<StatusResponse, Failure> {
        self.connection.call(async |client| client.status(StatusRequest {}).await).await
    }

    pub async fn term(&mut self) -> Result<u64, Failure> {
        Ok(self.status().await?.fence.unwrap_or_default().term)
    }
}

fn start_member(state: &Path, more: &[&str]) -> Result<SpawnedServer, Failure> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(controller_arguments(state)).args(more).env("BELLOWS_LOG", "error");
    let mut member =
        SpawnedServer::spawn("a controller", &mut command, None, WhenDropped::Stop(Signal::SIGKILL)).map_err(failed)?;
    member.first_line().map_err(failed)?;
    Ok(member)
}

/// Waits until all members answer and vote, and returns the leader.
pub async fn healthy_leader(connection: &mut Connection) -> Result<Member, Failure> {
    poll("all controllers", async || {
        let members = requests::list_members(connection).await.ok()?.members;
        let healthy = members.iter().all(|member| member.reachable && member.role != "learner");
        members.into_iter().find(|member| healthy && member.role == "leader")
    })
    .await
}

/// Also registers the image `tiny`, through the leader's `store`.
pub async fn create_register(connection: &mut Connection, store: &Path) -> Result<(), Failure> {
    register_tiny_image(connection, store, "tiny").await?;
    requests::apply_and_wait(connection, parse_app(REGISTER, "default")?).await
}

/// Returns the new generation.
pub async fn write_register(connection: &mut Connection, value: u32) -> Result<u64, Failure> {
    scale(connection, "default", "register", value).await
}

/// Returns value and generation.
pub async fn read_register(connection: &mut Connection) -> Result<(u32, u64), Failure> {
    let apps = connection.call(async |client| client.list_apps(ListAppsRequest::default()).await).await?.apps;
    Ok(apps.iter().find(|app| app.name == "register").map_or((0, 0), |app| (app.wanted, app.generation)))
}
