//! Refuses every system call of executing a program in a running container.

use std::time::Duration;

use super::fault_run::FaultRun;
use super::tracer::{self, Actor, Fault};
use crate::remote_runtime::{Answer, Descriptors, descriptors};
use crate::support::{self, wait_until};

/// Time limit of the test.
const PATIENCE: Duration = Duration::from_secs(180);

/// Ends at once with a distinctive exit code.
const ORDER: &str = "execute app /bin/payload exit 7";
const ENDED: &str = "Code(7)";

/// Calls whose failure does not make the execution fail, and the consequence.
const SWALLOWED: [(Actor, i64, &str); 13] = [
    (Actor::Runtime, libc::SYS_close, "the descriptor is closed all the same"),
    (Actor::Launcher, libc::SYS_close, "the descriptor is closed all the same"),
    (Actor::Child, libc::SYS_close, "the descriptor is closed all the same"),
    (Actor::Program, libc::SYS_close, "the descriptor is closed all the same"),
    (Actor::Runtime, libc::SYS_fcntl, "std's own check that a descriptor is open"),
    (Actor::Launcher, libc::SYS_fcntl, "std's own check that a descriptor is open"),
    (Actor::Child, libc::SYS_fcntl, "std's own check that a descriptor is open"),
    (Actor::Program, libc::SYS_fcntl, "std's own check that a descriptor is open"),
    (Actor::Program, libc::SYS_sched_setaffinity, "the program stays on the launcher's CPU"),
    (Actor::Runtime, libc::SYS_ppoll, "the start is awaited without a time limit, the end not at all"),
    (Actor::Runtime, libc::SYS_waitid, "the supervisor is reaped by the launcher"),
    (Actor::Child, libc::SYS_ppoll, "the supervisor waits for the program even if its client is gone"),
    (Actor::Child, libc::SYS_sendmsg, "the exit status is unknown"),
];

struct Executions {
    tried: FaultRun,
    launcher: u32,
    ours: Descriptors,
    theirs: Descriptors,
}

impl Executions {
    /// Returns whether there was such a call.
    fn refuse(&mut self, fault: Fault) -> bool {
        let (seen, answer) = self.tried.order(ORDER, Some(fault));
        let what = format!("{fault:?} {:?} {answer:?}", seen.refused);
        match (seen.refused, &answer) {
            (None, Answer::Ok(output)) => assert_eq!(output, ENDED, "{what}"),
            (None, _) => panic!("{what}"),
            (Some((nr, _)), Answer::Ok(_)) => drop(self.tried.swallowed.insert((fault.actor, nr))),
            (Some((nr, refused)), Answer::Failed { kind, errno, text }) => {
                // A launcher or supervisor that cannot send its reply ends, and that is reported.
                let mute = kind == "EnterLauncher" || (fault.actor, nr) == (Actor::Child, libc::SYS_sendmsg as u64);
                assert!(*errno == refused || mute, "the kernel's error number is lost: {what}");
                self.tried.reported.insert((fault.actor, nr, text.clone()));
            }
        }
        self.nothing_is_left(&what);
        assert_eq!(self.tried.must(ORDER), ENDED, "after {what}");
        seen.reached(fault.actor, fault.index)
    }

    /// Checks that only the container's program and init are left.
    fn nothing_is_left(&mut self, what: &str) {
        wait_until(&format!("only the app runs after {what}"), || self.tried.node.processes().len() == 2);
        let launcher = self.tried.must("launchers").parse().expect("one launcher");
        if launcher == self.launcher {
            assert_eq!(descriptors(launcher), self.theirs, "the launcher's descriptors after {what}");
        } else {
            self.launcher = launcher;
            self.tried.tracer.seize(launcher, Actor::Launcher);
            assert_eq!(self.tried.must(ORDER), ENDED, "by another launcher");
            self.theirs = descriptors(launcher);
        }
        assert_eq!(self.tried.runtime.descriptors(), self.ours, "the runtime's descriptors after {what}");
    }
}

#[test]
fn every_system_call_of_an_execution_is_refused_once() {
    let node = support::test_node();
    let mut tried = FaultRun::begin(node, &["start", "launch app /bin/payload sleep", ORDER], PATIENCE);
    let launcher = tried.must("launchers").parse().expect("one launcher");
    tried.tracer.seize(launcher, Actor::Launcher);
    let (ours, theirs) = (tried.runtime.descriptors(), descriptors(launcher));
    let mut executions = Executions { tried, launcher, ours, theirs };
    for with in [tracer::no_memory as tracer::Answer, tracer::used_up] {
        for actor in [Actor::Program, Actor::Child, Actor::Launcher, Actor::Runtime] {
            let calls = (0..).find(|index| !executions.refuse(Fault { actor, index: *index, with }));
            println!("{actor:?}: {calls:?} calls refused");
        }
    }
    executions.tried.must("end app");
    executions.tried.check(
        &SWALLOWED,
        &[
            "enter the container",
            "start a process in the container",
            "the container's cgroups",
            "close the launcher's files",
            "the standard streams",
            "execute /bin/payload",
        ],
    );
    executions.tried.end();
}
