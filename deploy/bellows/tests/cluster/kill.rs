//! Sends SIGKILL at random moments while apps are scaled, restarts what was killed and checks that nothing is lost, duplicated or left
//! over. There are three variants: the controller; agents and launchers; all processes of Bellows, including inits, whose programs end
//! with them.
//!
//! | variable | meaning | default |
//! | --- | --- | --- |
//! | `BELLOWS_KILL_ROUNDS` | rounds of each variant | 5 |
//! | `BELLOWS_KILL_SEED` | repeats the same plans; the seed is printed | random |
//! | `BELLOWS_KILL_READY_S` | seconds from the restart until exactly the declared replicas are ready | 60 |
//!
//! The target is 10 s. The default is higher, so that the test passes on a loaded machine; each round prints its time. To check the
//! target, set `BELLOWS_KILL_READY_S=10`.
//!
//! After each round: every acknowledged change is still there with its generation; controller and kernel agree on the replicas, and
//! there are as many as declared; replicas that were not killed have the same process; exits before the kill and during the outage are
//! reported with their code; no process is left over. After the last round no file descriptors and launchers have leaked, and
//! stopping the cluster leaves nothing behind.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use nix::sys::signal::Signal;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::support::cli::{Cli, text};
use super::support::cluster_processes::{ClusterProcesses, ProcessResources};
use super::support::machine;
use super::support::replica_processes::{Process, Program, ReplicaProcesses, catches, kill_process, lives, signal};
use super::*;

const AGENTS: u8 = 3;
const APPS: [&str; 2] = ["web", "seven"];
/// For each app.
const MOST_COPIES: u64 = 20;
/// Exits with code 7 on SIGTERM.
const SEVEN: &str = "[sh, -c, \"trap 'exit 7' TERM; while :; do sleep 100000 & wait; done\"]";
/// More than the number of prepared logs and records.
const FILES_AHEAD: usize = 100;
/// More than one slot needs for cgroup files, sockets and namespaces.
const SLOT_DESCRIPTORS: usize = 32;
/// Target from the restart until all replicas are as declared.
const PROMISE: Duration = Duration::from_secs(10);
/// Interval between checks, each of which starts a few processes.
const LOOK_EVERY: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variant {
    Controller,
    Agents,
    Everything,
}

#[test]
fn the_controller_is_killed() {
    rounds(Variant::Controller);
}

#[test]
fn agents_and_launchers_are_killed() {
    rounds(Variant::Agents);
}

#[test]
fn everything_is_killed() {
    rounds(Variant::Everything);
}

fn rounds(variant: Variant) {
    machine(&["busybox"]);
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a whole number"));
    let rounds = number("BELLOWS_KILL_ROUNDS").unwrap_or(5);
    let seed = number("BELLOWS_KILL_SEED").unwrap_or_else(|| u64::from(rand::random::<u32>()));
    println!("{variant:?}: {rounds} rounds, again with BELLOWS_KILL_SEED={seed}");
    let timeout = Duration::from_secs(number("BELLOWS_KILL_READY_S").unwrap_or(60));
    let mut bench = KillTest::start(variant, seed, timeout);
    let times: Vec<Duration> = (0..rounds).map(|round| bench.round(round)).collect();
    print_times(variant, times);
    bench.end();
}

fn print_times(variant: Variant, mut times: Vec<Duration>) {
    times.sort();
    let at =
        |percent: usize| times.get((times.len() * percent / 100).min(times.len() - 1)).copied().unwrap_or_default();
    let (least, half, most) = (at(0), at(50), at(100));
    println!(
        "{variant:?}: ready after {least:.2?} at least, {half:.2?} at the median, {:.2?} at 90%, {most:.2?} at most",
        at(90)
    );
}

/// The random plan of one round.
#[derive(Debug)]
struct Plan {
    /// Scale requests in order.
    wishes: Vec<(&'static str, u32)>,
    trigger: Trigger,
    /// Processes that are not killed. Most rounds spare none.
    spared: Vec<bool>,
    /// Whether a replica exits before the kill, and during the outage.
    ends: [bool; 2],
    down: Duration,
}

#[derive(Debug)]
enum Trigger {
    After(Duration),
    /// After this many replicas have started or ended, or the time for that.
    Changed(u64),
}

impl Plan {
    fn draw(seed: u64, round: u64) -> Self {
        let mut dice = ChaCha8Rng::seed_from_u64(seed);
        dice.set_stream(round);
        let mut below = |bound: u64| dice.next_u64() % bound;
        let wishes = (0..=below(3)).map(|_| (APPS[below(2) as usize], below(MOST_COPIES + 1) as u32)).collect();
        let trigger = match below(2) {
            0 => Trigger::After(Duration::from_millis(below(800))),
            _ => Trigger::Changed(1 + below(MOST_COPIES)),
        };
        let some_spared = below(4) == 0;
        let spared = (0..16).map(|_| some_spared && below(3) == 0).collect();
        Self { wishes, trigger, spared, ends: [below(2) == 0, below(2) == 0], down: Duration::from_millis(below(500)) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Declared {
    replicas: u32,
    generation: u64,
}

/// A scale request, with its generation if it was acknowledged.
#[derive(Debug)]
struct SentRequest {
    app: &'static str,
    replicas: u32,
    acknowledged: Option<u64>,
}

/// A replica that was told to exit, and whether its init certainly noticed.
#[derive(Debug)]
struct ClientHistory {
    program: Program,
    seen: bool,
}

struct KillTest {
    variant: Variant,
    seed: u64,
    timeout: Duration,
    parts: ClusterProcesses,
    launchers: usize,
    declared: BTreeMap<&'static str, Declared>,
    /// The processes of each replica when the cluster had settled.
    attempts: BTreeMap<String, Option<u64>>,
    holds: BTreeMap<u32, ProcessResources>,
}

impl KillTest {
    /// Starts the cluster and fills its pools once, so that resources can be compared at the end.
    fn start(variant: Variant, seed: u64, timeout: Duration) -> Self {
        let parts = ClusterProcesses::start(AGENTS);
        let layout = images::busybox(parts.state());
        parts.cli.json(&["image", "load", layout.to_str().expect("temporary paths are text"), "--name", "busybox"]);
        let launchers = parts.replica_processes().launchers.len();
        assert!(launchers >= AGENTS.into(), "the launchers are seen from outside");
        let (declared, attempts, holds) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let mut killing = Self { variant, seed, timeout, parts, launchers, declared, attempts, holds };
        for (app, yaml) in APPS.into_iter().zip([sleeper("web", 20), app("seven", SEVEN, "replicas: 20")]) {
            let answers = killing.parts.cli.apply(&yaml, &[]);
            killing.declare(app, 20, &answers[0]);
        }
        killing.settle();
        killing.scale_to_nothing();
        killing.holds = killing.parts.holds();
        killing
    }

    fn declare(&mut self, app: &'static str, replicas: u32, answer: &Value) {
        let generation = answer["generation"].as_u64().expect("a change has a generation");
        self.declared.insert(app, Declared { replicas, generation });
    }

    fn scale_to_nothing(&mut self) {
        for app in APPS {
            let answer = self.parts.cli.json(&["scale", app, "0"]);
            self.declare(app, 0, &answer);
        }
        self.settle();
    }

    /// Runs one round and returns the time until all replicas were as declared again.
    fn round(&mut self, round: u64) -> Duration {
        let plan = Plan::draw(self.seed, round);
        let before = self.parts.replica_processes();
        let commander = command(self.parts.cli.clone(), plan.wishes.clone());
        self.await_trigger(&plan.trigger, &before);
        let mut received: Vec<ClientHistory> = self.tell_to_end(&before, plan.ends[0], &[]).into_iter().collect();
        let at_kill = self.parts.replica_processes();
        let inits_gone: BTreeSet<u32> = self.kill(&plan, &at_kill, &received);
        // The duration of the outage is part of the plan.
        std::thread::park_timeout(plan.down);
        // Without its init the exit code of a replica is lost.
        let later = plan.ends[1] && self.variant != Variant::Everything;
        received.extend(self.tell_to_end(&before, later, &received));
        for one in &mut received {
            one.seen = self.variant != Variant::Everything || inits_gone.contains(&one.program.init);
        }
        let began = Instant::now();
        self.restart();
        let sent = commander.join().expect("the verbs ran");
        self.check_declared(&sent, &plan);
        let rows = self.settle();
        let took = began.elapsed();
        if took > PROMISE {
            println!(
                "longer than promised, {}{}",
                text(&self.parts.cli.run(&["events"]).stdout),
                self.parts.log_tail()
            );
        }
        self.check_survivors(if self.variant == Variant::Controller { &at_kill } else { &before }, &received, &rows);
        self.check_exit_codes(&received, &rows);
        self.attempts = rows.iter().map(|row| (field(row, "id"), row["attempt"].as_u64())).collect();
        let ended = received.len();
        println!(
            "  round {round}: {sent:?}, killed {:?}, {ended} ended by itself, ready after {took:.2?}",
            plan.trigger
        );
        took
    }

    /// The only test that waits for time alone: it needs a random moment.
    fn await_trigger(&self, trigger: &Trigger, before: &ReplicaProcesses) {
        match *trigger {
            Trigger::After(length) => std::thread::park_timeout(length),
            Trigger::Changed(most) => {
                let end = Instant::now() + Duration::from_secs(2);
                let known: BTreeSet<Process> = before.programs.iter().map(|program| program.process).collect();
                let changed = || {
                    let now: BTreeSet<Process> =
                        self.parts.replica_processes().programs.iter().map(|program| program.process).collect();
                    now.symmetric_difference(&known).count() as u64
                };
                while changed() < most && Instant::now() < end {}
            }
        }
    }

    /// Makes a settled replica of the app exit with code 7.
    fn tell_to_end(&self, before: &ReplicaProcesses, wanted: bool, but: &[ClientHistory]) -> Option<ClientHistory> {
        let free = |program: &&Program| but.iter().all(|received| received.program.process != program.process);
        // Before its shell has set the trap, the signal would cause another exit code.
        let able = |program: &&Program| lives(program.process) && catches(program.process, Signal::SIGTERM);
        let there = before.programs_of("seven").filter(free).filter(able);
        // Chooses replicas that never exited before, so that the reported exit is the new one.
        let program = there.min_by_key(|program| self.attempts.get(&program.replica))?;
        wanted.then(|| {
            signal(program.process, Signal::SIGTERM);
            ClientHistory { program: program.clone(), seen: false }
        })
    }

    /// Kills the processes from the top down. Returns the inits of exiting replicas that had ended before their turn.
    fn kill(&mut self, plan: &Plan, at_kill: &ReplicaProcesses, received: &[ClientHistory]) -> BTreeSet<u32> {
        let mut spared = plan.spared.iter().chain(std::iter::repeat(&false));
        if self.variant != Variant::Agents {
            self.parts.controller.kill();
        }
        if self.variant == Variant::Controller {
            return BTreeSet::new();
        }
        let agents = self.parts.agents.iter_mut().zip(&mut spared).filter(|(_, spared)| !**spared);
        agents.for_each(|(agent, _)| agent.kill());
        let launchers = at_kill.launchers.iter().zip(&mut spared).filter(|(_, spared)| !**spared);
        launchers.for_each(|(launcher, _)| kill_process(*launcher));
        if self.variant == Variant::Agents {
            return BTreeSet::new();
        }
        let gone =
            received.iter().map(|received| received.program.init).filter(|init| !is_init_of(at_kill, *init)).collect();
        // Includes replicas that started meanwhile.
        self.parts.replica_processes().inits.into_iter().for_each(kill_process);
        gone
    }

    fn restart(&mut self) {
        let killed: Vec<_> = self.parts.all().filter_map(|part| part.restart().then_some(part)).collect();
        killed.into_iter().for_each(|part| drop(part.wait_until_ready()));
    }

    /// Acknowledged changes must be there. Later ones may be.
    fn check_declared(&mut self, sent: &[SentRequest], plan: &Plan) {
        let rows = self.parts.cli.rows(&["apps"]);
        for app in APPS {
            let row = rows.iter().find(|row| row["app"] == app).unwrap_or_else(|| panic!("{app} is lost: {rows:?}"));
            let is = Declared {
                replicas: row["wanted"].as_u64().expect("a count") as u32,
                generation: row["generation"].as_u64().expect("a number"),
            };
            let mut possible = vec![self.declared[app]];
            for one in sent.iter().filter(|one| one.app == app) {
                match one.acknowledged {
                    Some(generation) => possible = vec![Declared { replicas: one.replicas, generation }],
                    None => possible.push(Declared { replicas: one.replicas, generation: is.generation }),
                }
            }
            assert!(possible.contains(&is), "{app} is {is:?}, possible are {possible:?} after {sent:?} ({plan:?})");
            self.declared.insert(app, is);
        }
    }

    /// Waits until controller and kernel show exactly the declared replicas. Returns the controller's rows.
    fn settle(&self) -> Vec<Value> {
        let end = Instant::now() + self.timeout;
        loop {
            match self.look() {
                Ok(rows) => return rows,
                Err(why) if Instant::now() > end => {
                    panic!("not as declared within {:?}: {why}{}", self.timeout, self.parts.log_tail())
                }
                // Reaping of the last process causes no event.
                Err(_) => std::thread::park_timeout(LOOK_EVERY),
            }
        }
    }

    fn look(&self) -> Result<Vec<Value>, String> {
        let apps = rows(&self.parts.cli, &["apps"])?;
        // The test itself ends replicas. One that it has chosen several times counts as failing for minutes, although it runs.
        let is_settled = |app: &Value| app["state"] == "settled" || app["reason"]["code"] == "failing";
        if let Some(app) = apps.iter().find(|app| !is_settled(app)) {
            return Err(format!("the controller says {app}"));
        }
        let nodes = rows(&self.parts.cli, &["nodes"])?;
        if let Some(node) = nodes.iter().find(|node| node["ready"] != true) {
            return Err(format!("the controller says {node}"));
        }
        let rows = rows(&self.parts.cli, &["replicas"])?;
        let replicas = self.parts.replica_processes();
        for (app, declared) in &self.declared {
            let received: Vec<&Value> = rows.iter().filter(|row| row["app"] == *app && row["ready"] == true).collect();
            let seen: BTreeSet<String> = replicas.programs_of(app).map(|program| program.replica.clone()).collect();
            let ids: BTreeSet<String> = received.iter().map(|row| field(row, "id")).collect();
            let counts = [received.len(), ids.len(), seen.len(), replicas.programs_of(app).count()];
            if counts != [declared.replicas as usize; 4] || ids != seen {
                return Err(format!("{declared:?} of {app}, ready are {ids:?}, the kernel shows {seen:?}"));
            }
        }
        // An agent replaces a killed launcher and reaps it when it needs the next one.
        let launchers = replicas.launchers.len() + replicas.zombies.len() == self.launchers;
        if rows.len() != replicas.programs.len() || replicas.inits.len() != replicas.programs.len() || !launchers {
            return Err(format!("{} copies listed, and the kernel shows {replicas:#?}", rows.len()));
        }
        Ok(rows)
    }

    /// Replicas that were not killed and did not exit must have the same process.
    fn check_survivors(&self, before: &ReplicaProcesses, received: &[ClientHistory], rows: &[Value]) {
        if self.variant == Variant::Everything {
            return;
        }
        let ids: BTreeSet<String> = rows.iter().map(|row| field(row, "id")).collect();
        let ended = |program: &&Program| received.iter().any(|received| received.program.process == program.process);
        for program in before.programs.iter().filter(|program| !ended(program) && ids.contains(&program.replica)) {
            let log_tail = || self.parts.log_tail();
            assert!(lives(program.process), "{program:?} is declared and has another process now{}", log_tail());
        }
    }

    /// The exit is in the row of the restarted replica, or in that of an ended one.
    fn check_exit_codes(&self, received: &[ClientHistory], rows: &[Value]) {
        let ended = self.parts.cli.rows(&["replicas", "seven", "--ended"]);
        for received in received.iter().filter(|received| received.seen) {
            let id = &received.program.replica;
            let row = rows.iter().chain(&ended).find(|row| field(row, "id") == *id);
            let Some(row) = row else {
                // The agent forgets an exit that a controller acknowledged before it was killed.
                assert!(self.variant != Variant::Agents, "{received:?} is not remembered: {ended:?}");
                continue;
            };
            let known = [&row["ended"]["exit_code"], &row["last_exit"]["exit_code"]].into_iter().any(|code| *code == 7);
            assert!(known, "{received:?} ended with code 7: {row}{}", self.parts.log_tail());
        }
    }

    /// Stops the cluster and checks its resources.
    fn end(mut self) {
        self.scale_to_nothing();
        // Slots are created and dropped in the background.
        let end = Instant::now() + self.timeout;
        while let Err(why) = self.check_holds() {
            assert!(Instant::now() < end, "{why}");
            std::thread::park_timeout(LOOK_EVERY);
        }
        self.parts.end();
    }

    fn check_holds(&self) -> Result<(), String> {
        let holds = self.parts.holds();
        // Checks the processes that lived through all rounds. Single connections may differ; a leak grows in every
        // round.
        for (pid, before) in &self.holds {
            let Some(now) = holds.get(pid) else { continue };
            let slots = now.slots.saturating_sub(before.slots);
            if now.descriptors > before.descriptors + slots * SLOT_DESCRIPTORS + 12 {
                return Err(format!("process {pid} has {now:?}, at the beginning {before:?}"));
            }
        }
        // One namespace for each slot, and the machine's. No replica runs.
        match holds.iter().find(|(_, now)| now.networks > now.slots + 1 || now.files > FILES_AHEAD) {
            Some((pid, now)) => Err(format!("process {pid} has {now:?}")),
            None => Ok(()),
        }
    }
}

fn is_init_of(replicas: &ReplicaProcesses, pid: u32) -> bool {
    replicas.inits.iter().any(|init| init.pid == pid && lives(*init))
}

/// Returns a list, or an error when the controller does not answer.
fn rows(cli: &Cli, arguments: &[&str]) -> Result<Vec<Value>, String> {
    let output = cli.run(arguments);
    if !output.status.success() {
        return Err(format!("bellows {}: {}", arguments.join(" "), text(&output.stderr)));
    }
    Ok(serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {}", text(&output.stdout))))
}

fn command(cli: Cli, wishes: Vec<(&'static str, u32)>) -> std::thread::JoinHandle<Vec<SentRequest>> {
    let send = move |(app, replicas): (&'static str, u32)| {
        let output = cli.run(&["scale", app, &replicas.to_string()]);
        let acknowledged = output.status.success().then(|| {
            let answer: Value = serde_json::from_slice(&output.stdout).expect("the verb prints JSON");
            answer["generation"].as_u64().expect("a change has a generation")
        });
        if acknowledged.is_none() {
            println!("  not acknowledged: {}", text(&output.stderr));
        }
        SentRequest { app, replicas, acknowledged }
    };
    std::thread::spawn(move || wishes.into_iter().map(send).collect())
}
