//! The journal outlives the program that wrote it: each kind of record is read from, and written as, the line below.
//! Never change a line. A new field gets a line of its own beside the old one.

use bellows_agent_core::health::{Check, Health};
use bellows_agent_core::*;

const DIGEST: SpecDigest = SpecDigest([7; 32]);
const REPLICA: ReplicaId = ReplicaId { fence: Fence { incarnation: 1, term: 2 }, counter: 3 };
const ORDER: LastOrder =
    LastOrder { fence: Fence { incarnation: 1, term: 2 }, session: SessionId(4), sequence: OrderSequence(5) };

fn check(what: &str) -> Option<Check> {
    let (initial_delay, period) = (Millis(100), Millis(1_000));
    Some(Check {
        what: what.to_owned(),
        initial_delay,
        period,
        successes: 1,
        failures: 3,
        kind: None,
        start_period: None,
    })
}

fn spec() -> RunSpec {
    RunSpec {
        packed_files: Vec::new(),
        image: "sha256:ab".to_owned(),
        resources: Resources { cpu: CpuMilli(250), memory: Bytes(1_024) },
        ready_port: Some(80),
        all_ports: false,
        once: None,
        docker: None,
        has_volumes: false,
        memory: Default::default(),
        stop_grace: Millis(10_000),
        on_disconnect: DisconnectPolicy::StopAfter(Millis(60_000)),
        health: Health { startup: check("TCP port 80"), liveness: None, readiness: check("GET / on port 80") },
    }
}

/// Checks that `line` is read as `record`, and that `record` is written as `line`.
fn check_line(record: &Record, line: &str) {
    assert_eq!(serde_json::to_string(record).expect("a record can be encoded"), line);
    assert_eq!(&serde_json::from_str::<Record>(line).expect("the line can be read"), record);
}

#[test]
fn fence_and_boot() {
    let fence = Fence { incarnation: 1, term: 2 };
    check_line(&Record::Fence(fence.into()), r#"{"Fence":{"incarnation":1,"term":2}}"#);
    let leadership = Leadership { id: 9, ..fence.into() };
    check_line(&Record::Fence(leadership), r#"{"Fence":{"incarnation":1,"term":2,"leadership":9}}"#);
    let restored = Leadership { restored_unix_ms: 5, ..leadership };
    check_line(&Record::Fence(restored), r#"{"Fence":{"incarnation":1,"term":2,"leadership":9,"restored":5}}"#);
    check_line(&Record::Boot("4f1c".to_owned()), r#"{"Boot":"4f1c"}"#);
}

#[test]
fn specs() {
    check_line(
        &Record::Spec { digest: DIGEST, run: Box::new(spec()) },
        concat!(
            r#"{"Spec":{"digest":[7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7],"#,
            r#""run":{"image":"sha256:ab","resources":{"cpu":250,"memory":1024},"ready_port":80,"stop_grace":10000,"#,
            r#""when_cut_off":{"StopAfter":60000},"health":{"#,
            r#""startup":{"what":"TCP port 80","initial_delay":100,"period":1000,"successes":1,"failures":3},"#,
            r#""liveness":null,"#,
            r#""readiness":{"what":"GET / on port 80","initial_delay":100,"period":1000,"successes":1,"failures":3}}}}}"#,
        ),
    );
    let unlimited = serde_json::to_string(&DisconnectPolicy::KeepRunning).expect("it can be encoded");
    assert_eq!(unlimited, r#""KeepRunning""#);
}

#[test]
fn rules_of_docker() {
    let restart = bellows_types::app::RestartPolicy::OnFailure { max_restarts: Some(2) };
    let rules =
        bellows_agent_core::docker::DockerRunSpec { restart, declared_ports: vec![80], exposed_ports: vec![81] };
    let line = r#"{"restart":{"OnFailure":{"max_restarts":2}},"declared_ports":[80],"exposed_ports":[81]}"#;
    assert_eq!(serde_json::to_string(&rules).expect("it can be encoded"), line);
    let state =
        bellows_types::app::DockerState { ports: vec![80], health: Some(bellows_types::app::DockerHealth::Healthy) };
    assert_eq!(serde_json::to_string(&state).expect("it can be encoded"), r#"{"ports":[80],"health":"Healthy"}"#);
}

#[test]
fn orders() {
    let (replica, order) = (REPLICA, ORDER);
    let reason = Reason::new("least_loaded", "it has the most room");
    let ordered = Record::Ordered {
        replica,
        app: AppId(6),
        revision: RevisionNumber(8),
        digest: DIGEST,
        reason: reason.clone(),
        order,
        predecessor: None,
    };
    check_line(
        &ordered,
        concat!(
            r#"{"Ordered":{"replica":{"fence":{"incarnation":1,"term":2},"counter":3},"app":6,"revision":8,"#,
            r#""digest":[7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7],"#,
            r#""reason":{"code":"least_loaded","text":"it has the most room"},"#,
            r#""obeyed":{"fence":{"incarnation":1,"term":2},"session":4,"sequence":5}}}"#,
        ),
    );
    check_line(
        &Record::Parked { replica, parked: true, order },
        concat!(
            r#"{"Parked":{"replica":{"fence":{"incarnation":1,"term":2},"counter":3},"parked":true,"#,
            r#""obeyed":{"fence":{"incarnation":1,"term":2},"session":4,"sequence":5}}}"#,
        ),
    );
    check_line(
        &Record::Stop { replica, grace: Millis(10_000), reason, order, after_job: None, kill_uptime: None },
        concat!(
            r#"{"Stop":{"replica":{"fence":{"incarnation":1,"term":2},"counter":3},"grace":10000,"#,
            r#""reason":{"code":"least_loaded","text":"it has the most room"},"#,
            r#""obeyed":{"fence":{"incarnation":1,"term":2},"session":4,"sequence":5}}}"#,
        ),
    );
}

#[test]
fn a_stop_after_a_job_and_the_kind_of_a_check() {
    let after_job = Some(JobDeadline { ordered_at: Timestamp(7), uptime: Millis(8), length: Millis(9) });
    check_line(
        &Record::Stop {
            replica: REPLICA,
            grace: Millis(1),
            reason: Reason::new("a", "b"),
            order: ORDER,
            after_job,
            kill_uptime: None,
        },
        concat!(
            r#"{"Stop":{"replica":{"fence":{"incarnation":1,"term":2},"counter":3},"grace":1,"reason":{"code":"a","text":"b"},"#,
            r#""obeyed":{"fence":{"incarnation":1,"term":2},"session":4,"sequence":5},"after_job":{"ordered_at":7,"uptime":8,"length":9}}}"#,
        ),
    );
    for (kind, name) in [(CheckKind::Exec, "exec"), (CheckKind::Http, "http"), (CheckKind::Tcp, "tcp")] {
        let line = format!(r#"{{"what":"","initial_delay":0,"period":0,"successes":0,"failures":0,"kind":"{name}"}}"#);
        assert_eq!(serde_json::from_str::<Check>(&line).expect("it can be read").kind, Some(kind));
    }
}

#[test]
fn attempts_and_ends() {
    let replica = REPLICA;
    check_line(
        &Record::Attempt { replica, attempt: 1, crashes: 0, last_exit: None, quota_limit: None },
        r#"{"Attempt":{"replica":{"fence":{"incarnation":1,"term":2},"counter":3},"attempt":1,"crashes":0}}"#,
    );
    let last_exits = [
        (ExitStatus::Code(4), r#"{"Code":4}"#),
        (ExitStatus::Signal(9), r#"{"Signal":9}"#),
        (ExitStatus::OutOfMemory, r#""OutOfMemory""#),
        (ExitStatus::NotStarted, r#""NotStarted""#),
        (ExitStatus::Unknown, r#""Unknown""#),
    ];
    for (exit, text) in last_exits {
        let start =
            r#"{"Attempt":{"replica":{"fence":{"incarnation":1,"term":2},"counter":3},"attempt":2,"crashes":1,"#;
        let record = Record::Attempt { replica, attempt: 2, crashes: 1, last_exit: Some(exit), quota_limit: None };
        check_line(&record, &format!("{start}\"last_exit\":{text}}}}}"));
    }
    let reason = Reason::new("crash_loop", "crashed 5 times in a row");
    let ended = Termination { exit: ExitStatus::Code(4), reason, requested: false, at: Timestamp(1_700_000_000_000) };
    check_line(
        &Record::Ended { replica, attempt: 5, ended },
        concat!(
            r#"{"Ended":{"replica":{"fence":{"incarnation":1,"term":2},"counter":3},"attempt":5,"#,
            r#""ended":{"exit":{"Code":4},"why":{"code":"crash_loop","text":"crashed 5 times in a row"},"#,
            r#""wanted":false,"at":1700000000000}}}"#,
        ),
    );
    check_line(
        &Record::Forgotten { replica },
        r#"{"Forgotten":{"replica":{"fence":{"incarnation":1,"term":2},"counter":3}}}"#,
    );
}

#[test]
fn lines_without_optional_fields() {
    let spec = r#"{"image":"","resources":{"cpu":0,"memory":0},"ready_port":null,"stop_grace":0,"when_cut_off":"KeepRunning"}"#;
    assert_eq!(serde_json::from_str::<RunSpec>(spec).expect("it can be read"), RunSpec::default());
    let ended = r#"{"exit":"Unknown","why":{"code":"","text":""},"at":0}"#;
    assert!(!serde_json::from_str::<Termination>(ended).expect("it can be read").requested);
}

#[test]
fn standby() {
    use bellows_agent_core::journal::StoredStage;
    use bellows_types::app::{StandbyMode, StandbyTerms, WarmUpRequest};

    let warm_up = Some(WarmUpRequest { port: 80, path: "/".to_owned(), host: "shop".to_owned() });
    let terms = StandbyTerms { mode: StandbyMode::Frozen, warm_up, may_yield: true, keeps_data: true, priority: 0 };
    let stages = [
        (StoredStage::Starting, r#""starting""#),
        (StoredStage::SwappingOut { awake_memory: Bytes(9) }, r#"{"swapping_out":{"awake_memory":9}}"#),
        (
            StoredStage::SwappedOut { memory: Bytes(2), awake_memory: Bytes(9) },
            r#"{"swapped_out":{"memory":2,"awake_memory":9}}"#,
        ),
        (StoredStage::Awake { awake_memory: Bytes(9), is_unready: false }, r#"{"awake":{"awake_memory":9}}"#),
        (
            StoredStage::Awake { awake_memory: Bytes(9), is_unready: true },
            r#"{"awake":{"awake_memory":9,"is_unready":true}}"#,
        ),
    ];
    let before = concat!(
        r#"{"Standby":{"replica":{"fence":{"incarnation":1,"term":2},"counter":3},"#,
        r#""terms":{"mode":"frozen","warm_up":{"port":80,"path":"/","host":"shop"},"may_yield":true,"keeps_data":true},"stage":"#,
    );
    let after = r#","knows_pages":true,"obeyed":{"fence":{"incarnation":1,"term":2},"session":4,"sequence":5}}}"#;
    for (stage, text) in stages {
        let record = Record::Standby { replica: REPLICA, terms: terms.clone(), stage, knows_pages: true, order: ORDER };
        check_line(&record, &format!("{before}{text}{after}"));
    }
}

#[test]
fn limits_of_tenants() {
    use bellows_types::tenant_limits::{TenantLimits, TenantLimitsTable};
    let limits = TenantLimits { memory: Some(Bytes(9)), is_above_memory: true, highest_priority: Some(-1) };
    check_line(
        &Record::TenantLimits(TenantLimitsTable([("shop".to_owned(), limits)].into())),
        r#"{"TenantLimits":{"shop":{"memory":9,"is_above_memory":true,"highest_priority":-1}}}"#,
    );
    check_line(
        &Record::Attempt { replica: REPLICA, attempt: 1, crashes: 0, last_exit: None, quota_limit: Some(Bytes(9)) },
        r#"{"Attempt":{"replica":{"fence":{"incarnation":1,"term":2},"counter":3},"attempt":1,"crashes":0,"quota_limit":9}}"#,
    );
    let terms = input::MemoryTerms { tenant: "shop".to_owned(), priority: 2, limit: Some(Bytes(9)) };
    let line = serde_json::to_string(&RunSpec { memory: Box::new(terms), ..spec() }).expect("it can be encoded");
    assert!(line.ends_with(r#","memory":{"tenant":"shop","priority":2,"limit":9}}"#), "{line}");
}
