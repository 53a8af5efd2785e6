//! Jobs and single commands: attempts, deadlines, schedules, and what a new leader knows of them.

use bellows_core::Config;
use bellows_core::input::{ExitStatus, Request, RunRequest};
use bellows_core::model::command::{Outcome, Refusal};
use bellows_core::model::runs::{RunOutcome, RunRecord};
use bellows_core::view::settled::Settled;
use bellows_types::app::{JobSchedule, JobSpec, Overlap, RunLimits};
use bellows_types::reason::EXITED;
use bellows_types::{AppSpec, Millis, NodeId, ReplicaId};

use crate::support::TestCluster;
use crate::support::app::{app, apply, remove, resources};

pub const MOMENT: Millis = Millis(1_000);
const MINUTE: Millis = Millis(60_000);

pub fn two_nodes() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for name in ["n1", "n2"] {
        cluster.join(name, resources(4_000, 4_096), Default::default());
    }
    cluster.run(Millis(15_000));
    cluster
}

pub fn job(retries: u32, deadline: Option<Millis>) -> AppSpec {
    let rules = JobSpec { limits: RunLimits { retries, deadline }, schedule: None };
    app("job", 0).with_ports(Vec::new()).with_job(rules)
}

fn scheduled(cron: &str, overlap: Overlap, skips_missed: bool) -> AppSpec {
    let schedule = Some(JobSchedule { cron: cron.to_owned(), time_zone: "UTC".to_owned(), overlap, skips_missed });
    job(0, None).with_job(JobSpec { schedule, ..JobSpec::default() })
}

/// The request must be accepted.
#[track_caller]
pub fn send(cluster: &mut TestCluster, request: Request) {
    let notes = cluster.notes.len();
    cluster.request(request);
    assert_eq!(cluster.notes[notes..], [""; 0]);
    cluster.run(MOMENT);
}

pub fn started(spec: AppSpec) -> TestCluster {
    let mut cluster = two_nodes();
    send(&mut cluster, apply(spec));
    cluster
}

/// Returns what the agents run beside the replicas of declared apps.
pub fn attempts(cluster: &TestCluster) -> Vec<(NodeId, ReplicaId)> {
    let all = cluster.agents.iter().flat_map(|(node, agent)| agent.replicas.values().map(|one| (*node, one)));
    let is_run = |app| cluster.core.model().declared_apps().all(|declared| declared.id != app);
    all.filter(|(_, one)| one.is_running() && is_run(one.report.app)).map(|(node, one)| (node, one.report.id)).collect()
}

/// Ends the program of the only attempt.
#[track_caller]
pub fn exit(cluster: &mut TestCluster, code: i32) {
    let [(node, id)] = attempts(cluster)[..] else { panic!("attempts: {:?}", attempts(cluster)) };
    let status = ExitStatus::Code(code);
    cluster.agents.entry(node).or_default().end(cluster.now, id, status, EXITED, &status.to_string());
    cluster.run(MOMENT);
}

pub fn settled(cluster: &TestCluster, name: &str) -> Settled {
    cluster.core.view().settled(cluster.app(name), cluster.generation(name))
}

fn ended<'a>(cluster: &'a TestCluster, name: &str) -> &'a [RunRecord] {
    &cluster.core.model().apps[&cluster.app(name)].runs.ended
}

pub fn run_request(name: &str, command: &[&str]) -> Request {
    let command = command.iter().map(|word| (*word).to_owned()).collect();
    Request::StartRun(Box::new(RunRequest {
        tenant: "default".to_owned(),
        name: name.to_owned(),
        command,
        ..RunRequest::default()
    }))
}

#[test]
fn a_job_runs_once_for_each_program() {
    let mut cluster = started(job(3, None));
    assert!(matches!(settled(&cluster, "job"), Settled::NotYet(_)));
    exit(&mut cluster, 0);
    send(&mut cluster, apply(job(3, None)));
    cluster.elect_leader();
    cluster.run(MINUTE);
    assert_eq!((settled(&cluster, "job"), attempts(&cluster)), (Settled::Yes, vec![]));
    send(&mut cluster, apply(job(3, None).with_template(|template| template.main.args = vec!["2".to_owned()])));
    exit(&mut cluster, 0);
    assert_eq!(ended(&cluster, "job").len(), 2);
    cluster.assert_replay();
}

#[test]
fn retries_are_counted_across_leaders() {
    let mut cluster = started(job(2, None));
    for _ in 0..3 {
        exit(&mut cluster, 7);
        assert_eq!(attempts(&cluster), [], "the next attempt waits");
        cluster.elect_leader();
        cluster.run(Millis(20_000));
    }
    assert_eq!((ended(&cluster, "job")[0].attempts, attempts(&cluster)), (3, vec![]));
    assert!(matches!(settled(&cluster, "job"), Settled::Failed(why) if why.contains('7')));
    send(&mut cluster, run_request("job", &[]));
    exit(&mut cluster, 0);
    assert_eq!(settled(&cluster, "job"), Settled::Yes);
}

#[test]
fn the_deadline_ends_all_attempts() {
    let mut cluster = started(job(5, Some(Millis(10_000))));
    cluster.run(Millis(8_000));
    assert_eq!(attempts(&cluster).len(), 1);
    cluster.run(Millis(8_000));
    assert_eq!(attempts(&cluster), []);
    assert!(ended(&cluster, "job")[0].summary().contains("deadline"));
}

#[test]
fn a_new_leader_waits_for_the_result_of_a_silent_node() {
    let mut cluster = started(job(1, None));
    let (node, _) = attempts(&cluster)[0];
    cluster.agents.entry(node).or_default().silent = true;
    cluster.elect_leader();
    cluster.run(MINUTE);
    exit(&mut cluster, 0);
    cluster.wake(node);
    cluster.run(Millis(5_000));
    let run = &ended(&cluster, "job")[0];
    assert_eq!((run.outcome(), run.attempts), (Some(RunOutcome::Succeeded), 1));
}

#[test]
fn a_lost_attempt_is_repeated_only_with_retries() {
    for retries in [0, 1] {
        let mut cluster = started(job(retries, None));
        let lost = attempts(&cluster)[0];
        cluster.agents.entry(lost.0).or_default().silent = true;
        cluster.run(Millis(140_000));
        cluster.wake(lost.0);
        cluster.run(Millis(5_000));
        assert!(!attempts(&cluster).contains(&lost));
        assert_eq!(attempts(&cluster).len(), retries as usize);
        assert_eq!(matches!(settled(&cluster, "job"), Settled::Failed(why) if why.contains("unknown")), retries == 0);
    }
}

#[test]
fn overlap_decides_about_a_run_that_takes_too_long() {
    for (overlap, running, cancelled) in [(Overlap::Skip, 1, 0), (Overlap::Allow, 3, 0), (Overlap::Replace, 1, 2)] {
        let mut cluster = started(scheduled("* * * * *", overlap, false));
        assert_eq!((settled(&cluster, "job"), attempts(&cluster)), (Settled::Yes, vec![]));
        cluster.run(Millis(3 * MINUTE.0));
        assert_eq!((attempts(&cluster).len(), ended(&cluster, "job").len()), (running, cancelled), "{overlap:?}");
    }
}

#[test]
fn missed_times_give_at_most_one_run() {
    for skips_missed in [false, true] {
        let mut cluster = started(scheduled("0 * * * *", Overlap::Allow, skips_missed));
        cluster.now = cluster.now + Millis(300 * MINUTE.0);
        for _ in 0..2 {
            cluster.elect_leader();
            cluster.run(Millis(20_000));
            assert_eq!(attempts(&cluster).len(), usize::from(!skips_missed));
        }
    }
}

#[test]
fn a_key_names_one_command_also_after_a_release() {
    let mut cluster = started(app("web", 1));
    let first = cluster.request_with_key("key", run_request("web", &["migrate"]));
    send(&mut cluster, apply(app("web", 1).with_image("newer")));
    let changes: [fn(&mut RunRequest); 4] = [
        |run| run.command = vec!["other".to_owned()],
        |run| run.env = [("A".to_owned(), "1".to_owned())].into(),
        |run| run.user = Some("www".to_owned()),
        |run| run.deadline = Some(MINUTE),
    ];
    for change in changes {
        let Request::StartRun(mut other) = run_request("web", &["migrate"]) else { panic!("it starts a run") };
        change(&mut other);
        let outcome = cluster.request_with_key("key", Request::StartRun(other));
        assert_eq!(outcome, Some(Outcome::Refused(Refusal::KeyReused { key: "key".to_owned() })));
    }
    assert_eq!(cluster.request_with_key("key", run_request("web", &["migrate"])), first);
    assert_eq!(attempts(&cluster).len(), 1);
}

#[test]
fn a_repeated_command_runs_once_and_ends_with_its_app() {
    let mut cluster = started(app("web", 1));
    let first = cluster.request_with_key("key", run_request("web", &["migrate"]));
    cluster.elect_leader();
    cluster.run(Millis(20_000));
    assert_eq!(cluster.request_with_key("key", run_request("web", &["migrate"])), first);
    cluster.run(MOMENT);
    assert_eq!((attempts(&cluster).len(), settled(&cluster, "web")), (1, Settled::Yes));
    send(&mut cluster, remove("web"));
    assert_eq!(attempts(&cluster), []);
}

#[test]
fn a_run_waits_for_room_without_using_its_deadline() {
    let mut cluster = started(app("web", 16));
    send(&mut cluster, apply(job(0, Some(Millis(5_000)))));
    cluster.run(Millis(20_000));
    assert_eq!(attempts(&cluster), []);
    send(&mut cluster, apply(app("web", 15)));
    exit(&mut cluster, 0);
    assert_eq!(settled(&cluster, "job"), Settled::Yes);
}

#[test]
fn a_correction_replaces_a_run_that_fits_nowhere() {
    let mut cluster = started(job(0, None).with_resources(resources(100_000, 128)));
    send(&mut cluster, apply(job(0, None)));
    exit(&mut cluster, 0);
    assert_eq!(settled(&cluster, "job"), Settled::Yes);
}

fn apply_backup_after_job(version: &str, overlap: Overlap) -> Request {
    let backup = AppSpec { name: "backup".to_owned(), ..scheduled("* * * * *", overlap, false) };
    let specs = [job(0, None), crate::release_rules::after("job", backup)];
    Request::apply(specs.map(|spec| spec.with_image(version)))
}

#[test]
fn a_schedule_goes_on_while_its_next_revision_waits() {
    let mut cluster = two_nodes();
    for (version, code, revision) in [("1", 0, 1), ("2", 1, 1), ("3", 1, 1), ("4", 0, 4)] {
        send(&mut cluster, apply_backup_after_job(version, Overlap::Skip));
        exit(&mut cluster, code);
        cluster.run(MINUTE);
        exit(&mut cluster, 0);
        assert_eq!(ended(&cluster, "backup").last().map(|run| run.revision.0), Some(revision));
        assert_eq!(settled(&cluster, "backup") == Settled::Yes, code == 0);
    }
}

#[test]
fn the_overlap_of_a_waiting_revision_does_not_hold_yet() {
    let mut cluster = two_nodes();
    for (version, overlap, code) in [("1", Overlap::Allow, 0), ("2", Overlap::Replace, 1)] {
        send(&mut cluster, apply_backup_after_job(version, overlap));
        exit(&mut cluster, code);
    }
    cluster.run(Millis(3 * MINUTE.0));
    assert_eq!((attempts(&cluster).len(), ended(&cluster, "backup").len()), (3, 0));
}
