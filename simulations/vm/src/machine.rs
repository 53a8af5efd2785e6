//! Runs a virtual machine until an expected word appears on its console.

use std::fs::OpenOptions;
use std::io::{self, BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

/// Buffered console lines. The guest blocks when the buffer is full.
const LINES_AHEAD: usize = 256;

/// Console lines that an error message contains.
const LAST_LINES: usize = 40;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot write the machine's initramfs")]
    Prepare(#[source] io::Error),
    #[error("cannot start {}", program.display())]
    Start {
        program: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the machine ended before it printed `{word}`; its last output:\n{last}")]
    Ended { word: String, last: String },
    #[error("the machine did not print `{word}` within {} s; its last output:\n{last}", limit.as_secs())]
    Silent { word: String, limit: Duration, last: String },
}

/// How the guest's instructions are executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acceleration {
    /// Directly by the processor, through `/dev/kvm`.
    Kvm,
    /// By qemu's translation, about ten times slower.
    Software,
}

impl Acceleration {
    /// Returns KVM when this process may use it. Guests may still fail to run.
    pub fn offered() -> Self {
        match OpenOptions::new().read(true).write(true).open("/dev/kvm") {
            Ok(_) => Self::Kvm,
            Err(_) => Self::Software,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Kvm => "KVM",
            Self::Software => "emulated in software",
        }
    }

    /// One thread for all emulated processors. With a thread for each, one may keep executing translated code that
    /// another one's kernel has changed. Seen with qemu 7.2 and Linux 6.1 at a removed breakpoint.
    fn argument(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Software => "tcg,thread=single",
        }
    }
}

/// The emulated hardware, which must suit the qemu program and the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hardware {
    X86,
    /// With the processor core of AWS Graviton2 and Ampere Altra.
    Arm,
}

#[derive(Debug, Clone)]
pub struct Machine {
    pub hardware: Hardware,
    pub qemu: PathBuf,
    pub kernel: PathBuf,
    /// A finished [`crate::Initramfs`].
    pub initramfs: Vec<u8>,
    pub acceleration: Acceleration,
    /// In MiB.
    pub memory_mib: u32,
    /// Number of processors.
    pub cpus: u32,
    /// More kernel parameters, and arguments of the first process after `--`.
    pub command_line: String,
}

#[derive(Debug, Clone)]
pub struct ConsoleOutput {
    /// Time from qemu's start until the expected word.
    pub after: Duration,
    /// The console output so far.
    pub console: Vec<String>,
}

impl Machine {
    /// Starts the machine, waits until a console line contains `word`, and kills it.
    pub fn run(&self, word: &str, limit: Duration) -> Result<ConsoleOutput, Error> {
        let mut initramfs = tempfile::NamedTempFile::new().map_err(Error::Prepare)?;
        initramfs.write_all(&self.initramfs).map_err(Error::Prepare)?;
        let mut command = self.command();
        command.arg("-initrd").arg(initramfs.path());
        let began = Instant::now();
        let child = command.spawn().map_err(|source| Error::Start { program: self.qemu.clone(), source })?;
        let mut guest = Guest::new(child);
        wait_for(&mut guest, word, began, limit)
    }

    fn command(&self) -> Command {
        let (model, console): (&[&str], _) = match self.hardware {
            Hardware::X86 => (&["-machine", "q35"], "ttyS0"),
            Hardware::Arm => (&["-machine", "virt", "-cpu", "neoverse-n1"], "ttyAMA0"),
        };
        let append = format!("console={console} quiet panic=-1 {}", self.command_line);
        let (memory, cpus) = (self.memory_mib.to_string(), self.cpus.to_string());
        let mut command = Command::new(&self.qemu);
        command.args(model).args(["-accel", self.acceleration.argument(), "-m", &memory, "-smp", &cpus]);
        command.args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot", "-serial", "stdio"]);
        command.arg("-kernel").arg(&self.kernel).args(["-append", &append]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

/// Kills qemu when dropped.
struct Guest {
    child: Child,
    lines: Receiver<String>,
}

impl Guest {
    fn new(mut child: Child) -> Self {
        let (tell, lines) = sync_channel(LINES_AHEAD);
        let streams: [Option<Box<dyn io::Read + Send>>; 2] =
            [child.stdout.take().map(|out| Box::new(out) as _), child.stderr.take().map(|out| Box::new(out) as _)];
        for stream in streams.into_iter().flatten() {
            let tell = tell.clone();
            std::thread::spawn(move || {
                let mut lines = BufReader::new(stream).split(b'\n').map_while(Result::ok);
                // The receiver is gone when the word was found.
                lines.try_for_each(|line| tell.send(String::from_utf8_lossy(&line).trim_end().to_owned()))
            });
        }
        Self { child, lines }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // Killing fails when qemu has ended already. It must be waited for in any case.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn wait_for(guest: &mut Guest, word: &str, began: Instant, limit: Duration) -> Result<ConsoleOutput, Error> {
    let mut console = Vec::new();
    loop {
        let left = limit.saturating_sub(began.elapsed());
        match guest.lines.recv_timeout(left) {
            Ok(line) => {
                let printed = line.contains(word);
                console.push(line);
                if printed {
                    return Ok(ConsoleOutput { after: began.elapsed(), console });
                }
            }
            Err(RecvTimeoutError::Timeout) => {
                return Err(Error::Silent { word: word.to_owned(), limit, last: last(&console) });
            }
            Err(RecvTimeoutError::Disconnected) => {
                return Err(Error::Ended { word: word.to_owned(), last: last(&console) });
            }
        }
    }
}

fn last(console: &[String]) -> String {
    console[console.len().saturating_sub(LAST_LINES)..].join("\n")
}
