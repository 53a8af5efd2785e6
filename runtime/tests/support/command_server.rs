//! A runtime in its own process, controlled by commands, for tests that make its system calls fail or kill it.
//!
//! `serve STATE CGROUP SUBNET UID_BASE IMAGE [WITHOUT..]`: the launchers lack the protections WITHOUT. Each line on standard input is a command
//! and gets a reply on standard output, which begins with `ok` or `failed KIND ERRNO`:
//! - `unpack STORE DIGEST`: unpacks an image and uses it
//! - `keep COUNT`: number of slots to keep after use, at first 0
//! - `start`, `adopt`, `settle`, `shutdown`, `leave` (drops the runtime), `launchers` (prints their pids)
//! - `launch NAME WORD..`, `end NAME`, `kill NAME`, `reap NAME`, `forget NAME`
//! - `script NAME FILE`: runs a shell script to its end; `said NAME`: prints its output, with \u{1} between the lines
//! - `execute NAME WORD..`: runs a program in the container to its end
//! - `spare COUNT`: opens files until only this many descriptors are left; `spare all` closes them

use std::error::Error as _;
use std::fs::File;
use std::io::{BufRead, Write};
use std::time::Duration;

use bellows_image::Store;
use bellows_runtime::handle::{AdoptedContainer, Error, ExecStdio, LauncherCommand, PoolSizes};
use bellows_runtime::{ContainerId, ContainerSpec, Runtime, RuntimeConfig};

/// Runs until the input ends. Then the runtime is dropped, and its containers keep running.
pub fn serve(args: &[String]) -> Result<(), Box<dyn std::error::Error>> {
    let [state, parent, subnet, uid_base, image, without @ ..] = args else {
        return Err("serve STATE CGROUP SUBNET UID_BASE IMAGE [WITHOUT..]".into());
    };
    let weakened = (!without.is_empty()).then(|| "weakened".to_owned());
    let args = weakened.iter().chain(without).map(Into::into).collect();
    let launcher = LauncherCommand { program: std::env::current_exe()?, args };
    let mut config = RuntimeConfig::new(state.into(), parent.clone(), subnet.parse()?, launcher);
    config.uid_base = uid_base.parse()?;
    config.launchers = 1;
    config.pool = PoolSizes { ready: 0, keep: 0, spell: Duration::from_millis(500) };
    let mut server = CommandServer { config, image: image.clone(), runtime: None, used_up: Vec::new() };
    let mut output = std::io::stdout();
    for line in std::io::stdin().lock().lines() {
        let line = line?;
        let words: Vec<&str> = line.split_whitespace().collect();
        let answer = match server.perform(&words) {
            Ok(message) => format!("ok {message}\n"),
            Err(error) => format!("failed {} {} {}\n", kind(&error), errno(&error), chain(&error)),
        };
        output.write_all(answer.as_bytes())?;
    }
    Ok(())
}

struct CommandServer {
    config: RuntimeConfig,
    image: String,
    runtime: Option<Runtime>,
    used_up: Vec<File>,
}

impl CommandServer {
    fn perform(&mut self, words: &[&str]) -> Result<String, Error> {
        match (words, &self.runtime) {
            (["keep", count], _) => {
                self.config.pool.keep = count.parse().unwrap_or(0);
                Ok(String::new())
            }
            (["start"], _) => {
                self.runtime = Some(Runtime::start(self.config.clone())?);
                Ok(String::new())
            }
            (["launch", name, program @ ..], Some(runtime)) => {
                let spec = ContainerSpec::new(ContainerId::new(*name)?, &self.image, program);
                Ok(runtime.launch(&spec)?.pid.to_string())
            }
            (["unpack", store, digest], _) => {
                self.image =
                    unpack(store, digest).map_err(|error| Error::Machine("the image", std::io::Error::other(error)))?;
                Ok(self.image.clone())
            }
            (["script", name, file], Some(runtime)) => script(runtime, &self.image, name, file),
            (["said", name], Some(runtime)) => message(runtime, name),
            (["execute", name, program @ ..], Some(runtime)) => {
                let spec = ContainerSpec::new(ContainerId::new(*name)?, &self.image, program);
                Ok(format!("{:?}", runtime.execute(&spec, ExecStdio::Pipes)?.wait()?))
            }
            (["end", name], Some(runtime)) => end(runtime, &ContainerId::new(*name)?),
            (["kill", name], Some(runtime)) => runtime.kill(&ContainerId::new(*name)?).map(|()| String::new()),
            (["reap", name], Some(runtime)) => Ok(format!("{:?}", runtime.reap(&ContainerId::new(*name)?)?.exit)),
            (["forget", name], Some(runtime)) => runtime.forget(&ContainerId::new(*name)?).map(|()| String::new()),
            (["leave"], _) => {
                self.runtime = None;
                Ok(String::new())
            }
            (["adopt"], Some(runtime)) => Ok(adopted(runtime.adopt()?)),
            (["launchers"], Some(runtime)) => {
                Ok(runtime.launcher_pids().iter().map(u32::to_string).collect::<Vec<_>>().join(" "))
            }
            (["spare", count], _) => {
                self.used_up.clear();
                if let Ok(count) = count.parse::<usize>() {
                    self.used_up.extend(std::iter::from_fn(|| File::open("/").ok()));
                    self.used_up.truncate(self.used_up.len().saturating_sub(count));
                }
                Ok(String::new())
            }
            (["settle"], Some(runtime)) => {
                runtime.settle();
                Ok(String::new())
            }
            (["shutdown"], Some(_)) => {
                self.runtime.take().map_or(Ok(()), Runtime::shutdown)?;
                Ok(String::new())
            }
            _ => Ok(format!("not understood: {words:?}")),
        }
    }
}

fn unpack(store: &str, digest: &str) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
    let image = Store::open(store)?.unpack(&digest.parse()?)?;
    Ok(image.root.display().to_string())
}

fn script(runtime: &Runtime, image: &str, name: &str, file: &str) -> Result<String, Error> {
    let text = std::fs::read_to_string(file).map_err(|source| Error::Machine("the script", source))?;
    let mut spec = ContainerSpec::new(ContainerId::new(name)?, image, &["sh", "-c", &text]);
    spec.limits.log_bytes = 16 << 20;
    spec.limits.cpu_milli = 2000;
    runtime.launch(&spec)?;
    Ok(format!("{:?}", runtime.reap(&spec.id)?.exit))
}

/// Returns the lines without timestamps.
fn message(runtime: &Runtime, name: &str) -> Result<String, Error> {
    let files = runtime.log(&ContainerId::new(name)?)?;
    let read = |path| std::fs::read_to_string(path).map_err(|source| Error::Machine("the log", source));
    let all = read(files.older)? + &read(files.newer)?;
    let lines = all.lines().filter(|line| !line.starts_with('#'));
    Ok(lines.filter_map(|line| line.splitn(4, ' ').nth(3)).collect::<Vec<_>>().join("\u{1}"))
}

fn end(runtime: &Runtime, id: &ContainerId) -> Result<String, Error> {
    match runtime.kill(id) {
        Ok(()) | Err(Error::HasEnded(_)) => {}
        Err(error) => return Err(error),
    }
    let exit = runtime.reap(id)?.exit;
    runtime.forget(id)?;
    Ok(format!("{exit:?}"))
}

fn adopted(all: Vec<AdoptedContainer>) -> String {
    let one = |adopted| match adopted {
        AdoptedContainer::Running(running) => format!("{}=alive:{}", running.id, running.pid),
        AdoptedContainer::Ended(ended) => format!("{}={:?}", ended.id, ended.exit),
        AdoptedContainer::Unmanaged(unmanaged) => format!("unmanaged:{}", unmanaged.pid),
    };
    let mut all: Vec<String> = all.into_iter().map(one).collect();
    all.sort();
    all.join(" ")
}

fn kind(error: &Error) -> String {
    let text = format!("{error:?}");
    text.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default().to_owned()
}

/// Returns the error number of the kernel from anywhere in the chain, or 0.
fn errno(error: &Error) -> i32 {
    if let Error::Step { failure, .. } | Error::Enter { failure, .. } = error {
        return failure.errno.unwrap_or(0);
    }
    let mut next = error.source();
    while let Some(source) = next {
        if let Some(number) = source.downcast_ref::<std::io::Error>().and_then(std::io::Error::raw_os_error) {
            return number;
        }
        next = source.source();
    }
    0
}

/// Returns the error and its causes in one line.
fn chain(error: &Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(source) = next {
        text.push_str(": ");
        text.push_str(&source.to_string());
        next = source.source();
    }
    text.replace('\n', " ")
}
