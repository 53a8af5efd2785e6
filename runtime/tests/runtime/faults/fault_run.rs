//! A runtime in its own process whose system calls are refused, and the results.

use std::collections::BTreeSet;
use std::time::Duration;

use super::tracer::{Actor, Fault, TracedCall, Tracer};
use crate::remote_runtime::{Answer, RemoteRuntime};
use crate::support::TestNode;

pub struct FaultRun {
    pub node: TestNode,
    pub runtime: RemoteRuntime,
    pub tracer: Tracer,
    /// Refused calls that caused no error: actor and call.
    pub swallowed: BTreeSet<(Actor, u64)>,
    /// Reported errors: actor, call and message.
    pub reported: BTreeSet<(Actor, u64, String)>,
}

impl FaultRun {
    /// Sends `orders` before tracing begins. The process is killed after `test_timeout`.
    pub fn begin(node: TestNode, orders: &[&str], test_timeout: Duration) -> Self {
        let mut runtime = RemoteRuntime::start(&node);
        for order in orders {
            runtime.ask(order);
        }
        let mut tracer = Tracer::default();
        tracer.seize(runtime.pid(), Actor::Runtime);
        runtime.end_later(test_timeout);
        Self { node, runtime, tracer, swallowed: BTreeSet::new(), reported: BTreeSet::new() }
    }

    pub fn order(&mut self, order: &str, fault: Option<Fault>) -> (TracedCall, Answer) {
        let runtime = &mut self.runtime;
        let seen = self.tracer.watch(fault, || runtime.tell(order));
        (seen, self.runtime.answer())
    }

    pub fn must(&mut self, order: &str) -> String {
        match self.order(order, None).1 {
            Answer::Ok(output) => output,
            failed => panic!("{order}: {failed:?}"),
        }
    }

    /// Checks that every refused call caused an error, apart from the `known` ones, and that each of `steps` is among the errors.
    pub fn check(&self, known: &[(Actor, i64, &str)], steps: &[&str]) {
        for (actor, nr, text) in &self.reported {
            println!("{actor:?}, call {nr}: {text}");
        }
        for step in steps {
            assert!(self.reported.iter().any(|(_, _, text)| text.contains(step)), "no error names this step: {step}");
        }
        let known = |actor: Actor, nr: u64| known.iter().any(|(a, n, _)| *a == actor && n.cast_unsigned() == nr);
        let unknown: Vec<_> = self.swallowed.iter().filter(|(actor, nr)| !known(*actor, *nr)).collect();
        assert!(unknown.is_empty(), "refused without an error: {unknown:?}");
    }

    /// Shuts the runtime down and checks that nothing is left.
    pub fn end(mut self) {
        self.must("shutdown");
        self.runtime.end();
        self.node.assert_clean();
    }
}

impl Drop for FaultRun {
    /// Cleans up after a failed test.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.runtime.end();
            self.node.end_processes();
        }
    }
}
