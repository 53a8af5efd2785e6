//! `bellows bench`: measures performance on this machine and prints rows of {name, value, unit, reference?, ratio?}.

mod adopt;
mod after_idle;
mod apply;
mod apps;
mod cgroups;
mod cluster_processes;
mod control;
mod controller_group;
mod crun;
pub mod demo_image;
mod elastic;
mod endurance;
mod environment;
mod etcd;
mod failover;
mod flash_crowd;
mod images;
mod launch;
mod long_requests;
mod many_alive;
mod memory;
mod newest_first;
mod payload;
mod place;
mod policies;
mod room;
mod rows;
mod scale;
mod sizing;
mod standby;
mod test_cluster;
mod thaw;
mod traffic;
mod vm;

pub use traffic::http_client::HttpClient;

use std::time::Duration;

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use clap::{Args, Subcommand};

/// Measure performance on this machine
#[derive(Args, Debug)]
pub struct Arguments {
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand, Debug)]
enum Benchmark {
    Launch(launch::Arguments),
    Scale(scale::Arguments),
    Apply(apply::Arguments),
    Apps(apps::Arguments),
    Room(room::Arguments),
    Sizing(sizing::Arguments),
    Elastic(elastic::Arguments),
    Adopt(adopt::Arguments),
    Traffic(traffic::Arguments),
    Images(images::Arguments),
    Layers(images::layers::LayersBenchArgs),
    FlashCrowd(flash_crowd::Arguments),
    LongRequests(long_requests::Arguments),
    #[command(hide = true)]
    HyperProxy {
        listen: std::net::SocketAddr,
        app: std::net::SocketAddr,
        threads: usize,
    },
    #[command(hide = true)]
    GrpcServer,
    #[command(hide = true)]
    Caller {
        #[arg(long)]
        database: bool,
    },
    #[command(hide = true)]
    LargeDemo {
        #[arg(long, default_value = "0s", value_parser = bellows_appfile::units::duration_ms)]
        start_time: u64,
        #[arg(long, default_value_t = 64)]
        data_mib: usize,
    },
    Failover(failover::Arguments),
    Soak(failover::soak::SoakArgs),
    Control(control::Arguments),
    Dashboard(control::dashboard::DashboardBenchArgs),
    #[command(hide = true)]
    SimulatedAgents(control::worker::WorkerArgs),
    #[command(hide = true)]
    Burn,
    Thaw(thaw::Arguments),
    Endurance(endurance::Arguments),
    Place(place::Arguments),
    Policies(policies::Arguments),
}

/// Must be called outside of an async runtime.
pub fn run(arguments: Arguments, globals: &Globals) -> Result<(), Failure> {
    match arguments.benchmark {
        Benchmark::Soak(arguments) => bellows_cli::execution::client(failover::soak::run(arguments, globals)),
        Benchmark::Launch(arguments) => rows::print(&launch::run(&arguments)?, globals),
        Benchmark::Place(arguments) => rows::print(&place::run(&arguments)?, globals),
        Benchmark::Policies(arguments) => policies::run(&arguments, globals),
        Benchmark::Endurance(arguments) => rows::print(&endurance::run(&arguments)?, globals),
        Benchmark::HyperProxy { listen, app, threads } => {
            Ok(bellows_ingress::hyper_baseline::run(listen, app, threads)?)
        }
        Benchmark::GrpcServer => bellows_cli::execution::client(adopt::apps::serve_grpc()),
        Benchmark::Caller { database } => bellows_cli::execution::client(adopt::apps::call_apps(database)),
        Benchmark::LargeDemo { start_time, data_mib } => {
            bellows_cli::execution::client(standby::large_demo::run(Duration::from_millis(start_time), data_mib))
        }
        Benchmark::SimulatedAgents(arguments) => bellows_cli::execution::client(control::worker::run(arguments)),
        Benchmark::Burn => control::load::burn(),
        Benchmark::Thaw(arguments) => rows::print(&thaw::run(&arguments)?, globals),
        Benchmark::Failover(arguments) => print_async(failover::run(arguments, globals), globals),
        Benchmark::Control(arguments) => print_async(control::run(arguments, globals), globals),
        Benchmark::Dashboard(arguments) => print_async(control::dashboard::run(arguments, globals), globals),
        Benchmark::Adopt(arguments) => print_async(adopt::run(arguments, globals), globals),
        Benchmark::Apply(arguments) => print_async(apply::run(arguments, globals), globals),
        Benchmark::Apps(arguments) => print_async(apps::run(arguments, globals), globals),
        Benchmark::Room(arguments) => print_async(room::run(arguments, globals), globals),
        Benchmark::Sizing(arguments) => print_async(sizing::run(arguments, globals), globals),
        Benchmark::Elastic(arguments) => print_async(elastic::run(arguments, globals), globals),
        Benchmark::Scale(arguments) => scale::run(arguments, globals),
        Benchmark::FlashCrowd(arguments) => print_async(flash_crowd::run(arguments, globals), globals),
        Benchmark::LongRequests(arguments) => print_async(long_requests::run(arguments, globals), globals),
        Benchmark::Images(arguments) => print_async(images::run(arguments, globals), globals),
        Benchmark::Layers(arguments) => print_async(images::layers::run(arguments, globals), globals),
        Benchmark::Traffic(arguments) => print_async(traffic::run(arguments, globals), globals),
    }
}

fn print_async(rows: impl Future<Output = Result<Vec<rows::Row>, Failure>>, globals: &Globals) -> Result<(), Failure> {
    bellows_cli::execution::client(async { rows::print(&rows.await?, globals) })
}
