//! Measures unpacking beside umoci, the first start from a registry beside podman, and an agent's memory during a large pull.

mod fixtures;
pub mod layers;

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use bellows_appfile::units;
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_image::Store;
use bellows_proto::operator::UpdateRegistryRequest;
use bellows_proto::operator::update_registry_request::Update;
use bellows_proto::types::RegistryOptions;
use clap::Args;

use super::cluster_processes::ClusterOptions;
use super::crun::HIDE_UNUSED_CGROUP_V2;
use super::rows::{Row, quantile};
use super::test_cluster::TestCluster;
use super::{environment, memory};
use fixtures::{LocalRegistry, SLEEP, execute};

/// Target: time relative to the other tool.
const OF_PEER: f64 = 0.5;
const MAX_GROWTH_MIB: f64 = 64.0;
const TOOLS: [&str; 5] = ["dpkg-query", "umoci", "skopeo", "docker-registry", "podman"];

/// Measure unpacking and pulling images, and compare with umoci and podman
///
/// Needs root, Debian's packages umoci, skopeo, docker-registry and podman, and free disk space of five times --large.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Unpacked size of the image, which is made of this machine's Debian packages
    #[arg(long, value_name = "SIZE", default_value = "300M", value_parser = units::bytes)]
    size: u64,
    /// Size of the image with which the agent's memory is measured
    #[arg(long, value_name = "SIZE", default_value = "2G", value_parser = units::bytes)]
    large: u64,
    /// Number of runs of each tool; the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=20))]
    runs: u32,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench images`")?;
    if let Some(tool) = TOOLS.iter().find(|tool| environment::program(tool).is_none()) {
        return Err(
            Failure::failed(format!("{tool} is not installed")).hint(format!("install {}", TOOLS[1..].join(", ")))
        );
    }
    let folder = environment::folder()?;
    let [debian, large] = ["debian", "large"].map(|name| folder.path().join(name));
    let registry = LocalRegistry::start(folder.path()).await?;
    fixtures::create_layout(&debian, |layer| fixtures::add_debian(layer, arguments.size))?;
    let name = registry.push(&debian, "debian")?;
    let mut samples: [Vec<f64>; 4] = Default::default();
    // Nothing is deleted between runs: ext4 creates files slowly while it skips inodes that were just freed.
    let runs: Vec<_> = (0..arguments.runs).map(|run| folder.path().join(run.to_string())).collect();
    let mut rows = Vec::new();
    for run in &runs {
        samples[0].push(unpack(&debian, &run.join("store"), &mut rows)?);
        samples[1].push(timed(|| {
            execute(
                Command::new("umoci").args(["unpack", "--image", &fixtures::tagged(&debian)]).arg(run.join("bundle")),
            )
        })?);
        samples[2].push(first_start(globals, &registry, &name, run).await?.seconds);
        samples[3].push(timed(|| podman_run(&name, run))?);
    }
    let [unpack, umoci, start, podman] = samples.map(|mut samples| quantile(&mut samples, 500));
    fixtures::create_layout(&large, |layer| fixtures::add_noise(layer, arguments.large))?;
    let growth = first_start(globals, &registry, &registry.push(&large, "large")?, folder.path()).await?.growth_mib;
    rows.extend([
        Row::new("unpacking, synced to disk", unpack, "s").at_most_times("umoci unpack", umoci, OF_PEER),
        Row::new("apply until the first replica is ready", start, "s").at_most_times("podman run", podman, OF_PEER),
        Row::new(
            format!("agent's additional memory while it pulls {}", units::show_bytes(arguments.large)),
            growth,
            "MiB",
        )
        .at_most(MAX_GROWTH_MIB),
    ]);
    Ok(rows)
}

/// Syncs first, so that no tool pays for the writes of the one before.
fn timed(work: impl FnOnce() -> Result<(), Failure>) -> Result<f64, Failure> {
    rustix::fs::sync();
    let started = Instant::now();
    work().map(|()| started.elapsed().as_secs_f64())
}

/// Returns the seconds for unpacking, and sets the rows that describe the image.
fn unpack(layout: &Path, folder: &Path, description: &mut Vec<Row>) -> Result<f64, Failure> {
    let failed = |error: bellows_image::Error| Failure::from_error(&error);
    let store = Store::open(folder).map_err(failed)?;
    let digest = store.load(layout, Some("debian"), store.limits()).map_err(failed)?.digest;
    let totals = store.verify(&digest).map_err(failed)?;
    *description = vec![
        Row::new("the image, packed", totals.bytes as f64 / 1e6, "MB"),
        Row::new("the image, unpacked", totals.unpacked_bytes as f64 / 1e6, "MB"),
        Row::new("the image, files and directories", totals.inodes as f64, "files"),
    ];
    timed(|| store.unpack(&digest).map(drop).map_err(failed))
}

struct FirstStart {
    seconds: f64,
    growth_mib: f64,
}

/// Applies an app on a new cluster. Its unpacked image is moved to `keep` afterwards.
async fn first_start(
    globals: &Globals,
    registry: &LocalRegistry,
    image: &str,
    keep: &Path,
) -> Result<FirstStart, Failure> {
    let mut cluster = TestCluster::start(globals, ClusterOptions::one_node(2_000)).await?;
    let update = Some(Update::Options(RegistryOptions { plain_http: true, ..RegistryOptions::default() }));
    let request = UpdateRegistryRequest { host: registry.host.clone(), update, tenant: String::new() };
    cluster.connection.call(async |client| client.update_registry(request.clone()).await).await?;
    let agent = cluster.processes.agents[0].process.pid();
    rustix::fs::sync();
    let (before, started) = (memory::rss_kib(agent)?, Instant::now());
    cluster.declare(&format!("name: pulled\nimage: {image}\ncommand: [{SLEEP}, '600']\n")).await?;
    let measured = FirstStart {
        seconds: started.elapsed().as_secs_f64(),
        growth_mib: (memory::peak_rss_kib(agent)? - before) / 1_024.0,
    };
    std::fs::rename(cluster.folder().join("images/trees"), keep.join("trees"))?;
    cluster.end().await.map(|()| measured)
}

/// Pulls the image into empty storage and runs a program that exits at once.
fn podman_run(image: &str, folder: &Path) -> Result<(), Failure> {
    let mut podman = Command::new("unshare");
    podman.args(["--mount", "sh", "-c", &format!("{HIDE_UNUSED_CGROUP_V2}; exec podman \"$@\""), "sh"]);
    for option in ["root", "runroot", "tmpdir"] {
        podman.arg(format!("--{option}")).arg(folder.join(option));
    }
    podman.args([
        "--storage-driver=overlay",
        "--storage-opt=overlay.skip_mount_home=true",
        "--cgroup-manager=cgroupfs",
        "--events-backend=file",
    ]);
    podman.args(["run", "--rm", "--tls-verify=false", "--network=none", "--cgroups=disabled"]);
    // The default limits exceed what root may set on a restricted machine.
    execute(podman.args(["--ulimit=nofile=512:512", "--ulimit=nproc=512:512", image, SLEEP, "0"]))
}
