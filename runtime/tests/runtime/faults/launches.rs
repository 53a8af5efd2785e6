//! Refuses every system call of a launch.

use std::time::Duration;

use super::fault_run::FaultRun;
use super::tracer::{self, Actor, Fault};
use crate::remote_runtime::{Answer, Descriptors, descriptors};
use crate::support::{self, TestNode, wait_until};

/// Time limit of a test.
const PATIENCE: Duration = Duration::from_secs(180);

struct Launches {
    tried: FaultRun,
    launcher: u32,
    alive: usize,
    /// Pipes between the runtime and the test.
    pipes: usize,
    number: usize,
}

impl Launches {
    /// Background threads prepare directories, and after the first launch writable layers. Root file systems are prepared where slots are kept.
    fn start(node: TestNode, keep: &str) -> Self {
        let orders = [keep, "start", "launch first /bin/payload sleep", "end first", "settle"];
        let mut tried = FaultRun::begin(node, &orders, PATIENCE);
        let launcher = tried.must("launchers").parse().expect("one launcher");
        tried.tracer.seize(launcher, Actor::Launcher);
        let pipes = tried.runtime.descriptors().get("pipe").copied().unwrap_or(0);
        Self { tried, launcher, alive: 0, pipes, number: 0 }
    }

    /// Refuses each of the actor's calls. With `hold`, containers keep running, so that every launch makes its own slot. If a launch makes other calls
    /// than the one before, the same index is tried again.
    fn every_call_of(&mut self, actor: Actor, hold: bool, with: tracer::Answer) -> usize {
        if hold {
            self.number += 1;
            self.tried.must(&format!("launch h{} /bin/payload sleep", self.number));
            self.alive += 1;
        }
        let (mut before, mut again) = (Vec::new(), 0);
        loop {
            let index = before.len();
            let calls = self.refuse(Fault { actor, index, with }, hold);
            if !calls.starts_with(&before) && again < 3 {
                again += 1;
                continue;
            }
            if calls.len() <= index {
                assert!(calls.starts_with(&before), "{actor:?} makes other calls each time: {before:?}, {calls:?}");
                return index;
            }
            before = calls[..=index].to_vec();
            again = 0;
        }
    }

    /// Ends a container and waits until everything of it is cleaned up.
    fn finish(&mut self, name: &str) {
        self.tried.must(&format!("end {name}"));
        self.tried.must("settle");
    }

    /// Refuses one call and returns all calls of that actor.
    fn refuse(&mut self, fault: Fault, hold: bool) -> Vec<u64> {
        let before = descriptors(self.launcher);
        self.number += 1;
        let name = format!("f{}", self.number);
        let (mut seen, answer) = self.tried.order(&format!("launch {name} /bin/payload sleep"), Some(fault));
        if let Answer::Ok(_) = answer {
            self.finish(&name);
        }
        if let Some(refused) = seen.refused {
            self.judge(fault.actor, refused, seen.after_reply, &answer);
        }
        self.nothing_is_left(&before, &format!("{fault:?} {:?} {answer:?}", seen.refused));
        let after = format!("a{}", self.number);
        self.tried.must(&format!("launch {after} /bin/payload sleep"));
        if hold {
            self.alive += 1;
        } else {
            self.finish(&after);
        }
        seen.calls.remove(&fault.actor).unwrap_or_default()
    }

    fn judge(&mut self, actor: Actor, (nr, refused): (u64, i32), after_reply: bool, answer: &Answer) {
        match answer {
            Answer::Ok(_) if after_reply => {}
            Answer::Ok(_) => drop(self.tried.swallowed.insert((actor, nr))),
            Answer::Failed { kind, errno, text } => {
                // A launcher that cannot send its reply ends, and that is reported.
                let reported = *errno == refused || kind == "Launcher";
                assert!(reported, "{actor:?}, call {nr}: the kernel's error number is lost: {answer:?}");
                self.tried.reported.insert((actor, nr, text.clone()));
            }
        }
    }

    fn nothing_is_left(&mut self, before: &Descriptors, what: &str) {
        let (alive, node) = (self.alive, &self.tried.node);
        wait_until(&format!("only {alive} containers' processes are left after {what}"), || {
            node.processes().len() == 2 * alive
        });
        // A new slot stays for the next launch.
        wait_until(&format!("only {alive} links and one are left after {what}"), || node.links().len() <= alive + 1);
        // A slot that is renewed because of left memory is replaced meanwhile. The surplus one is removed after a while.
        wait_until(&format!("only {alive} groups and one are left after {what}"), || node.groups().len() <= alive + 1);
        let ours = self.tried.runtime.descriptors();
        let count = |kind: &str| ours.get(kind).copied().unwrap_or(0);
        assert_eq!(count("pidfd"), alive, "pidfds after {what}: {ours:?}");
        // The host's own namespaces, and those of a slot.
        assert!(count("net") <= alive + 3 && count("user") <= alive + 2, "namespaces after {what}: {ours:?}");
        assert_eq!(count("pipe"), self.pipes, "pipes after {what}: {ours:?}");
        let now = self.tried.must("launchers").parse().expect("one launcher");
        if now == self.launcher {
            same_but_for_trees(&descriptors(now), before, what);
        } else {
            self.launcher = now;
            self.tried.tracer.seize(now, Actor::Launcher);
        }
    }
}

/// The launcher may or may not have prepared a writable layer.
fn same_but_for_trees(after: &Descriptors, before: &Descriptors, what: &str) {
    let trees = |all: &Descriptors| all.get("/").copied().unwrap_or(0);
    let others =
        |all: &Descriptors| all.iter().filter(|(kind, _)| *kind != "/").map(|(k, n)| (k.clone(), *n)).collect();
    let (now, then): (Descriptors, Descriptors) = (others(after), others(before));
    assert_eq!(now, then, "the launcher's descriptors after {what}");
    assert!(trees(after) <= trees(before) + 1, "the launcher's trees after {what}: {after:?}, before {before:?}");
}

/// Calls whose failure does not make a launch fail, and the consequence. All other errors must be reported.
const SWALLOWED: [(Actor, i64, &str); 13] = [
    (Actor::Runtime, libc::SYS_rt_sigprocmask, "the kernel never refuses it with valid arguments"),
    (Actor::Runtime, libc::SYS_close, "the descriptor is closed all the same"),
    (Actor::Launcher, libc::SYS_close, "the descriptor is closed all the same"),
    (Actor::Runtime, libc::SYS_fcntl, "std's own check that a descriptor is open"),
    (Actor::Launcher, libc::SYS_fcntl, "std's own check that a descriptor is open"),
    (Actor::Runtime, libc::SYS_statx, "std's estimate of a file's size"),
    (Actor::Runtime, libc::SYS_fstat, "processes are identified by their start time"),
    (Actor::Launcher, libc::SYS_sched_yield, "the launcher continues at once"),
    (Actor::Child, libc::SYS_sched_setaffinity, "the init stays on the launcher's CPU"),
    (Actor::Child, libc::SYS_fcntl, "the program runs before its init: the container ends, its exit status is unknown"),
    (Actor::Child, libc::SYS_dup3, "the same"),
    (Actor::Child, libc::SYS_execveat, "the same"),
    (Actor::Program, libc::SYS_sched_setaffinity, "the program stays on the launcher's CPU"),
];

/// Steps that must be among the reported ones, so that the test cannot pass without refusing anything.
const STEPS: [&str; 23] = [
    "create the network namespace",
    "netlink socket",
    "create a link",
    "configure eth0",
    "add a route on the host",
    "id mapping",
    "create cgroup /sys/fs/cgroup/",
    "pids.max",
    "/record",
    "unpacked image",
    "communicate with the launcher",
    "writable layer of",
    "write /etc/hosts",
    "mount the writable layer over the image",
    "output pipes",
    "first process",
    "user and group ids",
    "mount proc on /proc",
    "hide /proc/keys",
    "change the root directory",
    "capabilities",
    "system call filter",
    "execute /bin/payload",
];

#[test]
fn every_system_call_of_a_launch_is_refused_once() {
    let mut node = support::test_node();
    node.widen();
    let mut launches = Launches::start(node, "keep 0");
    let actors = [(Actor::Program, false), (Actor::Child, false), (Actor::Launcher, false), (Actor::Runtime, true)];
    for (actor, hold) in actors {
        println!("{actor:?}: {} calls refused", launches.every_call_of(actor, hold, tracer::no_memory));
    }
    for (actor, _) in actors {
        launches.every_call_of(actor, false, tracer::used_up);
    }
    launches.tried.check(&SWALLOWED, &STEPS);
    launches.tried.end();
}

/// With a prepared root file system the launcher does less.
#[test]
fn every_system_call_of_a_launch_with_a_prepared_root_is_refused_once() {
    let node = support::test_node();
    let mut launches = Launches::start(node, "keep 1");
    let (seen, answer) = launches.tried.order("launch known /bin/payload sleep", None);
    let opened = seen.calls[&Actor::Launcher].iter().filter(|nr| **nr == libc::SYS_fsopen.cast_unsigned()).count();
    assert!(opened <= 1, "no file system but /proc: {answer:?}");
    launches.finish("known");
    for with in [tracer::no_memory as tracer::Answer, tracer::used_up] {
        println!("{} calls refused", launches.every_call_of(Actor::Launcher, false, with));
    }
    launches.tried.check(&SWALLOWED, &["writable layer of", "write /etc/hosts", "first process"]);
    launches.tried.end();
}
