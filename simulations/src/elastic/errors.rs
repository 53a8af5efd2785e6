//! Releases and replicas that fail requests, and those that only seem to.

use std::collections::BTreeMap;

use bellows_core::input::Request;
use bellows_core::model::App;
use bellows_core::model::rollout::RolloutPhase;
use bellows_core::view::settled::Settled;
use bellows_types::app::{Autoscaling, CanaryStep, Scale, ScalingPolicy};
use bellows_types::{AppSpec, Millis, Permille, RevisionNumber};

use super::cluster::ElasticCluster;
use super::faults::require;
use super::requests::{RequestLoad, SingleRequests};
use super::scenarios::{fixed_app, policy, room_for};
use crate::random::RandomStream;

const NEW: RevisionNumber = RevisionNumber(2);
/// Longer than any start, test and comparison.
const MOST_SECONDS: u64 = 200;

/// How the test of a revision has ended.
#[derive(Clone, Copy, Debug)]
pub struct ReleaseOutcome {
    pub was_stopped: bool,
    /// From the apply until the revision was recorded as good, or stopped.
    pub seconds: u64,
    pub failed_requests: u64,
}

/// Releases a revision that fails as often as the previous one: up to 20 % of its requests, and all while the database
/// is away.
///
/// # Errors
/// The release has neither passed nor been stopped.
pub fn release_good_revision(seed: u64) -> Result<ReleaseOutcome, String> {
    let mut random = RandomStream::new(seed, "good release");
    let mut spec = fixed_app("web", random.between(1, 8) as u32);
    if random.permille(250) {
        let share = Permille(random.pick(&[100, 500, 1_000]).unwrap_or(100));
        spec.release.canary = vec![CanaryStep { share, duration: Some(Millis(20_000)) }];
    }
    let load = RequestLoad { error_permille: random.between(0, 200), ..draw_load(&mut random) };
    let mut flow = start(seed, &spec, random.between(1, 3), load, random);
    if flow.random.permille(500) {
        // The comparison begins about 10 seconds after the apply.
        let begin = flow.cluster.now + Millis(flow.random.between(5_000, 14_000));
        let end = begin + Millis(flow.random.between(200, 8_000));
        flow.load.outage = Some((begin..end, Millis(flow.random.pick(&[1, 1, 3_000]).unwrap_or(1))));
    }
    release(&mut flow, spec)
}

/// Releases a revision that fails every request. The leader changes after the stop.
///
/// # Errors
/// The rollout was not stopped, or the revision got requests afterwards.
pub fn release_broken_revision(seed: u64) -> Result<ReleaseOutcome, String> {
    let mut random = RandomStream::new(seed, "broken release");
    let mut spec = fixed_app("web", random.between(1, 8) as u32);
    if random.permille(300) {
        spec.release.canary = vec![CanaryStep { share: Permille(random.between(100, 1_000) as u32), duration: None }];
    }
    let breaks_off = seed % 4 == 3;
    let load = RequestLoad { broken_revision: Some(NEW), breaks_off, per_second: 50, ..draw_load(&mut random) };
    let mut flow = start(seed, &spec, random.between(1, 3), load, random);
    let outcome = release(&mut flow, spec)?;
    require(outcome.was_stopped, "the revision was recorded as good")?;

    flow.run(1);
    let failed = flow.failed;
    flow.cluster.change_leader(true);
    flow.run(30);
    require(flow.failed == failed, "requests failed after the rollout was stopped")?;
    let settled = flow.cluster.core.view().settled(flow.app, declared(&flow).generation);
    require(matches!(settled, Settled::Failed(_)), "`--wait` does not fail")?;
    Ok(outcome)
}

/// Releases a revision while a shared database is away for up to two minutes. With odd seeds, the revision also fails
/// every request afterwards. The leader may change.
///
/// # Errors
/// The test has ended during the outage, or with the wrong result.
pub fn release_during_outage(seed: u64) -> Result<(), String> {
    let mut random = RandomStream::new(seed, "release during an outage");
    let spec = fixed_app("web", random.between(1, 8) as u32);
    let is_broken = seed % 2 == 1;
    let load = RequestLoad { broken_revision: is_broken.then_some(NEW), ..draw_load(&mut random) };
    let mut flow = start(seed, &spec, random.between(1, 3), load, random);
    let seconds = flow.random.between(20, 120);
    let fails_after = Millis(flow.random.pick(&[1, 3_000]).unwrap_or(1));
    flow.load.outage = Some((flow.cluster.now..flow.cluster.now + Millis(1_000 * seconds), fails_after));

    apply_change(&mut flow, spec);
    let first_part = flow.random.between(1, seconds - 1);
    flow.run(first_part);
    if flow.random.permille(500) {
        flow.cluster.change_leader(true);
    }
    flow.run(seconds - first_part);
    require(declared(&flow).needs_trial(), "the test has ended during the outage")?;

    let outcome = finish_test(&mut flow)?;
    require(outcome.was_stopped == is_broken, &format!("the result is wrong: {outcome:?}"))
}

/// Lets one replica fail every request, with `breaks_off` after a successful header. Returns how many fail until it is
/// replaced.
///
/// # Errors
/// It was not replaced, or another replica was.
pub fn break_one_replica(seed: u64, breaks_off: bool) -> Result<u64, String> {
    let mut random = RandomStream::new(seed, "broken replica");
    let spec = fixed_app("web", random.between(2, 8) as u32);
    let load = RequestLoad { per_second: 40, breaks_off, ..draw_load(&mut random) };
    let mut flow = start(seed, &spec, 1, load, random);
    let running = |flow: &SingleRequests| -> Vec<_> {
        flow.cluster.agents.values().flat_map(|agent| agent.processes.keys().copied()).collect()
    };
    let before = running(&flow);
    let broken = flow.random.pick(&before);
    flow.load.broken_replica = broken;
    let is_gone = |flow: &SingleRequests| broken.is_some_and(|broken| !running(flow).contains(&broken));
    flow.run_until(60, is_gone).ok_or("the replica was not replaced")?;

    let after = running(&flow);
    require(after.len() == before.len(), "the app has another number of replicas")?;
    require(before.iter().all(|id| Some(*id) == broken || after.contains(id)), "a healthy replica was replaced")?;
    Ok(flow.failed)
}

/// Takes an app through two steps that wait for `bellows promote`. Its policy may have scaled it to zero, and the
/// leader changes.
///
/// # Errors
/// A step has got another share than it declares, a request has failed, or the rollout has not ended.
pub fn promote_canary(seed: u64) -> Result<(), String> {
    let mut random = RandomStream::new(seed, "canary");
    let mut spec = fixed_app("web", random.between(1, 8) as u32);
    let is_elastic = random.permille(500);
    if is_elastic {
        spec.scale =
            Scale::Auto(Autoscaling { policies: vec![ScalingPolicy::Concurrency { target: 2 }], ..policy(0, 8) });
    }
    let shares = [random.between(10, 300), random.between(300, 1_000)];
    spec.release.canary = shares.map(|share| CanaryStep { share: Permille(share as u32), duration: None }).to_vec();
    let load = RequestLoad { per_second: 50, ..draw_load(&mut random) };
    let mut flow = start(seed, &spec, random.between(1, 3), load, random);
    apply_change(&mut flow, spec);

    for share in shares {
        let awaits_promotion = |flow: &SingleRequests| flow.cluster.core.view().awaits_promotion(flow.app);
        flow.run_until(MOST_SECONDS, awaits_promotion).ok_or("the step has not got its replicas")?;
        if is_elastic {
            flow.load.per_second = 0;
            let is_at_zero = |flow: &SingleRequests| flow.cluster.agents.values().all(|one| one.processes.is_empty());
            flow.run_until(MOST_SECONDS, is_at_zero).ok_or("the canary keeps the app from scaling to zero")?;
            flow.load.per_second = 50;
        } else {
            flow.cluster.change_leader(true);
        }
        flow.sent.clear();
        flow.run(20);
        let got = 1_000 * flow.sent.get(&NEW).unwrap_or(&0) / flow.sent.values().sum::<u64>().max(1);
        require(got.abs_diff(share) <= 20, &format!("a step with {share} permille has got {got}"))?;
        flow.cluster.request(Request::Promote { tenant: "default".to_owned(), name: "web".to_owned(), is_full: false });
    }
    let is_done =
        |flow: &SingleRequests| flow.cluster.core.view().settled(flow.app, declared(flow).generation) == Settled::Yes;
    flow.run_until(MOST_SECONDS, is_done).ok_or("the rollout has not ended")?;
    require(flow.failed == 0, "requests have failed")
}

fn draw_load(random: &mut RandomStream) -> RequestLoad {
    RequestLoad {
        per_second: random.pick(&[2, 10, 50, 300]).unwrap_or(50),
        pages: random.pick(&[1, 20, 1_000_000]).unwrap_or(1),
        service_ms: random.pick(&[5, 50, 300]).unwrap_or(50),
        ..RequestLoad::default()
    }
}

/// Returns a cluster whose app has served this load for a while.
fn start(seed: u64, spec: &AppSpec, nodes: u64, load: RequestLoad, random: RandomStream) -> SingleRequests {
    let mut cluster = ElasticCluster::new(seed, Vec::new());
    for number in 0..nodes {
        cluster.join(&format!("node-{number}"), room_for(20), BTreeMap::new());
    }
    cluster.request(Request::apply([spec.clone()]));
    cluster.run(12);
    let app = cluster.app(&spec.name);
    let mut flow = SingleRequests::new(cluster, app, random);
    flow.load = load;
    flow.run_until(MOST_SECONDS, |flow| declared(flow).last_good.is_some());
    flow.run(3);
    flow
}

fn declared(flow: &SingleRequests) -> &App {
    &flow.cluster.core.model().apps[&flow.app]
}

fn apply_change(flow: &mut SingleRequests, mut spec: AppSpec) {
    spec.template.main.env.insert("VERSION".to_owned(), "2".to_owned());
    flow.cluster.request(Request::apply([spec]));
}

fn release(flow: &mut SingleRequests, spec: AppSpec) -> Result<ReleaseOutcome, String> {
    apply_change(flow, spec);
    finish_test(flow)
}

fn finish_test(flow: &mut SingleRequests) -> Result<ReleaseOutcome, String> {
    let is_stopped = |flow: &SingleRequests| matches!(declared(flow).rollout, RolloutPhase::Stopped(_));
    let seconds = flow.run_until(MOST_SECONDS, |flow| is_stopped(flow) || !declared(flow).is_on_trial());
    let seconds = seconds.ok_or("the revision is still being tested")?;
    Ok(ReleaseOutcome { was_stopped: is_stopped(flow), seconds, failed_requests: flow.failed })
}
