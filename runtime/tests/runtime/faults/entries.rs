//! Refuses every system call of a container's end, and some of each kind of a runtime's start that adopts a container.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::fault_run::FaultRun;
use super::tracer::{self, Actor, Fault};
use crate::remote_runtime::Answer;
use crate::support::{self, TestNode, wait_until};

/// Time limit of a test.
const PATIENCE: Duration = Duration::from_secs(300);

/// Not for `close`: the descriptor is closed in any case, and std panics when reading a directory.
fn no_memory(nr: u64) -> Option<i32> {
    tracer::no_memory(nr).filter(|_| nr != libc::SYS_close.cast_unsigned())
}

const ANSWERS: [tracer::Answer; 2] = [no_memory, tracer::used_up];

struct Entries {
    tried: FaultRun,
    /// Errors in which the kernel's error number was lost.
    lost: BTreeSet<(Actor, u64, String)>,
}

impl Entries {
    /// Uses a runtime that has been started and dropped once.
    fn begin(node: TestNode) -> Self {
        Self { tried: FaultRun::begin(node, &["start", "leave"], PATIENCE), lost: BTreeSet::new() }
    }

    /// Repeats a command and refuses another call of `actor` each time, at most `most` of each kind. `then` checks the state after each attempt.
    fn calls_of(
        &mut self,
        actor: Actor,
        order: &str,
        most: usize,
        mut then: impl FnMut(&mut Self, &str, &Answer),
    ) -> usize {
        let spared = self.spared(actor, order, most, &mut then);
        let mut refused = 0;
        for with in ANSWERS {
            for index in (0..).filter(|index| !spared.contains(index)) {
                let (seen, answer) = self.tried.order(order, Some(Fault { actor, index, with }));
                self.judge(actor, seen.refused, &answer);
                then(self, &format!("{order}: {actor:?} {index} {:?}: {answer:?}", seen.refused), &answer);
                refused += usize::from(seen.refused.is_some());
                if !seen.reached(actor, index) {
                    break;
                }
            }
        }
        refused
    }

    /// Returns the indexes of calls that are not refused: the pipe by which std reports a failed spawn, whose errors make std panic; and, if there are
    /// more than `most` of a kind, all but some that are evenly distributed.
    fn spared(
        &mut self,
        actor: Actor,
        order: &str,
        most: usize,
        then: &mut impl FnMut(&mut Self, &str, &Answer),
    ) -> BTreeSet<usize> {
        let (seen, answer) = self.tried.order(order, None);
        then(self, order, &answer);
        let makes = [libc::SYS_clone, libc::SYS_clone3, libc::SYS_vfork, libc::SYS_fork].map(i64::cast_unsigned);
        let reads = [libc::SYS_read, libc::SYS_recvfrom].map(i64::cast_unsigned);
        let calls = seen.calls.get(&actor).cloned().unwrap_or_default();
        let mut last = 0;
        let mut spared = BTreeSet::new();
        let mut kinds = BTreeMap::<u64, Vec<usize>>::new();
        for (index, nr) in calls.into_iter().enumerate() {
            if reads.contains(&nr) && makes.contains(&last) {
                spared.insert(index);
            } else {
                kinds.entry(nr).or_default().push(index);
            }
            if nr != libc::SYS_close as u64 {
                last = nr;
            }
        }
        for places in kinds.values() {
            let every = places.len().div_ceil(most);
            spared.extend(places.iter().enumerate().filter(|(number, _)| number % every != 0).map(|(_, index)| index));
        }
        spared
    }

    fn judge(&mut self, actor: Actor, refused: Option<(u64, i32)>, answer: &Answer) {
        match (refused, answer) {
            (None, answer) => assert!(matches!(answer, Answer::Ok(_)), "{answer:?}"),
            (Some((nr, _)), Answer::Ok(_)) => drop(self.tried.swallowed.insert((actor, nr))),
            (Some((nr, refused)), Answer::Failed { errno, text, .. }) => {
                // The C library reports EAGAIN for a thread whatever the kernel's error is.
                let thread = nr == libc::SYS_clone3.cast_unsigned() && *errno == libc::EAGAIN;
                let all = if *errno == refused || thread { &mut self.tried.reported } else { &mut self.lost };
                all.insert((actor, nr, text.clone()));
            }
        }
    }
}

/// Calls whose failure does not make an end fail, and the consequence.
const END: [(Actor, i64, &str); 6] = [
    (Actor::Runtime, libc::SYS_openat, "it ends with its CPU limit in place"),
    (Actor::Runtime, libc::SYS_pwrite64, "the same, or the memory peak is not reset"),
    (Actor::Runtime, libc::SYS_statx, "it ends with its CPU limit in place"),
    (Actor::Runtime, libc::SYS_pread64, "its slot rests; an out-of-memory kill is reported as signal 9"),
    (Actor::Runtime, libc::SYS_waitid, "its first process stays a zombie until the runtime's process ends"),
    (Actor::Runtime, libc::SYS_fcntl, "std's own check that a descriptor is open"),
];

#[test]
fn every_system_call_of_an_end_is_refused_once() {
    let node = support::test_node();
    let mut entries = Entries::begin(node);
    entries.tried.must("start");
    let launch = "launch one /bin/payload sleep";
    for verb in ["kill", "reap", "forget"] {
        let verbs = ["kill", "reap", "forget"];
        let at = verbs.iter().position(|one| *one == verb).expect("one of them");
        let prepare = |entries: &mut Entries| {
            entries.tried.must(launch);
            for earlier in &verbs[..at] {
                entries.tried.must(&format!("{earlier} one"));
            }
        };
        prepare(&mut entries);
        let refused = entries.calls_of(Actor::Runtime, &format!("{verb} one"), usize::MAX, |entries, what, answer| {
            match answer {
                Answer::Ok(output) => assert!(output.is_empty() || output == "Signal(9)", "{what}"),
                // What was not done can be repeated.
                Answer::Failed { .. } => drop(entries.tried.must(&format!("{verb} one"))),
            }
            for later in &verbs[at + 1..] {
                let output = entries.tried.must(&format!("{later} one"));
                assert!(output.is_empty() || output == "Signal(9)", "{what}: {later} says {output}");
            }
            wait_until("nothing runs", || entries.tried.node.processes().is_empty());
            let ours = entries.tried.runtime.descriptors();
            assert_eq!(ours.get("pidfd"), None, "pidfds after {what}: {ours:?}");
            prepare(entries);
        });
        println!("{verb}: {refused} calls refused");
        for later in &verbs[at..] {
            entries.tried.must(&format!("{later} one"));
        }
    }
    assert!(entries.lost.is_empty(), "the kernel's error number is lost: {:#?}", entries.lost);
    entries.tried.check(&END, &["/record", "send signal"]);
    entries.tried.end();
}

/// A start makes some five hundred calls, most of them for the files of cgroups and devices.
const OF_EACH_KIND: usize = 3;

/// Calls whose failure does not make a start fail, and the consequence.
const START: [(Actor, i64, &str); 9] = [
    (Actor::Runtime, libc::SYS_rt_sigaction, "SIGCHLD stays as inherited"),
    (Actor::Runtime, libc::SYS_rt_sigprocmask, "std's own, when it starts a process or thread"),
    (Actor::Runtime, libc::SYS_prlimit64, "the limit of open files stays as it was"),
    (Actor::Runtime, libc::SYS_statx, "std's estimate of a file's size"),
    (Actor::Runtime, libc::SYS_lseek, "the same"),
    (Actor::Runtime, libc::SYS_read, "the start time is taken from the record"),
    (Actor::Runtime, libc::SYS_pread64, "the record is read again"),
    (Actor::Runtime, libc::SYS_ioctl, "its mounts disappear with its last process"),
    (Actor::Runtime, libc::SYS_fcntl, "std's own check that a descriptor is open"),
];

/// Calls of the probes of optional features. After their failure the runtime uses the fallback.
const PROBES: [i64; 14] = [
    libc::SYS_clone3,
    libc::SYS_write,
    libc::SYS_fsopen,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_open_tree,
    libc::SYS_mount_setattr,
    libc::SYS_mkdirat,
    libc::SYS_mknodat,
    libc::SYS_symlinkat,
    libc::SYS_fchmodat,
    libc::SYS_fsetxattr,
    libc::SYS_utimensat,
    libc::SYS_newfstatat,
];

#[test]
fn system_calls_of_a_start_are_refused_and_no_container_is_lost() {
    let node = support::test_node();
    let mut entries = Entries::begin(node);
    entries.tried.must("start");
    let alive = format!("one=alive:{}", entries.tried.must("launch one /bin/payload sleep"));
    entries.tried.must("leave");
    let refused = entries.calls_of(Actor::Runtime, "start", OF_EACH_KIND, |entries, what, answer| {
        if let Answer::Failed { .. } = answer {
            entries.tried.must("start");
        }
        assert_eq!(entries.tried.must("adopt"), alive, "{what}");
        entries.tried.must("leave");
    });
    println!("start: {refused} calls refused");
    entries.tried.must("start");
    assert_eq!(entries.tried.must("adopt"), alive);
    entries.tried.must("end one");
    assert!(entries.lost.is_empty(), "the kernel's error number is lost: {:#?}", entries.lost);
    let probes = PROBES.map(|call| (Actor::Runtime, call, "the fallback is used"));
    // Outside the probes, the same calls must still cause errors.
    let steps = ["launcher", "cgroup", "create /sys", "shift the owners of the device layer", "start a thread"];
    entries.tried.check(&[&START[..], &probes].concat(), &steps);
    entries.tried.end();
}
