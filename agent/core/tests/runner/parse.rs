//! The words of a script.

use bellows_agent_core::docker::{DockerRunSpec, ListeningPorts};
use bellows_agent_core::health::StartPeriod;
use bellows_agent_core::input::{FoundAttempt, FoundState, ReplicaSample, UsageCounters};
use bellows_agent_core::input::{MemoryTerms, ScratchProblem, SingleRun};
use bellows_agent_core::traffic::Demand;
use bellows_agent_core::{
    Allowance, AppId, Bytes, Check, CpuMilli, DisconnectPolicy, ExitStatus, Fence, Health, Input, Millis, Order,
    OrderAction, OrderSequence, Probe, Reason, ReplicaId, Resources, RevisionNumber, RunSpec, SessionId, SpecDigest,
    Timestamp,
};
use bellows_types::app::{DockerHealth, DockerState, RestartPolicy, StandbyMode, StandbyTerms, WarmUpRequest};
use bellows_types::capacity::AppBooking;
use bellows_types::reason::{BORROWED_CPU, ROOM};
use bellows_types::tenant_limits::{TenantLimits, TenantLimitsTable};

pub fn resources(cpu: u64, memory: u64) -> Resources {
    Resources { cpu: CpuMilli(cpu), memory: Bytes(memory) }
}
/// `1-2-3.1=alive`, `1-2-3.1=unready` or `1-2-3.1=code:0`.
pub fn found_attempt(word: &str) -> FoundAttempt {
    let (name, state) = word.split_once('=').expect("`ID.ATTEMPT=STATE`");
    let (id, attempt) = name.split_once('.').expect("`ID.ATTEMPT`");
    let state = match state {
        "alive" | "unready" => FoundState::Alive {
            address: "10.0.0.7".to_owned(),
            started_at: Timestamp(0),
            was_unready: state == "unready",
        },
        ended => FoundState::Ended(exit(ended)),
    };
    FoundAttempt { replica: id.parse().expect("a replica id"), attempt: attempt.parse().expect("a number"), state }
}

pub fn fence(word: &str) -> Fence {
    let (incarnation, term) = word.split_once('.').expect("`INCARNATION.TERM`");
    Fence { incarnation: incarnation.parse().expect("a number"), term: term.parse().expect("a number") }
}

pub fn session(word: &str) -> SessionId {
    SessionId(word.trim_start_matches('s').parse().expect("`sNUMBER`"))
}

fn app(word: &str) -> AppId {
    AppId(word.trim_start_matches('a').parse().expect("`aNUMBER`"))
}

pub fn exit(word: &str) -> ExitStatus {
    match word.split_once(':') {
        Some(("code", code)) => ExitStatus::Code(code.parse().expect("a number")),
        Some(("signal", signal)) => ExitStatus::Signal(signal.parse().expect("a number")),
        _ if word == "oom" => ExitStatus::OutOfMemory,
        _ => ExitStatus::Unknown,
    }
}

/// `image IMAGE ready|gone|late`.
pub fn image(words: &[&str]) -> Input {
    let image = words[1].to_owned();
    match words[2] {
        "ready" => Input::ImageReady { image },
        state => {
            Input::ImageFailed { image, retry: state == "late", message: "the controller has no such blob".to_owned() }
        }
    }
}

/// `running`, `parent` or `asleep`, and the milliseconds for which its connections have been silent if it has any.
pub fn worker_sample(words: &[&str]) -> bellows_agent_core::input::WorkerSample {
    bellows_agent_core::input::WorkerSample {
        is_running: words[0] == "running",
        waits_for_child: words[0] == "parent",
        silent_for: words.get(1).map(|word| Millis(word.parse().expect("a number"))),
    }
}

/// `cpu_us=N connections=N mib=N cache=N kills=N frozen disk-full lost-writes mark`, or `unreadable`.
pub fn sample(replica: ReplicaId, attempt: u32, words: &[&str]) -> ReplicaSample {
    let mut counters = UsageCounters { memory: Bytes(10), processes: 2, ..UsageCounters::default() };
    for word in words {
        match word.split_once('=') {
            Some(("cpu_us", value)) => counters.cpu_us = value.parse().expect("a number"),
            Some(("connections", value)) => counters.incoming_connections = value.parse().expect("a number"),
            Some(("mib", value)) => counters.memory = Bytes(value.parse::<u64>().expect("a number") << 20),
            Some(("cache", value)) => counters.cache = Bytes(value.parse::<u64>().expect("a number") << 20),
            Some(("kills", value)) => counters.oom_kills = value.parse().expect("a number"),
            None if *word == "frozen" => counters.frozen = true,
            None if *word == "disk-full" => counters.scratch_problem = Some(ScratchProblem::DiskFull),
            None if *word == "lost-writes" => counters.scratch_problem = Some(ScratchProblem::LostWrites),
            _ => counters.busy_mark = *word == "mark",
        }
    }
    ReplicaSample { replica, attempt, counters: (words != ["unreadable"]).then_some(counters) }
}

/// `orders FENCE SESSION SEQUENCE:VERB:REPLICA[:SPEC[:APP]] ...`; specs: `web` has a port, `job` has none, `brief` stops without a leader, `huge` exceeds the capacity, `fit` has health checks,
/// `large` has a port, 100 MiB and a liveness check, `database` is `brief` with a volume and 100 MiB.
/// `themed` has packed files. `compose` follows Docker, with one restart. `replace` starts a successor of a healthy replica that listens on port 80.
/// `TENANT/RESERVED/LIMIT[/PRIORITY]` is a spec with these MiB.
/// `standby` and `wake` take the terms `frozen`, `warm`, `data` and `yields` in place of a spec.
pub fn orders(words: &[&str]) -> Input {
    let orders: Vec<Order> = words[3..].iter().map(|word| order(word)).collect();
    // Only where it is used, so that the other snapshots stay short.
    let checked = ["fit", "large", "database", "once", "shell", "compose", "themed"]
        .into_iter()
        .filter(|name| words.iter().any(|word| word.contains(name)));
    let sized = words.iter().flat_map(|word| word.split(':')).filter(|part| part.contains('/'));
    let specs = ["web", "job", "brief", "huge"]
        .into_iter()
        .chain(checked)
        .chain(sized)
        .map(|name| (digest(name), spec(name)))
        .collect();
    Input::Orders { fence: fence(words[1]), session: session(words[2]), specs, orders }
}

/// `tenants SESSION TENANT:MIB[:above][:HIGHEST_PRIORITY] ...`.
pub fn tenants(words: &[&str]) -> Input {
    let one = |word: &&str| {
        let parts: Vec<&str> = word.split(':').collect();
        let limits = TenantLimits {
            memory: Some(Bytes(parts[1].parse::<u64>().expect("a number") << 20)),
            is_above_memory: parts.contains(&"above"),
            highest_priority: parts[2..].iter().find_map(|part| part.parse().ok()),
        };
        (parts[0].to_owned(), limits)
    };
    Input::TenantLimits { session: session(words[1]), table: TenantLimitsTable(words[2..].iter().map(one).collect()) }
}

/// `demand aAPP held=N came=N ID=COUNT woke:ID=MS ended:ID=TIME ...`.
pub fn demand(words: &[&str]) -> Input {
    let mut demand = Demand::default();
    let id = |word: &str| word.parse::<ReplicaId>().expect("a replica id");
    for (name, value) in words[2..].iter().filter_map(|word| word.split_once('=')) {
        let count = value.parse().expect("a number");
        match name {
            "held" => demand.held = count,
            "came" => demand.arrivals = u64::from(count),
            _ => match name.split_once(':') {
                Some(("woke", replica)) => demand.wake_times.push((id(replica), Millis(count.into()))),
                Some((_, replica)) => demand.last_requests.push((id(replica), Timestamp(count.into()))),
                None => demand.in_flight.push((id(name), count)),
            },
        }
    }
    let app = app(words[1]);
    Input::Demand { app, demand }
}

/// `allowances FENCE SESSION ID:SPEC ... kept:APP:SPEC[:SOURCE] ...`.
pub fn allowances(words: &[&str]) -> Input {
    let specs = ["web", "job", "brief", "huge"].map(|name| (digest(name), spec(name))).to_vec();
    let one = |word: &&str| {
        let (word, measured_memory) = split_measured(word);
        let (id, name) = word.split_once(':').expect("`ID:SPEC`");
        let (app, revision, digest) = (AppId(1), RevisionNumber(1), digest(name));
        Allowance { id: id.parse().expect("a replica id"), app, revision, digest, measured_memory }
    };

    let room = |word: &str| {
        let parts: Vec<&str> = word.split(':').collect();
        AppBooking {
            app: app(parts[0]),
            total: spec(parts[1]).resources,
            sources: parts[2..].iter().map(|id| id.parse().expect("a replica id")).collect(),
        }
    };
    let bookings = words[3..].iter().filter_map(|word| word.strip_prefix("kept:")).map(room).collect();
    let allowances = words[3..].iter().filter(|word| !word.starts_with("kept:")).map(one).collect();
    Input::Allowances { fence: fence(words[1]), session: session(words[2]), version: 1, specs, allowances, bookings }
}

/// A start or an allowance may end with `@MEBIBYTES`: the memory that its app was measured to need.
fn split_measured(word: &str) -> (&str, Bytes) {
    let (word, mebibytes) = word.split_once('@').unwrap_or((word, "0"));
    (word, Bytes(mebibytes.parse::<u64>().expect("a number") << 20))
}

fn order(word: &str) -> Order {
    let (word, measured_memory) = split_measured(word);
    let parts: Vec<&str> = word.split(':').collect();
    let action = match parts[1] {
        "start" | "borrow" | "replace" => OrderAction::Start {
            app: parts.get(4).map_or(AppId(1), |word| app(word)),
            revision: RevisionNumber(1),
            digest: digest(parts[3]),
            measured_memory,
            is_untried: false,
            predecessor: (parts[1] == "replace")
                .then(|| Box::new(DockerState { ports: vec![80], health: Some(DockerHealth::Healthy) })),
        },
        "standby" => OrderAction::Standby(terms(&parts[3..])),
        "wake" => OrderAction::Wake(terms(&parts[3..])),
        "park" => OrderAction::Park,
        "unpark" => OrderAction::Unpark,
        "stop" => OrderAction::Stop { only_if_idle: false, grace: Millis(1_000) },
        "stop-if-idle" => OrderAction::Stop { only_if_idle: true, grace: Millis(1_000) },
        "stop-after-job" | "stop-for-room" => {
            OrderAction::StopAfterJob { deadline: Millis(20_000), grace: Millis(1_000) }
        }
        other => panic!("unknown order: {other}"),
    };
    Order {
        sequence: OrderSequence(parts[0].parse().expect("a number")),
        replica: parts[2].parse().expect("a replica id"),
        action,
        reason: Reason::new(
            match parts[1] {
                "stop-for-room" => ROOM,
                "borrow" => BORROWED_CPU,
                _ => "scenario",
            },
            format!("the leader ordered {}", parts[1]),
        ),
    }
}

fn terms(words: &[&str]) -> Box<StandbyTerms> {
    Box::new(StandbyTerms {
        mode: if words.contains(&"frozen") { StandbyMode::Frozen } else { StandbyMode::Running },
        warm_up: words.contains(&"warm").then(|| WarmUpRequest { port: 80, path: "/".to_owned(), host: String::new() }),
        may_yield: words.contains(&"yields"),
        keeps_data: words.contains(&"data"),
        priority: i32::from(words.contains(&"important")),
    })
}

fn digest(name: &str) -> SpecDigest {
    let sum = name.bytes().fold(0_u8, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte));
    let mut digest = [name.as_bytes()[0]; 32];
    if name.contains('/') {
        digest[1] = sum;
    }
    SpecDigest(digest)
}

fn spec(name: &str) -> RunSpec {
    if let [tenant, reserved, limit, rest @ ..] = &name.split('/').collect::<Vec<_>>()[..] {
        let bytes = |mib: &str| mib.parse::<u64>().expect("a number") << 20;
        let priority = rest.first().map_or(0, |priority| priority.parse().expect("a number"));
        let memory = MemoryTerms { tenant: (*tenant).to_owned(), priority, limit: Some(Bytes(bytes(limit))) };
        return RunSpec { resources: resources(10, bytes(reserved)), memory: Box::new(memory), ..spec("job") };
    }
    if name == "database" {
        return RunSpec { resources: spec("large").resources, has_volumes: true, ..spec("brief") };
    }
    if name == "compose" {
        let restart = RestartPolicy::OnFailure { max_restarts: Some(1) };
        let docker =
            Some(Box::new(DockerRunSpec { restart, declared_ports: vec![5_005, 80], exposed_ports: Vec::new() }));
        let start_period = Some(StartPeriod { length: Millis(3_000), interval: Millis(1_000) });
        let readiness = health().readiness.map(|check| Check { start_period, ..check });
        return RunSpec {
            docker,
            health: Health { readiness, ..Health::default() },
            ready_port: Some(5_005),
            ..spec("web")
        };
    }
    if name == "large" {
        let health = Health { liveness: health().liveness, ..Health::default() };
        return RunSpec { resources: resources(100, 100 << 20), health, stop_grace: Millis(5_000), ..spec("web") };
    }
    RunSpec {
        image: "busybox".to_owned(),
        packed_files: if name == "themed" { ["theme".to_owned()].into() } else { [].into() },
        resources: if name == "huge" { resources(2_000, 10) } else { resources(100, 100) },
        ready_port: (name == "web").then_some(80),
        health: if name == "fit" { health() } else { Health::default() },
        stop_grace: Millis(500),
        has_volumes: false,
        memory: Box::default(),
        all_ports: false,
        docker: None,
        once: match name {
            "once" => Some(SingleRun::Program),
            "shell" => Some(SingleRun::Interactive),
            _ => None,
        },
        on_disconnect: if name == "brief" {
            DisconnectPolicy::StopAfter(Millis(10_000))
        } else {
            DisconnectPolicy::KeepRunning
        },
    }
}

/// The startup check runs at once, the others 1 s after the start, each every 2 s. Two consecutive failures count.
fn health() -> Health {
    let check = |what: &str, delay| {
        let (what, initial_delay, period) = (what.to_owned(), Millis(delay), Millis(2_000));
        Some(Check { what, initial_delay, period, successes: 1, failures: 2, kind: None, start_period: None })
    };
    Health {
        startup: check("TCP port 80", 0),
        liveness: check("GET /live on port 80", 1_000),
        readiness: check("/bin/ready", 1_000),
    }
}

pub fn probe(word: &str) -> Probe {
    [Probe::Startup, Probe::Liveness, Probe::Readiness]
        .into_iter()
        .find(|probe| probe.name() == word)
        .expect("startup, liveness or readiness")
}

/// Ports, those on a loopback address as `lo:PORT`.
pub fn listeners(words: &[&str]) -> ListeningPorts {
    let private = words.iter().filter_map(|word| word.strip_prefix("lo:")).flat_map(str::parse).collect();
    ListeningPorts { reachable: words.iter().flat_map(|word| word.parse()).collect(), private }
}
