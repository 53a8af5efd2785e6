//! Signals for frozen containers.

use std::fs;
use std::process::Command;

use crate::support::{lines, test_node, wait_until};
use bellows_runtime::handle::ContainerExit;
use bellows_testkit::needs;

/// Exits with 0 if its main thread gets SIGTERM, and with 1 if another thread does.
const THREADS: &str = r#"
#define _GNU_SOURCE
#include <pthread.h>
#include <signal.h>
#include <unistd.h>
static void on_term(int signal) { _exit(gettid() != getpid()); }
static void *rest(void *unused) { for (;;) pause(); }
int main(void) {
    pthread_t thread;
    signal(SIGTERM, on_term);
    for (int i = 0; i < 16; i++) if (pthread_create(&thread, 0, rest, 0)) return 2;
    if (write(1, "ready\n", 6) != 6) return 2;
    rest(0);
}
"#;

/// Python runs handlers only in its main thread, and does not notice a signal that another thread has taken.
#[test]
fn the_main_thread_of_a_frozen_program_gets_the_signal() {
    let node = test_node();
    let source = node.image().join("threads.c");
    fs::write(&source, THREADS).expect("written");
    let mut compiler = Command::new(needs::program("cc"));
    compiler.args(["-static", "-pthread", "-o"]).arg(node.image().join("bin/threads")).arg(&source);
    assert!(compiler.status().expect("it runs").success());
    let runtime = node.start();
    for round in 0..30 {
        let name = format!("threads-{round}");
        let spec = node.spec(&name, &["/bin/threads"]);
        runtime.launch(&spec).expect("launched");
        wait_until("its threads exist", || !lines(&runtime, &name).is_empty());
        runtime.freeze(&spec.id).and_then(|()| runtime.signal(&spec.id, libc::SIGTERM)).expect("signalled");
        assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(0), "round {round}");
        runtime.forget(&spec.id).expect("forgotten");
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}
