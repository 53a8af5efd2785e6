//! `create`, `start` and `run`.

use std::fs;
use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use oci_spec::runtime::{ContainerState, LinuxNamespace, Spec};
use rustix::event::{PollFd, PollFlags, poll};

use super::{control, wait};
use crate::launch::wire::StepFailure;
use crate::oci::SealedExecutable;
use crate::oci::cgroup::ContainerCgroups;
use crate::oci::config::{self, Bundle};
use crate::oci::create::{self, ConsoleReceiver, FirstProcess, LaunchInputs};
use crate::oci::helper_thread::HelperThread;
use crate::oci::network::Network;
use crate::oci::plan::{self, CreateFlags, stage};
use crate::oci::state::{self, StateFiles, StateRecord};
use crate::oci::{OciError, describe, hooks};

#[derive(Debug, Clone, Default)]
pub struct CreateOptions {
    pub bundle: PathBuf,
    /// Socket that receives the terminal.
    pub console_socket: Option<PathBuf>,
    /// File for the id of the first process.
    pub pid_file: Option<PathBuf>,
    /// Number of descriptors after standard error that the program inherits.
    pub preserve_fds: u32,
    /// `run` returns when the program has started.
    pub detach: bool,
}

struct CreatedContainer {
    live: FirstProcess,
    files: StateFiles,
    record: StateRecord,
    spec: Spec,
}

/// Sets up a container whose program waits for [`start`]. `sealed` is closed before that.
pub fn create(
    root: &Path,
    id: &str,
    options: &CreateOptions,
    sealed: Option<SealedExecutable>,
    warn: &mut dyn FnMut(OciError),
) -> Result<(), OciError> {
    let (bundle, early) = load(options, sealed)?;
    let console = console_of(&bundle.spec, options)?;
    begin(root, id, options, bundle, CreateContext { awaits_start: true, console, early }, warn).map(drop)
}

/// Starts the program of a created container.
pub fn start(root: &Path, id: &str) -> Result<(), OciError> {
    let files = StateFiles::open(root, id)?;
    let record = files.whole("start")?;
    let status = files.status(&record);
    if status != ContainerState::Created {
        return Err(OciError::Status { what: "start", id: id.to_owned(), status: status.to_string() });
    }
    let spec = files.config()?;
    let fifo = files.start();
    let opened = fs::OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(&fifo);
    let mut opened = opened.map_err(OciError::file("open", &fifo))?;
    opened.write_all(b"s").map_err(OciError::file("write", &fifo))?;
    fs::remove_file(&fifo).map_err(OciError::file("remove", &fifo))?;
    await_close(&opened.into())?;
    if let Some(error) = outcome(&files, &record, &spec)? {
        return Err(error);
    }
    after_start(&spec, &record).or_else(|failed| control::end(&record).and(Err(failed)))
}

/// Creates and starts a container, waits for its program and deletes it. Returns the exit code, or 128 + N for signal N.
pub fn run(
    root: &Path,
    id: &str,
    options: &CreateOptions,
    sealed: Option<SealedExecutable>,
    warn: &mut dyn FnMut(OciError),
) -> Result<i32, OciError> {
    let (bundle, early) = load(options, sealed)?;
    let terminal = bundle.spec.process().as_ref().and_then(|p| p.terminal()).unwrap_or(false);
    let relayed = terminal && options.console_socket.is_none() && !options.detach;
    let (console, ours) = match relayed {
        true => {
            let (theirs, ours) = wait::pair()?;
            (Some(ConsoleReceiver::Pair(theirs)), Some(ours))
        }
        false => (console_of(&bundle.spec, options)?, None),
    };
    let signals = if options.detach { None } else { Some(wait::Signals::take()?) };
    let mut begun = begin(root, id, options, bundle, CreateContext { awaits_start: false, console, early }, warn)?;
    // A poststop hook may need the mounts to be gone.
    let hooks = begun.spec.hooks().as_ref().and_then(|hooks| hooks.poststop().as_ref());
    if hooks.is_none_or(Vec::is_empty) {
        begun.live.keep_mounts();
    }
    let started = begun.live.await_execution().and_then(|()| after_start(&begun.spec, &begun.record));
    if let Err(error) = started {
        begun.live.kill();
        control::clear(&begun.files, &begun.record, Some(&begun.spec), warn)?;
        return Err(error);
    }
    let Some(signals) = signals else { return Ok(0) };
    let code = wait::foreground(&begun.live, &signals, ours)?;
    let _going = begun.live.let_go_of_mounts();
    control::clear(&begun.files, &begun.record, Some(&begun.spec), warn)?;
    Ok(code)
}

fn load(options: &CreateOptions, sealed: Option<SealedExecutable>) -> Result<(Bundle, EarlyWork), OciError> {
    wait::check_preserved(options.preserve_fds)?;
    let config = config::UncheckedConfig::open(&options.bundle)?;
    let early = EarlyWork::begin(&config.namespaces(), sealed)?;
    Ok((config.check()?, early))
}

/// Slow system calls that start before the configuration is validated.
struct EarlyWork {
    network: Option<(Network, OwnedFd)>,
    before: Option<HelperThread>,
}

impl EarlyWork {
    fn begin(namespaces: &[LinuxNamespace], sealed: Option<SealedExecutable>) -> Result<Self, OciError> {
        let apart = plan::network_apart(namespaces);
        // The thread that creates the network also closes the sealed executable.
        let (with_network, alone) = if apart { (sealed, None) } else { (None, sealed) };
        let network = apart.then(|| Network::begin(with_network.map(SealedExecutable::into_fd))).transpose()?;
        Ok(Self { network, before: alone.and_then(SealedExecutable::close) })
    }
}

fn console_of<'a>(spec: &Spec, options: &'a CreateOptions) -> Result<Option<ConsoleReceiver<'a>>, OciError> {
    let terminal = spec.process().as_ref().and_then(|process| process.terminal()).unwrap_or(false);
    wait::console(terminal, options.console_socket.as_deref())
}

struct CreateContext<'a> {
    awaits_start: bool,
    console: Option<ConsoleReceiver<'a>>,
    early: EarlyWork,
}

/// Creates a container. Undoes everything after a failure.
fn begin(
    root: &Path,
    id: &str,
    options: &CreateOptions,
    bundle: Bundle,
    asking: CreateContext<'_>,
    warn: &mut dyn FnMut(OciError),
) -> Result<CreatedContainer, OciError> {
    let files = StateFiles::make(root, id)?;
    let begun = set_up(id, options, &bundle, asking, &files);
    match begun {
        Ok((live, record)) => Ok(CreatedContainer { live, files, record, spec: bundle.spec }),
        Err(error) => {
            let removed = files.remove();
            let annotations = bundle.spec.annotations().clone().unwrap_or_default();
            let record = StateRecord { bundle: bundle.folder, annotations, ..control::unrecorded(id) };
            control::run_poststop(&record, &bundle.spec, warn);
            match removed {
                Ok(()) => Err(error),
                Err(undo) => Err(with(error, &undo)),
            }
        }
    }
}

/// Adds a failed clean-up to an error.
fn with(error: OciError, undo: &OciError) -> OciError {
    let failure = match error {
        OciError::Step(failure) => failure,
        other => {
            StepFailure { step: "create the container".to_owned(), cause: other.to_string(), errno: None, undo: None }
        }
    };
    OciError::Step(StepFailure { undo: Some(undo.to_string()), ..failure })
}

fn set_up(
    id: &str,
    options: &CreateOptions,
    bundle: &Bundle,
    CreateContext { awaits_start, console, early: EarlyWork { network, before } }: CreateContext<'_>,
    files: &StateFiles,
) -> Result<(FirstProcess, StateRecord), OciError> {
    let linux = bundle.spec.linux().as_ref().ok_or_else(|| OciError::refused("linux", "is missing"))?;
    let (groups, writes) = ContainerCgroups::plan(id, linux)?;
    let requested = CreateFlags { awaits_start, preserved: options.preserve_fds };
    let plan = plan::plan(bundle, &requested, &groups.host())?;
    let rootfs = bundle.folder.join(bundle.spec.root().as_ref().map_or(Path::new(""), |root| root.path()));
    let later = awaits_start.then(|| (files.start(), files.outcome()));
    let inputs = LaunchInputs { console, later, network, before, rootfs: &rootfs };
    let mut live = create::clone_first_process(plan, inputs)?;
    // The container mounts file systems meanwhile.
    if let Err(error) = live.settle().and_then(|()| groups.make(&writes)) {
        return Err(live.abort(error));
    }
    match guide(id, options, bundle, &groups, files, &rootfs, &mut live) {
        Ok(record) => Ok((live, record)),
        Err(error) => {
            let error = live.abort(error);
            Err(match groups.remove() {
                Ok(()) => error,
                Err(undo) => with(error, &undo),
            })
        }
    }
}

/// Guides the first process through its stages, until only waiting and executing are left.
fn guide(
    id: &str,
    options: &CreateOptions,
    bundle: &Bundle,
    groups: &ContainerCgroups,
    files: &StateFiles,
    rootfs: &Path,
    live: &mut FirstProcess,
) -> Result<StateRecord, OciError> {
    let hooks = bundle.spec.hooks().as_ref();
    let mut record = record(id, bundle, groups, rootfs, live.pid)?;
    let state = |record: &StateRecord, status| control::specified(record, status);
    live.write_states([&state(&record, ContainerState::Creating), &state(&record, ContainerState::Created)])?;
    live.join(groups)?;
    files.keep_config(&bundle.text)?;
    if let Some(hooks) = hooks.filter(|_| live.has_host_hooks()) {
        live.await_stage(stage::MOUNTED)?;
        files.write(&record)?;
        let creating = state(&record, ContainerState::Creating);
        hooks::run("prestart", hooks.prestart().as_ref(), &creating)?;
        hooks::run("createRuntime", hooks.create_runtime().as_ref(), &creating)?;
        live.release_stage(stage::MOUNTED);
    }
    live.await_stage(stage::READY)?;
    live.await_network()?;
    record.creating = false;
    files.write(&record)?;
    write_pid(options.pid_file.as_deref(), live.pid)?;
    Ok(record)
}

fn record(
    id: &str,
    bundle: &Bundle,
    groups: &ContainerCgroups,
    rootfs: &Path,
    pid: u32,
) -> Result<StateRecord, OciError> {
    let (pid_started, _) =
        state::process(pid).map_err(OciError::kernel("read the status of the container's first process"))?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(StateRecord {
        id: id.to_owned(),
        bundle: bundle.folder.clone(),
        rootfs: rootfs.to_owned(),
        pid,
        pid_started,
        created_unix_ms: now.as_millis() as u64,
        owner: rustix::process::getuid().as_raw(),
        annotations: bundle.spec.annotations().clone().unwrap_or_default(),
        groups: groups.clone(),
        creating: true,
    })
}

/// Writes the file atomically, because callers read it as soon as it exists.
pub(super) fn write_pid(path: Option<&Path>, pid: u32) -> Result<(), OciError> {
    let Some(path) = path else { return Ok(()) };
    let mut next = path.as_os_str().to_owned();
    next.push(".next");
    let written = fs::write(&next, pid.to_string()).and_then(|()| fs::rename(&next, path));
    written.map_err(OciError::file("write", path))
}

/// Waits until the child closes its end of the fifo, by executing the program or by exiting.
fn await_close(fifo: &OwnedFd) -> Result<(), OciError> {
    let mut look = [PollFd::from_borrowed_fd(fifo.as_fd(), PollFlags::ERR)];
    loop {
        match poll(&mut look, None) {
            Ok(_) => return Ok(()),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(OciError::kernel("wait for the program's execution")(error.into())),
        }
    }
}

/// Reads the error of a step that failed after `create` had exited.
fn outcome(files: &StateFiles, record: &StateRecord, spec: &Spec) -> Result<Option<OciError>, OciError> {
    let path = files.outcome();
    let report = fs::read(&path).map_err(OciError::file("read", &path))?;
    let mut numbers = report.as_chunks().0.iter().copied().map(i32::from_ne_bytes);
    let (Some(number), Some(errno), Some(status)) = (numbers.next(), numbers.next(), numbers.next()) else {
        return Ok(None);
    };
    let bundle = Bundle { folder: record.bundle.clone(), spec: spec.clone(), text: Vec::new() };
    let requested = CreateFlags { awaits_start: true, preserved: 0 };
    let plan = plan::plan(&bundle, &requested, &record.groups.host())?.steps;
    let number = usize::try_from(number).unwrap_or(usize::MAX);
    let cause = describe::cause(&plan, true, number, errno, status);
    let step = describe::numbered(&plan, true, number);
    Ok(Some(OciError::Step(StepFailure { step, cause, errno: Some(errno), undo: None })))
}

/// Runs the `poststart` hooks. The caller stops the container if one fails.
fn after_start(spec: &Spec, record: &StateRecord) -> Result<(), OciError> {
    let hooks = spec.hooks().as_ref().and_then(|hooks| hooks.poststart().as_ref());
    hooks::run("poststart", hooks, &control::specified(record, ContainerState::Running))
}
