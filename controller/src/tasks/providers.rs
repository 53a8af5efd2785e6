//! Runs the provider program of a node pool. `docs/reference/pools.md` has the contract.

use std::collections::BTreeSet;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use bellows_core::task::{ProviderCall, TaskResult};
use bellows_types::pool::{PROVIDER_TIMEOUT, PoolSpec};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tonic::Status;

use crate::api::{TokenUse, create_token, startup_script};
use crate::auth::ApiCall;
use crate::services::Services;

/// The keys of 10,000 servers take half of it.
const MAX_OUTPUT_BYTES: usize = 1 << 20;
const MAX_MESSAGE_CHARS: usize = 300;
/// The shorter of the two long parts of a join token.
const MIN_TOKEN_CHARS: usize = 32;
/// A process that the provider has left behind may keep its output open.
const OUTPUT_AFTER_EXIT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct ProviderRunner(Services);

impl ProviderRunner {
    pub(crate) fn new(services: Services) -> Self {
        Self(services)
    }

    pub(super) async fn run(&self, pool: &PoolSpec, call: ProviderCall) -> Result<TaskResult, Status> {
        let (program, arguments) =
            pool.provider.split_first().ok_or_else(|| Status::internal("the pool has no provider"))?;
        let (verb, key) = match &call {
            ProviderCall::List => ("list", None),
            ProviderCall::Create(key) => ("create", Some(key)),
            ProviderCall::Delete(key) => ("delete", Some(key)),
        };
        let labels: Vec<String> = pool.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let mut command = Command::new(program);
        command.args(arguments).arg(verb).args(key);
        command.env("BELLOWS_CLUSTER", self.0.driver.read(|core| core.model().cluster.clone()).await?);
        command.env("BELLOWS_POOL", &pool.name).env("BELLOWS_POOL_LABELS", labels.join(" "));
        command.env("BELLOWS_POOL_CPU_MILLI", pool.size.cpu.0.to_string());
        command.env("BELLOWS_POOL_MEMORY_BYTES", pool.size.memory.0.to_string());
        command.env("BELLOWS_POOL_CONTROLLERS", self.0.peers.controller_addresses().join(" "));
        command.env("BELLOWS_POOL_SPOT", pool.is_spot.to_string());
        command.env("BELLOWS_POOL_ARCHITECTURE", pool.architecture.name());
        command.env("BELLOWS_STATE_FOLDER", self.0.executables.state_folder());
        // This controller's own token would admit a controller.
        command.env_remove("BELLOWS_TOKEN");
        if let ProviderCall::Create(key) = &call {
            self.add_startup_script(&mut command, pool, key).await?;
        }
        // In a task of its own, so that the end of the leadership does not interrupt a half-made server.
        let run = tokio::spawn(output_of(command, Duration::from_millis(PROVIDER_TIMEOUT.0)));
        let output = run.await.unwrap_or_else(|error| Err(error.to_string()));
        let result = output.and_then(|output| {
            if key.is_some() { Ok(TaskResult::Done) } else { parse_keys(&output).map(TaskResult::Listed) }
        });
        Ok(result.unwrap_or_else(|cause| TaskResult::Failed(format!("`{program} {verb}` {cause}"))))
    }

    /// Sets the variables that only `create` gets.
    async fn add_startup_script(&self, command: &mut Command, pool: &PoolSpec, key: &str) -> Result<(), Status> {
        // This write also shows that this controller still leads.
        let by = ApiCall::internal("controller");
        let token = create_token(&self.0, &by, pool.join_timeout, TokenUse::OneAgent).await?.token;
        let mut flags = vec!["--name".to_owned(), key.to_owned()];
        flags.extend(pool.labels.iter().map(|(key, value)| format!("--label={key}={value}")));
        flags.extend(pool.agent_flags.iter().cloned());
        let script = startup_script(&self.0, &token, &flags).await;
        command.env("BELLOWS_TOKEN", token).env("BELLOWS_STARTUP_SCRIPT", script.text);
        command.env("BELLOWS_ARCHITECTURES", script.architectures.join(" "));
        Ok(())
    }
}

/// Returns the standard output of a program that has succeeded.
async fn output_of(mut command: Command, timeout: Duration) -> Result<Vec<u8>, String> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| format!("cannot be started: {error}"))?;
    let (mut output, mut errors) = (Vec::new(), Vec::new());
    let Ok(ended) = tokio::time::timeout(timeout, wait(&mut child, &mut output, &mut errors)).await else {
        let group = child.id().and_then(|pid| i32::try_from(pid).ok()).map(Pid::from_raw);
        group
            .map_or(Ok(()), |group| killpg(group, Signal::SIGKILL))
            .map_err(|error| format!("hangs, and cannot be killed: {error}"))?;
        return Err(format!("was killed after {} s", timeout.as_secs()));
    };
    let status = ended.map_err(|error| format!("cannot be read: {error}"))?;
    if status.success() {
        return Ok(output);
    }
    let errors = String::from_utf8_lossy(&errors);
    let words: Vec<&str> =
        errors.split(|one: char| one.is_whitespace() || one.is_control()).filter(|word| !word.is_empty()).collect();
    let text = hide_tokens(&words.join(" "));
    let end: String = text.chars().skip(text.chars().count().saturating_sub(MAX_MESSAGE_CHARS)).collect();
    Err(if end.is_empty() { format!("failed with {status}") } else { format!("failed with {status}: {end}") })
}

/// Replaces long runs of letters and digits. A traceback may quote a token, also within encoded user data, and the dashboard shows the text.
fn hide_tokens(text: &str) -> String {
    let hide = |piece: &str| {
        let rest = piece.trim_start_matches(|one: char| one.is_ascii_alphanumeric());
        if piece.len() - rest.len() >= MIN_TOKEN_CHARS { format!("[hidden]{rest}") } else { piece.to_owned() }
    };
    text.split_inclusive(|one: char| !one.is_ascii_alphanumeric()).map(hide).collect()
}

async fn wait(child: &mut Child, output: &mut Vec<u8>, errors: &mut Vec<u8>) -> std::io::Result<ExitStatus> {
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let mut reading = std::pin::pin!(async { tokio::try_join!(collect(stdout, output), collect(stderr, errors)) });
    tokio::select! {
        read = &mut reading => read.map(drop)?,
        _ = child.wait() => tokio::time::timeout(OUTPUT_AFTER_EXIT, reading).await.map_or(Ok(()), |read| read.map(drop))?,
    }
    child.wait().await
}

/// Keeps one byte more than the limit, so that the caller notices.
async fn collect(pipe: Option<impl AsyncRead + Unpin>, bytes: &mut Vec<u8>) -> std::io::Result<()> {
    let Some(mut pipe) = pipe else { return Ok(()) };
    (&mut pipe).take(MAX_OUTPUT_BYTES as u64 + 1).read_to_end(bytes).await?;
    tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await.map(drop)
}

/// Anything but keys fails, because a server that seems to be missing is given up.
fn parse_keys(output: &[u8]) -> Result<BTreeSet<String>, String> {
    if output.len() > MAX_OUTPUT_BYTES {
        return Err("printed more than 1 MiB".to_owned());
    }
    let is_key = |line: &str| {
        line.len() <= 253 && line.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
    };
    let text = String::from_utf8_lossy(output);
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let key = |line: &str| match is_key(line) {
        true => Ok(line.to_owned()),
        false => Err(format!(
            "printed {:?} instead of one key on each line",
            hide_tokens(line).chars().take(60).collect::<String>()
        )),
    };
    lines.map(key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run(script: &str, timeout_ms: u64) -> Result<BTreeSet<String>, String> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        parse_keys(&output_of(command, Duration::from_millis(timeout_ms)).await?)
    }

    #[tokio::test]
    async fn only_a_complete_list_of_keys_counts() {
        let keys = ["a-1".to_owned(), "b-2".to_owned()].into();
        assert_eq!(run("printf 'a-1\\r\\n\\n b-2'; sleep 3 &", 20_000).await, Ok(keys));
        let failures = [
            ("echo a-1; printf 'no\\033[0m\\nquota' >&2; exit 3", "failed with exit status: 3: no [0m quota"),
            ("echo '[\"a-1\"]'", "instead of one key"),
            ("printf 'no --token=bellows1.%032d.%064d é' 1 2 >&2; exit 1", "no --token=bellows1.[hidden].[hidden] é"),
            ("printf %064d 1 | base64 -w0 >&2; exit 1", "1: [hidden]=="),
            ("printf 'using %064d' 1", "using [hidden]"),
            ("yes a-1 | head -c 3000000", "more than 1 MiB"),
        ];
        for (script, expected) in failures {
            let error = run(script, 20_000).await.expect_err(script);
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(run("echo a-1; sleep 60", 100).await, Err("was killed after 0 s".to_owned()));
    }
}
