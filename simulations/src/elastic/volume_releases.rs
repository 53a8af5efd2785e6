//! Apps with volumes change their size in releases, while other apps want all the room and the leader changes.

use std::collections::BTreeMap;

use bellows_core::input::Request;
use bellows_core::view::settled::Settled;
use bellows_types::AppSpec;
use bellows_types::app::mounts::VolumeMount;

use super::agent::TIME_FOR_JOB;
use super::cluster::{ElasticCluster, VOLUME_SIZE};
use super::faults::{require, run_checked};
use super::scenarios::{fixed_app, room_for};
use crate::random::RandomStream;

const NAMES: [&str; 2] = ["db", "indexer"];
const ROUNDS: u64 = 6;
/// Two stops with their jobs, one after the other, and the starts.
const ROUND_SECONDS: u64 = 600;
/// From the end of a replica until its successor is ordered, with changes of leader in between.
const LONGEST_GAP_SECONDS: u64 = 5;

#[derive(Clone, Copy, Debug, Default)]
pub struct VolumeReleaseCounts {
    pub completed: u64,
    /// They still lacked room at the end of their round.
    pub waiting: u64,
}

/// # Errors
/// An app with a volume was left without a replica, or its release did not end although there was room.
pub fn resize_apps_with_volumes(seed: u64) -> Result<VolumeReleaseCounts, String> {
    let mut random = RandomStream::new(seed, "volume releases");
    let mut cluster = ElasticCluster::new(seed, Vec::new());
    for number in 0..random.between(1, 2) {
        cluster.join(&format!("node-{number}"), room_for(8), BTreeMap::new());
    }
    run_checked(&mut cluster, 5)?;
    cluster.request(Request::apply(NAMES.map(|name| with_volume(name, 0, 1))));
    run_checked(&mut cluster, 30)?;
    let priority = -(random.below(2) as i32);
    let mut counts = VolumeReleaseCounts::default();
    for round in 1..=ROUNDS {
        cluster.request(Request::apply(NAMES.map(|name| with_volume(name, round, random.between(1, 4)))));
        for _ in 0..2 {
            let replicas = random.below(20) as u32;
            cluster.request(Request::apply([AppSpec { priority, ..fixed_app("web", replicas) }]));
            run_without_outage(&mut cluster, &mut random)?;
        }
        counts.completed += released(&cluster);
        counts.waiting += NAMES.len() as u64 - released(&cluster);
    }
    require(priority == 0 || counts.waiting == 0, "a release has waited for a lower priority")?;
    cluster.request(Request::apply([fixed_app("web", 0)]));
    run_without_outage(&mut cluster, &mut random)?;
    require(released(&cluster) == NAMES.len() as u64, "a release waits on an empty cluster")?;
    Ok(counts)
}

/// The indexer is a worker, so its stop takes minutes.
fn with_volume(name: &str, version: u64, size: u64) -> AppSpec {
    let mut spec = AppSpec { drain_deadline: TIME_FOR_JOB, ..fixed_app(name, 1) }.with_resources(room_for(size));
    if name == "indexer" {
        spec.template.network.ports.clear();
    }
    spec.template.main.env.insert("VERSION".to_owned(), version.to_string());
    spec.add_volume(
        VolumeMount { name: name.to_owned(), path: "/data".to_owned(), ..VolumeMount::default() },
        VOLUME_SIZE,
    );
    spec
}

fn run_without_outage(cluster: &mut ElasticCluster, random: &mut RandomStream) -> Result<(), String> {
    let mut last_seen = NAMES.map(|name| (name, 0));
    for second in 0..ROUND_SECONDS {
        if second < ROUND_SECONDS / 2 && random.below(if second < 10 { 10 } else { 100 }) == 0 {
            cluster.change_leader(true);
        }
        run_checked(cluster, 1)?;
        for (name, seen) in &mut last_seen {
            let app = cluster.app(name);
            if cluster.agents.values().flat_map(|agent| agent.reports()).any(|one| one.app == app) {
                *seen = second;
            } else if second > *seen + LONGEST_GAP_SECONDS {
                return Err(format!("at {}: {name} has no replica: {:?}", cluster.now.utc(), settled(cluster, name)));
            }
        }
    }
    Ok(())
}

fn settled(cluster: &ElasticCluster, name: &str) -> Option<Settled> {
    let view = cluster.core.view();
    view.find_app("default", name).map(|app| view.settled(app.id, app.generation))
}

fn released(cluster: &ElasticCluster) -> u64 {
    NAMES.iter().filter(|name| settled(cluster, name) == Some(Settled::Yes)).count() as u64
}
