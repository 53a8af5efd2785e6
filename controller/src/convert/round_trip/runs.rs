//! Jobs, runs and release rules.

use bellows_core::model::Model;
use bellows_core::model::command::{AppDeclaration, Change};
use bellows_core::model::rollout::RolloutPhase;
use bellows_core::model::runs::*;
use bellows_types::app::{
    AppKind, Autoscaling, BeforeRelease, CanaryStep, JobSchedule, JobSpec, Overlap, ReleaseRules, RunLimits,
    RunOptions, Scale,
};
use bellows_types::volume::{HeldLayer, StoredLayer};
use bellows_types::{AppId, AppSpec, Millis, Permille, RevisionNumber, Timestamp};
use proptest::collection::vec;
use proptest::option::of;
use proptest::prelude::*;
use proptest::sample::select;

use super::specs::{spec, text, word};
use super::{app, digest, gone, model_from_log, model_to_log};

fn limits() -> impl Strategy<Value = RunLimits> {
    any::<(u32, Option<u64>)>().prop_map(|(retries, deadline)| RunLimits { retries, deadline: deadline.map(Millis) })
}

/// Returns a spec that has only its kind, its other names and its release rules set.
pub(super) fn spec_fields() -> BoxedStrategy<AppSpec> {
    let schedule = (text(), word(), select(vec![Overlap::Skip, Overlap::Allow, Overlap::Replace]), any::<bool>())
        .prop_map(|(cron, time_zone, overlap, skips_missed)| JobSchedule { cron, time_zone, overlap, skips_missed });
    let run = |(limits, is_interactive)| AppKind::Run(RunOptions { limits, is_interactive });
    let of_kind = prop_oneof![
        Just(AppSpec::default()),
        (limits(), of(schedule))
            .prop_map(|(limits, schedule)| AppSpec::default().with_job(JobSpec { limits, schedule })),
        (limits(), any::<bool>())
            .prop_map(move |all| AppSpec::default().with_template(|template| template.kind = run(all))),
    ];
    let before = (vec(text(), 0..2), vec(text(), 0..2), limits()).prop_map(|(command, args, limits)| BeforeRelease {
        command,
        args,
        limits,
    });
    let step = any::<(u32, Option<u64>)>()
        .prop_map(|(share, duration)| CanaryStep { share: Permille(share), duration: duration.map(Millis) });
    let release = (any::<(bool, bool)>(), vec(word(), 0..3), vec(step, 0..3)).prop_map(
        |((recreates, ignores_errors), depends_on, canary)| ReleaseRules {
            recreates,
            depends_on,
            canary,
            ignores_errors,
            only_started: Vec::new(),
        },
    );
    (of_kind, release, of(before), of(word()), vec(word(), 0..3), any::<bool>())
        .prop_map(|(mut spec, release, before, project, aliases, all_ports)| {
            spec.template.before_release = before;
            spec.template.project = project;
            spec.template.network.all_ports = all_ports;
            AppSpec { release, aliases, ..spec }
        })
        .boxed()
}

fn trigger() -> impl Strategy<Value = RunTrigger> {
    use RunTrigger::*;
    select(vec![Applied, Schedule, Manual, Command, BeforeRelease])
}

fn result() -> impl Strategy<Value = RunResult> {
    (select(vec![RunOutcome::Succeeded, RunOutcome::Failed, RunOutcome::Cancelled]), text())
        .prop_map(|(outcome, cause)| RunResult { outcome, cause })
}

fn own_layer() -> impl Strategy<Value = OwnLayer> {
    (gone(), any::<(u32, [u8; 32], u32)>(), of(text())).prop_map(|(ended, (app, digest, node), written)| OwnLayer {
        file: HeldLayer::new(StoredLayer { app: AppId(app), digest: bellows_types::SpecDigest(digest) }, ended.id),
        node: bellows_types::NodeId(node),
        content: written.into(),
    })
}

fn placement() -> impl Strategy<Value = RunPlacement> {
    gone().prop_map(|replica| RunPlacement { replica: replica.id, node: replica.node })
}

fn time() -> impl Strategy<Value = Timestamp> {
    (1..u64::MAX).prop_map(Timestamp)
}

pub(super) fn change() -> impl Strategy<Value = Change> {
    let start =
        (spec(), digest(), gone(), trigger(), of(time())).prop_map(|(spec, digest, replica, trigger, scheduled)| {
            let declaration = AppDeclaration { spec, digest, expected: None };
            RunStep::Start(RunStart {
                declaration,
                revision: replica.revision,
                trigger,
                fence: replica.id.fence,
                scheduled,
            })
        });
    let step = prop_oneof![
        start.boxed(),
        placement().prop_map(RunStep::Placed),
        gone().prop_map(RunStep::AttemptEnded),
        result().prop_map(RunStep::Stop),
        Just(RunStep::Stopped),
        any::<bool>().prop_map(RunStep::SetStopped),
        gone().prop_map(RunStep::ServiceExited),
        own_layer().prop_map(RunStep::UsesLayer),
        (time(), text()).prop_map(|(scheduled, cause)| RunStep::Skip { scheduled, cause }),
        any::<u32>().prop_map(|number| RunStep::DependenciesMet(RevisionNumber(number))),
        any::<u32>().prop_map(|number| RunStep::DataOpened(RevisionNumber(number))),
    ];
    (any::<u32>(), step).prop_map(|(id, step)| Change::Run(Box::new(RunChange { subject: AppId(id), step })))
}

fn record() -> impl Strategy<Value = RunRecord> {
    let progress = (of(time()), time(), of(placement()), any::<u32>(), of(gone()), of(result()));
    (any::<u32>(), gone(), trigger(), word(), progress).prop_map(|(id, replica, trigger, by, progress)| {
        let (started_at, changed_at, placed, attempts, last_attempt, result) = progress;
        RunRecord {
            id: AppId(id),
            app: replica.app,
            revision: replica.revision,
            trigger,
            fence: replica.id.fence,
            by,
            created_at: replica.at,
            started_at,
            changed_at,
            placed,
            attempts,
            last_attempt,
            result,
        }
    })
}

fn runs() -> impl Strategy<Value = AppRuns> {
    (vec((1..u32::MAX).prop_map(AppId), 0..3), vec(record(), 0..3), any::<([u32; 3], bool)>(), time()).prop_map(
        |(active, ended, (revisions, waits), scheduled_until)| {
            let [count_since, started_for, succeeded_for] = revisions.map(RevisionNumber);
            AppRuns {
                before_release: active.first().copied(),
                active: active.into_iter().collect(),
                ended,
                count_since,
                started_for,
                succeeded_for,
                scheduled_until,
                waits,
                data_opened_by: None,
                is_stopped: false,
                last_exit: None,
                has_exited: false,
                own_layer: None,
                succeeded_at: waits.then_some(scheduled_until),
                skipped: (!waits).then(|| (scheduled_until, "late".to_owned())),
            }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn runs_are_restored(mut app in app().boxed(), run in record().boxed(), runs in runs().boxed()) {
        (app.run, app.runs) = (Some(Box::new(run)), runs);
        let model = Model { apps: [(app.id, app)].into(), ..Model::default() };
        let stored = model_to_log(&model);
        prop_assert_eq!(model_from_log(stored).expect("just converted"), model);
    }

    #[test]
    fn a_stopped_rollout_is_restored(mut app in app().boxed(), opener: Option<u32>) {
        match opener {
            Some(number) => app.runs.data_opened_by = Some(RevisionNumber(number)),
            None => app.rollout = RolloutPhase::Stopped("it fails".to_owned()),
        }
        let model = Model { apps: [(app.id, app)].into(), ..Model::default() };
        let stored = model_to_log(&model);
        prop_assert_eq!(model_from_log(stored).expect("just converted").apps, model.apps);
    }

    #[test]
    fn a_stopped_or_exited_app_is_restored(mut app in app().boxed(), exit in of(gone()), own in of(own_layer())) {
        app.runs.own_layer = own.map(Box::new);
        app.runs = AppRuns { is_stopped: exit.is_none(), has_exited: exit.is_some(), last_exit: exit.map(Box::new), ..app.runs };
        let model = Model { apps: [(app.id, app)].into(), ..Model::default() };
        let stored = model_to_log(&model);
        prop_assert_eq!(model_from_log(stored).expect("just converted").apps, model.apps);
    }

    #[test]
    fn named_queues_and_headers_are_restored(mut app in app().boxed(), metric in super::scaling::metric().boxed()) {
        app.current.spec.scale = Scale::Auto(Autoscaling { metrics: vec![metric], ..Autoscaling::default() });
        let model = Model { apps: [(app.id, app)].into(), ..Model::default() };
        let stored = model_to_log(&model);
        prop_assert_eq!(model_from_log(stored).expect("just converted").apps, model.apps);
    }

    #[test]
    fn log_options_and_endpoints_are_restored(mut app in app().boxed(), numbers: (u64, Option<u64>, bool, Option<u16>)) {
        use bellows_types::app::{LogOptions, Observability, PrometheusEndpoint};
        let (age, size, access, port) = numbers;
        let logs = LogOptions { max_age: Some(bellows_types::Millis(age)), max_size: size.map(bellows_types::Bytes), access };
        let prometheus = port.map(|port| PrometheusEndpoint { port, path: "/metrics".to_owned() });
        app.current.spec.observability = Observability { logs, prometheus };
        let model = Model { apps: [(app.id, app)].into(), ..Model::default() };
        let stored = model_to_log(&model);
        prop_assert_eq!(model_from_log(stored).expect("just converted").apps, model.apps);
    }
}
