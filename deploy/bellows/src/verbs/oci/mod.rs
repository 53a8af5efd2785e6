//! `bellows oci`, or this executable under the name `bellows-oci`: the command line of the OCI runtime specification.
//!
//! Callers (podman, conmon, containerd) start a process for each command and wait for it. So `main` handles it first, without threads, an async runtime or
//! logging.

mod arguments;
mod report;
mod sealed;
mod tables;

use std::ffi::OsString;
use std::io::{Read, Write};
use std::path::Path;
use std::process::ExitCode;

use bellows_runtime::oci::verbs::{self, CreateOptions, ExecuteOptions};
use bellows_runtime::oci::{OciError, SealedExecutable, signal};
use clap::Parser;

use arguments::{Create, Exec, OciCli, OciOptions, Verb};
use report::Report;

pub const VERB: &str = "oci";

/// Returns the index of the word at which the runtime's command line starts, if this is one.
pub fn begins(args: &[OsString]) -> Option<usize> {
    let called = args.first().map(Path::new).and_then(Path::file_name);
    if called.is_some_and(|name| name == crate::OCI_RUNTIME_NAME) {
        return Some(0);
    }
    args.get(1).is_some_and(|word| word == VERB).then_some(1)
}

/// Runs the command. The first word is the name in the usage text.
pub fn main(words: &[OsString]) -> ExitCode {
    let sealed = sealed::ensure(words);
    let cli = OciCli::parse_from(words);
    let report = Report::new(cli.globals.log.as_deref(), cli.globals.log_format);
    match sealed.and_then(|sealed| run(cli.verb, &cli.globals, &report, sealed)) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            report.error(&error);
            ExitCode::FAILURE
        }
    }
}

fn run(verb: Verb, globals: &OciOptions, report: &Report, sealed: Option<SealedExecutable>) -> anyhow::Result<u8> {
    anyhow::ensure!(
        !globals.systemd_cgroup,
        "--systemd-cgroup is not supported: use cgroupfs (podman: --cgroup-manager=cgroupfs)"
    );
    let root = &globals.root;
    let mut warn = |error: OciError| report.warning(&error);
    match verb {
        Verb::Create(create) => verbs::create(root, &create.id, &options(&create, false), sealed, &mut warn)?,
        Verb::Run(run) => {
            return code(verbs::run(root, &run.create.id, &options(&run.create, run.detach), sealed, &mut warn)?);
        }
        Verb::Start(named) => verbs::start(root, &named.id)?,
        Verb::State(named) => tables::state(&verbs::state(root, &named.id)?)?,
        Verb::Kill(kill) => {
            let number = signal(&kill.signal).ok_or(OciError::Signal(kill.signal))?;
            verbs::kill(root, &kill.id, number, kill.all)?;
        }
        Verb::Delete(delete) => verbs::delete(root, &delete.id, delete.force, &mut warn)?,
        Verb::List(list) => tables::list(&verbs::list(root)?, list.format, list.quiet)?,
        Verb::Exec(exec) => return code(verbs::execute(root, &exec.id, &execution(&exec)?, sealed)?),
        Verb::Ps(ps) => tables::processes(&verbs::processes(root, &ps.id)?, ps.format, &ps.words)?,
        Verb::Pause(named) => verbs::pause(root, &named.id)?,
        Verb::Resume(named) => verbs::resume(root, &named.id)?,
        Verb::Update(update) => {
            verbs::update(root, &update.id, &serde_json::from_slice(&read(&update.resources)?)?)?;
        }
        Verb::Features(_) => print(&verbs::features())?,
        Verb::Spec(example) => write_example(&example.bundle)?,
    }
    Ok(0)
}

fn code(code: i32) -> anyhow::Result<u8> {
    Ok(u8::try_from(code).unwrap_or(u8::MAX))
}

fn options(create: &Create, detach: bool) -> CreateOptions {
    CreateOptions {
        bundle: create.bundle.clone(),
        console_socket: create.console_socket.clone(),
        pid_file: create.pid_file.clone(),
        preserve_fds: create.preserve_fds,
        detach,
    }
}

fn execution(exec: &Exec) -> anyhow::Result<ExecuteOptions> {
    anyhow::ensure!(exec.process.is_some() || !exec.words.is_empty(), "exec needs a program or --process");
    Ok(ExecuteOptions {
        process: exec.process.clone(),
        args: exec.words.clone(),
        tty: exec.tty,
        user: exec.user.clone(),
        additional_gids: exec.additional_gids.clone(),
        cwd: exec.cwd.clone(),
        env: exec.env.clone(),
        capabilities: exec.cap.clone(),
        no_new_privileges: exec.no_new_privs,
        console_socket: exec.console_socket.clone(),
        pid_file: exec.pid_file.clone(),
        detach: exec.detach,
        preserve_fds: exec.preserve_fds,
    })
}

/// Reads a file; `-` is standard input.
fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    if path == Path::new("-") {
        let mut text = Vec::new();
        std::io::stdin().read_to_end(&mut text)?;
        return Ok(text);
    }
    std::fs::read(path).map_err(|error| anyhow::anyhow!("cannot read {}: {error}", path.display()))
}

#[expect(clippy::disallowed_methods, reason = "answers podman and containerd in the formats of runc")]
fn print(value: &serde_json::Value) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "{value:#}")?;
    Ok(())
}

/// Does not overwrite an existing file.
fn write_example(bundle: &Path) -> anyhow::Result<()> {
    let path = bundle.join("config.json");
    let made = std::fs::OpenOptions::new().write(true).create_new(true).open(&path);
    let mut file = made.map_err(|error| anyhow::anyhow!("cannot create {}: {error}", path.display()))?;
    writeln!(file, "{:#}", verbs::example())?;
    Ok(())
}
