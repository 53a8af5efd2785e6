//! Releases on a cluster whose apps want more than fits, under changes of leader. Replicas crash between the releases.

use std::collections::BTreeMap;

use bellows_core::ids::AppId;
use bellows_core::input::Request;
use bellows_types::AppSpec;

use super::agent::TIME_FOR_JOB;
use super::cluster::ElasticCluster;
use super::faults::{require, run_checked};
use super::scenarios::{fixed_app, room_for};
use crate::random::RandomStream;

const RELEASES: u64 = 6;
/// For each replica: a worker's longest job, a trial and a start.
const SECONDS_EACH: u64 = 400;
const LONGEST_BACKOFF_SECONDS: u64 = 300;

/// Returns the number of releases. The apps have one priority and fixed counts, so none may take room from another.
///
/// # Errors
/// A release has not ended, or a release or a crash has cost an app a replica.
pub fn release_on_full_cluster(seed: u64) -> Result<u64, String> {
    let mut random = RandomStream::new(seed, "full releases");
    let mut cluster = ElasticCluster::new(seed, Vec::new());
    for number in 0..random.between(1, 4) {
        cluster.join(&format!("node-{number}"), room_for(random.between(5, 9)), BTreeMap::new());
    }
    let mut apps = apps(&mut random);
    // They are declared in another order than they get their room, so that the lowest id is not always the one that waits.
    cluster.request(Request::apply(apps.iter().map(|app| fixed_app(&app.name, 0))));
    for app in apps.iter().rev() {
        cluster.request(Request::apply([app.clone()]));
        run_checked(&mut cluster, 20)?;
    }
    let mut releases = 0;
    for _ in 0..RELEASES {
        let chosen = random.below(apps.len() as u64) as usize;
        let id = cluster.app(&apps[chosen].name);
        // A trial never takes the place of the only replica.
        if serving(&cluster, id) >= 2 {
            apps[chosen].template.main.env.insert("VERSION".to_owned(), releases.to_string());
            release(&mut cluster, &mut random, &apps[chosen])?;
            releases += 1;
        }
        crash(&mut cluster, &mut random, &apps)?;
    }
    Ok(releases)
}

/// The first one wants more than any of these clusters has.
fn apps(random: &mut RandomStream) -> Vec<AppSpec> {
    let mut app = |number: u64| {
        let replicas = if number == 0 { 40 } else { random.between(2, 5) };
        let web = fixed_app(&format!("app-{number}"), replicas as u32).with_resources(room_for(random.between(1, 2)));
        let is_worker = random.below(2) == 0;
        if is_worker { AppSpec { drain_deadline: TIME_FOR_JOB, ..web }.with_ports(Vec::new()) } else { web }
    };
    (0..4).map(&mut app).collect()
}

fn release(cluster: &mut ElasticCluster, random: &mut RandomStream, spec: &AppSpec) -> Result<(), String> {
    let id = cluster.app(&spec.name);
    let before = serving(cluster, id);
    cluster.request(Request::apply([spec.clone()]));
    require(cluster.core.model().apps[&id].is_on_trial(), "the new revision was not accepted")?;
    let revision = cluster.core.model().apps[&id].current.number;
    let mut leader_changes = random.below(3);
    for _ in 0..(before + 3) * SECONDS_EACH {
        if leader_changes > 0 && random.below(30) == 0 {
            leader_changes -= 1;
            cluster.change_leader(true);
        }
        run_checked(cluster, 1)?;
        let mut replicas = cluster.agents.values().flat_map(|agent| agent.reports()).filter(|one| one.app == id);
        if replicas.all(|one| one.revision == revision && one.ready) {
            break;
        }
    }
    run_checked(cluster, 20)?;
    let has_old =
        cluster.agents.values().flat_map(|agent| agent.reports()).any(|one| one.app == id && one.revision != revision);
    let after = serving(cluster, id);
    let problem = format!(
        "at {}: {} had {before} replicas before its release, and has {after}; old ones run: {has_old}",
        cluster.now.utc(),
        spec.name
    );
    require(!has_old && after >= before, &problem)
}

/// Lets up to three replicas of any apps crash at once.
fn crash(cluster: &mut ElasticCluster, random: &mut RandomStream, apps: &[AppSpec]) -> Result<(), String> {
    let counts = |cluster: &ElasticCluster| -> Vec<u64> {
        apps.iter().map(|app| serving(cluster, cluster.app(&app.name))).collect()
    };
    let before = counts(cluster);
    for _ in 0..random.between(1, 3) {
        let node = random.below(cluster.agents.len() as u64) as usize;
        cluster.agents.values_mut().skip(node).take(1).for_each(|agent| agent.crash_one(random));
    }
    run_checked(cluster, LONGEST_BACKOFF_SECONDS + 20)?;
    let after = counts(cluster);
    let problem =
        format!("at {}: the apps had {before:?} replicas before a crash, and have {after:?}", cluster.now.utc());
    require(before.iter().zip(&after).all(|(before, after)| after >= before), &problem)
}

fn serving(cluster: &ElasticCluster, app: AppId) -> u64 {
    let replicas = cluster.agents.values().flat_map(|agent| agent.reports());
    replicas.filter(|one| one.app == app && one.ready && !one.parked).count() as u64
}
