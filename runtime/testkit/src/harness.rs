//! Runs each registered test in a child process and reports the results as Rust's own harness does.

use std::ffi::OsString;
use std::num::NonZero;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant};
use std::{env, fs, panic, thread};

use libtest_mimic::{Arguments, Completion, Failed, Trial};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::needs::{self, CannotRun};

/// Set for the process of one test. Names the file into which it writes why it cannot run.
const REASON_FILE: &str = "BELLOWS_TEST_REASON_FILE";

const SLOW_TESTS: &str = "BELLOWS_SLOW_TESTS";

/// The duration of a longer test is printed, so that a growing suite shows where its time goes.
const LONG: Duration = Duration::from_secs(30);

/// Parallel tests hold this for reading, the others for writing.
static MACHINE: RwLock<()> = RwLock::new(());

/// Tests start in this order, so that one that runs alone does not wait for parallel ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TestKind {
    Slow,
    Alone,
    Parallel,
}

#[derive(Debug)]
pub struct RegisteredTest {
    /// Starts with the name of the crate.
    pub path: &'static str,
    pub kind: TestKind,
    pub run: fn() -> ExitCode,
}

inventory::collect!(RegisteredTest);

impl RegisteredTest {
    fn name(&self) -> &'static str {
        self.path.split_once("::").map_or(self.path, |(_, name)| name)
    }
}

pub fn run(tests_per_cpu: usize) -> ExitCode {
    let mut arguments = Arguments::from_args();
    let mut tests: Vec<&'static RegisteredTest> = inventory::iter::<RegisteredTest>.into_iter().collect();
    assert!(
        !tests.is_empty(),
        "no test is registered: the root file needs `#[macro_use] extern crate bellows_testkit;`"
    );
    if let (Some(reason_file), Some(name), true) = (env::var_os(REASON_FILE), &arguments.filter, arguments.exact) {
        let test = tests.iter().find(|test| test.name() == name).unwrap_or_else(|| panic!("no test is named {name}"));
        return run_here(test, Path::new(&reason_file));
    }
    raise_descriptor_limit();
    tests.sort_by_key(|test| (test.kind, test.path));
    let from_environment = || env::var("RUST_TEST_THREADS").ok()?.parse().ok();
    let default = tests_per_cpu * thread::available_parallelism().map_or(1, NonZero::get);
    arguments.test_threads = arguments.test_threads.or_else(from_environment).or(Some(default));
    let trials = tests.into_iter().map(|test| trial(test, !arguments.nocapture)).collect();
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Tests run parts of the agent in their own process. The agent raises this limit too, which is 1,024 in most shells.
fn raise_descriptor_limit() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("a process can read its limits");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("a process can raise its soft limit to the hard one");
}

fn trial(test: &'static RegisteredTest, capture: bool) -> Trial {
    let trial = Trial::ignorable_test(test.name(), move || match test.kind {
        TestKind::Slow if !needs::is_set(SLOW_TESTS) => Ok(Completion::ignored_with("`deploy/test --slow` runs it")),
        TestKind::Slow | TestKind::Alone => {
            let _alone = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
            run_in_child(test, capture)
        }
        TestKind::Parallel => {
            let _shared = MACHINE.read().unwrap_or_else(PoisonError::into_inner);
            run_in_child(test, capture)
        }
    });
    // The kind is part of the name, so that the filter `[slow]` selects these tests.
    if test.kind == TestKind::Slow { trial.with_kind("slow") } else { trial }
}

fn run_in_child(test: &RegisteredTest, capture: bool) -> Result<Completion, Failed> {
    let reason_file = tempfile::NamedTempFile::new()?;
    // Not a pipe: a process that the test leaves behind would keep it open.
    let output_file = tempfile::Builder::new().append(true).tempfile()?;
    let mut command = Command::new(env::current_exe()?);
    command.args(["--exact", test.name()]).env(REASON_FILE, reason_file.path()).env("PATH", search_path());
    if capture {
        command.stdout(output_file.as_file().try_clone()?).stderr(output_file.as_file().try_clone()?);
    }
    let began = Instant::now();
    let status = command.stdin(Stdio::null()).status()?;
    if began.elapsed() > LONG {
        eprintln!("{} took {} s", test.name(), began.elapsed().as_secs());
    }
    if !status.success() {
        let output = fs::read(&output_file)?;
        return Err(format!("{}\nthe test ended with {status}", String::from_utf8_lossy(&output)).into());
    }
    let reason = fs::read_to_string(&reason_file)?;
    Ok(if reason.is_empty() { Completion::Completed } else { Completion::ignored_with(reason) })
}

/// Adds the folders of system programs, which the `PATH` of ordinary users lacks on Debian.
fn search_path() -> OsString {
    let mut path = env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    path
}

/// Runs the test on the main thread, so that `/proc/self` shows the namespaces that it enters.
fn run_here(test: &RegisteredTest, reason_file: &Path) -> ExitCode {
    match panic::catch_unwind(test.run).map_err(|payload| payload.downcast::<CannotRun>()) {
        Ok(code) => code,
        Err(Ok(cannot_run)) => {
            fs::write(reason_file, cannot_run.reason).expect("the harness has created the file");
            ExitCode::SUCCESS
        }
        Err(Err(_printed_by_the_panic_hook)) => ExitCode::from(101),
    }
}
