//! Measures the release of an image in which only a small top layer has changed.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use bellows_appfile::units;
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use clap::Args;

use super::fixtures::{self, SLEEP, execute};
use crate::cluster_processes::ClusterOptions;
use crate::environment;
use crate::rows::{Row, quantile};
use crate::test_cluster::TestCluster;

/// Target: time relative to the first image.
const OF_FIRST: f64 = 0.15;
const TOP_LAYER_BYTES: u64 = 4 << 20;

/// Measure time and disk space for an image whose small top layer has changed
///
/// Needs root, Debian's package umoci, and free disk space of three times --size.
#[derive(Args, Debug)]
pub struct LayersBenchArgs {
    /// Unpacked size of the base, which is made of this machine's Debian packages
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = units::bytes)]
    size: u64,
    /// Number of changed images; the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=10))]
    runs: u32,
}

struct ReleaseCost {
    seconds: f64,
    disk_mb: f64,
}

pub async fn run(arguments: LayersBenchArgs, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench layers`")?;
    if let Some(tool) = ["dpkg-query", "umoci"].iter().find(|tool| environment::program(tool).is_none()) {
        return Err(Failure::failed(format!("{tool} is not installed")).hint("use Debian, and install umoci"));
    }
    let folder = environment::folder()?;
    let layout = folder.path().join("layout");
    fixtures::create_layout(&layout, |layer| fixtures::add_debian(layer, arguments.size))?;
    let mut cluster = TestCluster::start(globals, ClusterOptions::one_node(2_000)).await?;
    let first = release(&mut cluster, &layout, "first").await?;
    let mut changed = Vec::new();
    for run in 0..arguments.runs {
        changed.push(release(&mut cluster, &layout, &format!("changed-{run}")).await?);
    }
    cluster.end().await?;
    let median = |value: fn(&ReleaseCost) -> f64| quantile(&mut Vec::from_iter(changed.iter().map(value)), 500);
    Ok(vec![
        Row::new("first image: load until a replica is ready", first.seconds, "s"),
        Row::new("first image: growth of the disk", first.disk_mb, "MB"),
        Row::new("changed top layer: load until a replica is ready", median(|cost| cost.seconds), "s").at_most_times(
            "the first image",
            first.seconds,
            OF_FIRST,
        ),
        Row::new("changed top layer: growth of the disk", median(|cost| cost.disk_mb), "MB")
            .beside("that layer, packed and unpacked", 2.0 * TOP_LAYER_BYTES as f64 / 1e6),
    ])
}

/// Puts a new top layer on the base, loads that image and starts it. Each image gets its own app, so that no replica has to stop.
async fn release(cluster: &mut TestCluster, layout: &Path, name: &str) -> Result<ReleaseCost, Failure> {
    fixtures::add_layer(layout, name, |layer| fixtures::add_noise(layer, TOP_LAYER_BYTES))?;
    let mut load = Command::new(environment::this_executable()?);
    load.args(["image", "load", "--pick", name, "--name", name]).arg(layout);
    load.arg("--credential").arg(cluster.processes.credential());
    load.env("XDG_CACHE_HOME", layout.with_file_name("cache"));
    let store = cluster.folder().join("images");
    let before = disk_bytes(&store, &mut BTreeSet::new())?;
    // Otherwise the node's sync after unpacking would also write the layout.
    rustix::fs::sync();
    let started = Instant::now();
    execute(&mut load)?;
    cluster.declare(&format!("name: {name}\nimage: {name}\ncommand: [{SLEEP}, '3600']\n")).await?;
    let seconds = started.elapsed().as_secs_f64();
    let growth = disk_bytes(&store, &mut BTreeSet::new())?.saturating_sub(before);
    Ok(ReleaseCost { seconds, disk_mb: growth as f64 / 1e6 })
}

/// Counts a file with several hard links once.
fn disk_bytes(path: &Path, seen_inodes: &mut BTreeSet<u64>) -> io::Result<u64> {
    let metadata = path.symlink_metadata()?;
    let mut bytes = if seen_inodes.insert(metadata.ino()) { metadata.blocks() * 512 } else { 0 };
    if metadata.is_dir() {
        for entry in path.read_dir()? {
            bytes += disk_bytes(&entry?.path(), seen_inodes)?;
        }
    }
    Ok(bytes)
}
