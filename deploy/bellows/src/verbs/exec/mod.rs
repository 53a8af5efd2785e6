//! `bellows exec`.

mod terminal;

use std::collections::BTreeMap;
use std::io::{Read, Write};

use bellows_proto::operator::exec_request::Body as RequestBody;
use bellows_proto::operator::exec_response::Body as ResponseBody;
use bellows_proto::operator::replica::Standby;
use bellows_proto::operator::{ExecBegin, ExecRequest, ExecResponse, ListReplicasRequest};
use bellows_proto::types::input::Part;
use bellows_proto::types::{self, End, Execution, Exited, Input, NotExecuted};
use bellows_types::ReplicaId;
use clap::Args;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use self::terminal::RawTerminal;
use crate::connection::{self, Connection};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::views::SIGNALLED;
use crate::output::{self, views};

const AFTER: &str = "\
Examples:
  bellows exec 1-2-57 -- ls -l /srv             a command in a replica
  bellows exec -it web -- sh                    a shell in the first ready replica of an app
  cat dump.sql | bellows exec -i db -- restore  with standard input
  bellows exec web --user www-data --workdir /srv --env DEBUG=1 -- ./check

The program runs in the replica's namespaces and cgroups, with the same limits and permissions as the app. If this command exits first, \
the program and its process group are killed.

Exit codes:
  the program's own, or 128 + N if signal N killed it
  125  Bellows failed: no such replica, not running, no controller answers, ...
  126  the program exists but cannot be executed
  127  the program does not exist";

/// Messages queued for the network.
pub const MAX_QUEUED: usize = 16;
/// Bytes of one message. The controller rejects larger ones.
pub const INPUT_BYTES: usize = 32 << 10;
pub const FAILED: u8 = 125;
const CANNOT_EXECUTE: u8 = 126;
const NO_SUCH_PROGRAM: u8 = 127;

/// Run a program in a running replica
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ExecArgs {
    /// Replica id or app name
    #[arg(value_name = "REPLICA|APP")]
    subject: String,

    #[command(flatten)]
    options: ProgramFlags,

    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

#[derive(Args, Debug)]
pub struct ProgramFlags {
    /// Forward standard input to the program
    #[arg(short = 'i', long)]
    pub stdin: bool,

    /// Run the program in a terminal
    #[arg(short, long)]
    pub tty: bool,

    /// User of the program: NAME, UID, NAME:GROUP or UID:GID, as defined in the image [default: the app's user]
    #[arg(short, long, value_name = "USER")]
    pub user: Option<String>,

    /// Working directory [default: the app's]
    #[arg(short, long, value_name = "FOLDER")]
    pub workdir: Option<String>,

    /// Additional environment variable; can be repeated
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = variable)]
    pub env: Vec<(String, String)>,
}

fn variable(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("expected NAME=VALUE".to_owned()),
    }
}

/// Exits with the program's exit code.
pub async fn run(arguments: ExecArgs, globals: &Globals) -> Result<(), Failure> {
    let failed = |failure: Failure| failure.with_exit_code(FAILED);
    let mut connection = Connection::open(globals).map_err(failed)?;
    let replica = replica(&mut connection, &arguments.subject, globals).await.map_err(failed)?;
    exit_with(attach(&mut connection, replica, &arguments.command, &arguments.options).await?)
}

pub fn exit_with(code: u8) -> Result<(), Failure> {
    if code == 0 { Ok(()) } else { Err(Failure::of_program(code)) }
}

/// Runs a program with the input and output of this command, and returns its exit code.
pub async fn attach(
    connection: &mut Connection,
    replica: types::ReplicaId,
    command: &[String],
    arguments: &ProgramFlags,
) -> Result<u8, Failure> {
    let failed = |failure: Failure| failure.with_exit_code(FAILED);
    let (sender, requests) = mpsc::channel(MAX_QUEUED);
    let begin = ExecBegin { replica: Some(replica), execution: Some(execution(command, arguments)) };
    let responses = start(connection, begin, &sender, requests).await.map_err(failed)?;
    let raw = if arguments.tty { RawTerminal::enable().map_err(failed)? } else { None };
    if arguments.stdin {
        forward_input(sender.clone());
    }
    let resizes = if arguments.tty { Some(signal(SignalKind::window_change())) } else { None };
    let resizes = resizes.transpose().map_err(|error| failed(no_signal_handler(&error)))?;
    let code = tokio::select! {
        code = print_output(responses) => code,
        code = wait_for_signal() => code,
        never = forward_resizes(resizes, sender) => never,
    };
    drop(raw);
    code
}

async fn start(
    connection: &mut Connection,
    begin: ExecBegin,
    sender: &mpsc::Sender<ExecRequest>,
    requests: mpsc::Receiver<ExecRequest>,
) -> Result<Streaming<ExecResponse>, Failure> {
    let begin = ExecRequest { body: Some(RequestBody::Begin(begin)) };
    sender.try_send(begin).map_err(|_| Failure::failed("cannot send the request"))?;
    connection.call_once(async |client| client.exec(ReceiverStream::new(requests)).await).await
}

fn execution(command: &[String], arguments: &ProgramFlags) -> Execution {
    let mut env: BTreeMap<String, String> = arguments.env.iter().cloned().collect();
    if let (true, Ok(term)) = (arguments.tty, std::env::var("TERM")) {
        env.entry("TERM".to_owned()).or_insert(term);
    }
    Execution {
        command: command.to_vec(),
        env,
        working_dir: arguments.workdir.clone().unwrap_or_default(),
        user: arguments.user.clone().unwrap_or_default(),
        terminal: arguments.tty.then(terminal::window),
        input: arguments.stdin,
    }
}

/// Returns the replica with this id, or the first ready replica of the app with this name, or else one in standby.
pub async fn replica(
    connection: &mut Connection,
    subject: &str,
    globals: &Globals,
) -> Result<types::ReplicaId, Failure> {
    let id = subject.parse::<ReplicaId>().ok();
    let app = if id.is_some() { String::new() } else { subject.to_owned() };
    let request = ListReplicasRequest { tenant: globals.tenant.clone(), app, ended: false, only_tenant: false };
    // Needed for an id too: this call finds the leader and can be retried, unlike the execution itself.
    let replicas = bellows_cli::requests::list_replicas(connection, request, |replicas| {
        replicas.iter().any(|one| id.map_or(one.ready, |id| one.id == Some(views::wire_replica_id(id))))
    })
    .await?;
    if let Some(id) = id {
        return Ok(views::wire_replica_id(id));
    }
    // A replica whose node does not report comes last. The error for it names the node.
    let usable = replicas.into_iter().filter(|one| one.ready || one.standby() != Standby::Unspecified || one.unknown);
    let best = usable.min_by_key(|one| (one.unknown, !one.ready, one.standby() != Standby::SwappedOut));
    best.and_then(|replica| replica.id).ok_or_else(|| {
        Failure::not_found(format!("app \"{subject}\" has no ready replica")).hint(format!(
            "`bellows replicas {subject}` lists its replicas; `bellows exec ID` works with any running one"
        ))
    })
}

/// Uses a thread that ends with the process, because a read of standard input cannot be cancelled.
fn forward_input(sender: mpsc::Sender<ExecRequest>) {
    std::thread::spawn(move || {
        let mut buffer = vec![0; INPUT_BYTES];
        let mut stdin = std::io::stdin().lock();
        loop {
            let part = match stdin.read(&mut buffer) {
                Ok(0) | Err(_) => Part::End(End {}),
                Ok(length) => Part::Data(buffer[..length].to_vec()),
            };
            let last = matches!(part, Part::End(_));
            if sender.blocking_send(input(part)).is_err() || last {
                return;
            }
        }
    });
}

fn input(part: Part) -> ExecRequest {
    ExecRequest { body: Some(RequestBody::Input(Input { part: Some(part) })) }
}

/// Sends the terminal's size when it changes. Never returns, which keeps the request stream open.
async fn forward_resizes(resizes: Option<Signal>, sender: mpsc::Sender<ExecRequest>) -> Result<u8, Failure> {
    if let Some(mut resizes) = resizes {
        while resizes.recv().await.is_some() {
            if sender.send(input(Part::Window(terminal::window()))).await.is_err() {
                break;
            }
        }
    }
    std::future::pending().await
}

/// Returns the exit code for a signal to this command. The program is killed when the request ends.
pub async fn wait_for_signal() -> Result<u8, Failure> {
    let install = |kind| signal(kind).map_err(|error| no_signal_handler(&error));
    let mut interrupt = install(SignalKind::interrupt())?;
    let mut terminate = install(SignalKind::terminate())?;
    let mut hang_up = install(SignalKind::hangup())?;
    let number = tokio::select! {
        _ = interrupt.recv() => SignalKind::interrupt(),
        _ = terminate.recv() => SignalKind::terminate(),
        _ = hang_up.recv() => SignalKind::hangup(),
    };
    Ok(code(SIGNALLED + number.as_raw_value()))
}

fn no_signal_handler(error: &std::io::Error) -> Failure {
    Failure::failed(format!("cannot install a signal handler: {error}")).with_exit_code(FAILED)
}

/// Prints the program's output and returns its exit code.
#[expect(clippy::disallowed_methods, reason = "a terminal session passes bytes")]
async fn print_output(mut responses: Streaming<ExecResponse>) -> Result<u8, Failure> {
    loop {
        let response =
            responses.message().await.map_err(|status| connection::failure(&status).with_exit_code(FAILED))?;
        match response.map(|response| response.body) {
            Some(Some(ResponseBody::Output(data))) => output::bytes(&data)?,
            Some(Some(ResponseBody::Errors(data))) => std::io::stderr().write_all(&data)?,
            Some(Some(ResponseBody::Exited(exited))) => return Ok(exit_code(exited)),
            Some(Some(ResponseBody::NotExecuted(NotExecuted { missing, text }))) => {
                let code = if missing { NO_SUCH_PROGRAM } else { CANNOT_EXECUTE };
                return Err(Failure::failed(text).with_exit_code(code));
            }
            Some(Some(ResponseBody::Started(_)) | None) => {}
            None => {
                let message = "the controller closed the connection while the program was running";
                return Err(Failure::failed(message).with_exit_code(FAILED));
            }
        }
    }
}

fn exit_code(exited: Exited) -> u8 {
    match exited.how {
        Some(types::exited::How::Code(own)) => code(own),
        Some(types::exited::How::Signal(signal)) => code(SIGNALLED + signal),
        None => FAILED,
    }
}

/// Exit codes have eight bits.
pub fn code(number: i32) -> u8 {
    number.to_le_bytes()[0]
}
