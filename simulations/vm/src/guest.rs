//! A Linux guest with busybox, kernel modules, cgroup v2 only, a file system in memory at `/tmp`, and programs of this
//! machine with their libraries, or programs for Arm. It runs one script.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::find::{ARM_ROOT, for_arm};
use crate::{
    Acceleration, ConsoleOutput, Error, GuestKernel, Hardware, Initramfs, Machine, Missing, arm_program, modules, qemu,
};

/// Modules that containers need, unless they are built in. `brd` is the disk in memory.
const MODULES: [&str; 36] = [
    "overlay",
    "veth",
    "bridge",
    "dummy",
    "tun",
    "fuse",
    "loop",
    "inet_diag",
    "tcp_diag",
    "unix_diag",
    "nf_tables",
    "nf_conntrack",
    "nf_conntrack_netlink",
    "nf_nat",
    "nft_chain_nat",
    "nft_masq",
    "nft_nat",
    "nft_ct",
    "nft_reject",
    "nft_reject_inet",
    "nft_redir",
    "nft_limit",
    "nft_log",
    "nf_log_syslog",
    "nft_fib",
    "nft_fib_inet",
    "nft_compat",
    "xt_conntrack",
    "xt_MASQUERADE",
    "xt_addrtype",
    "xt_comment",
    "xt_mark",
    "xt_tcpudp",
    "ip_tables",
    "iptable_nat",
    "sch_fq_codel",
];
const DISK: &str = "brd";

const INIT: &str = include_str!("init.sh");
/// [`INIT`] prints this before the exit code.
const END: &str = "the script has ended with ";

/// Builds the initramfs.
#[derive(Debug)]
pub struct Guest {
    hardware: Hardware,
    qemu: PathBuf,
    kernel: PathBuf,
    initramfs: Initramfs,
    packed: BTreeSet<PathBuf>,
}

/// The result of a script.
#[derive(Debug)]
pub struct GuestRun {
    pub code: i32,
    /// The console output.
    pub printed: ConsoleOutput,
}

#[derive(Debug, thiserror::Error)]
pub enum PackError {
    #[error(transparent)]
    Missing(#[from] Missing),
    #[error("cannot copy {} into the guest", path.display())]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl Guest {
    pub fn new(kernel: GuestKernel) -> Result<Self, PackError> {
        Self::with_busybox(Hardware::X86, (qemu()?, kernel.image()?), &busybox().ok_or(Missing::Busybox)?)
    }

    /// Returns an Arm guest. It has all libraries of its Debian packages, because `ldd` cannot read its programs.
    pub fn arm() -> Result<Self, PackError> {
        let mut guest = Self::with_busybox(Hardware::Arm, for_arm()?, &arm_program("busybox")?)?;
        // The packages use both /lib and /usr/lib, which are one folder on an installed system.
        for folder in ["lib", "lib/aarch64-linux-gnu"] {
            let sources = [Path::new(ARM_ROOT).join(folder), Path::new(ARM_ROOT).join("usr").join(folder)];
            for source in sources.iter().filter(|source| source.exists()) {
                guest.pack_libraries(source, folder).map_err(unreadable(source))?;
            }
        }
        Ok(guest)
    }

    fn pack_libraries(&mut self, source: &Path, folder: &str) -> io::Result<()> {
        for entry in fs::read_dir(source)? {
            let entry = entry?;
            let path = format!("{folder}/{}", entry.file_name().display());
            if entry.file_type()?.is_symlink() {
                let target = fs::read_link(entry.path())?;
                self.initramfs = std::mem::take(&mut self.initramfs).link(&path, &target.to_string_lossy());
            } else if entry.file_type()?.is_file() {
                self.pack(path.into(), &fs::read(entry.path())?);
            }
        }
        Ok(())
    }

    fn with_busybox(hardware: Hardware, (qemu, kernel): (PathBuf, PathBuf), busybox: &Path) -> Result<Self, PackError> {
        let busybox = fs::read(busybox).map_err(unreadable(busybox))?;
        let mut initramfs = Initramfs::new();
        for (folder, mode) in [
            ("mnt", 0o755),
            ("proc", 0o555),
            ("sys", 0o555),
            ("tmp", 0o755),
            ("root", 0o700),
            ("var/lib", 0o755),
            ("var/run", 0o755),
        ] {
            initramfs = initramfs.folder(folder, mode);
        }
        initramfs = initramfs.file("init", 0o755, INIT.as_bytes()).file("bin/busybox", 0o755, &busybox);
        initramfs = initramfs.file("etc/passwd", 0o644, b"root:x:0:0:root:/root:/bin/sh\n");
        initramfs = initramfs.file("etc/group", 0o644, b"root:x:0:\n");
        let guest = Self { hardware, qemu, kernel, initramfs, packed: BTreeSet::new() };
        guest.with_modules()
    }

    fn with_modules(mut self) -> Result<Self, PackError> {
        let folder = modules_of(&self.kernel);
        let found = |wanted: &[&str]| modules::in_order(&folder, wanted).map_err(unreadable(&folder));
        let order = found(&MODULES)?;
        let names: String = order.iter().map(|(name, _)| format!("{name}\n")).collect();
        self.initramfs = self.initramfs.file("lib/m/order", 0o644, names.as_bytes());
        for (name, content) in order.iter().chain(&found(&[DISK])?) {
            self.initramfs = self.initramfs.file(&format!("lib/m/{name}.ko"), 0o644, content);
        }
        Ok(self)
    }

    /// Adds a program without its debug symbols and the libraries it needs, at the same paths.
    pub fn program(mut self, path: &Path) -> Result<Self, PackError> {
        if self.hardware == Hardware::Arm {
            let content = fs::read(path).map_err(unreadable(path))?;
            // Debian's programs come before busybox's tools of the same name there.
            let is_tool = path.starts_with(ARM_ROOT);
            let tool = path.file_name().filter(|_| is_tool).map(|name| Path::new("/usr/sbin").join(name));
            return Ok(self.file(tool.as_deref().unwrap_or(path), 0o755, &content));
        }
        for library in libraries(path).map_err(unreadable(path))? {
            let content = fs::read(&library).map_err(unreadable(&library))?;
            self.pack(library, &content);
        }
        let content = stripped(path).map_err(unreadable(path))?;
        self.pack(path.to_owned(), &content);
        Ok(self)
    }

    pub fn file(mut self, path: &Path, mode: u32, content: &[u8]) -> Self {
        if self.packed.insert(path.to_owned()) {
            self.initramfs = self.initramfs.file(&relative(path), mode, content);
        }
        self
    }

    fn pack(&mut self, path: PathBuf, content: &[u8]) {
        if self.packed.insert(path.clone()) {
            self.initramfs = std::mem::take(&mut self.initramfs).file(&relative(&path), 0o755, content);
        }
    }

    /// Boots the guest, runs `script` as root with busybox's shell and waits for its end.
    pub fn run(self, script: &str, limit: Duration) -> Result<GuestRun, Error> {
        let Self { hardware, qemu, kernel, initramfs, .. } = self;
        let initramfs = initramfs.file("run/script", 0o644, script.as_bytes()).finish();
        let acceleration = Acceleration::Software;
        let command_line = "cgroup_no_v1=all random.trust_cpu=on mitigations=off nokaslr tsc=reliable".to_owned();
        let machine =
            Machine { hardware, qemu, kernel, initramfs, acceleration, memory_mib: 1536, cpus: 2, command_line };
        let printed = machine.run(END, limit)?;
        let last = printed.console.last().map_or("", String::as_str);
        let code = last.rsplit(END).next().and_then(|code| code.trim().parse().ok()).unwrap_or(-1);
        Ok(GuestRun { code, printed })
    }
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> PackError {
    move |source| PackError::File { path: path.to_owned(), source }
}

fn relative(path: &Path) -> String {
    path.to_string_lossy().trim_start_matches('/').to_owned()
}

/// Returns `X/lib/modules/VERSION` for `X/boot/vmlinuz-VERSION`.
fn modules_of(kernel: &Path) -> PathBuf {
    let name = kernel.file_name().unwrap_or_default().to_string_lossy();
    kernel.with_file_name("../lib/modules").join(name.trim_start_matches("vmlinuz-"))
}

/// Returns a static busybox.
fn busybox() -> Option<PathBuf> {
    let places = ["/bin/busybox", "/usr/bin/busybox"].into_iter().map(PathBuf::from);
    places.into_iter().find(|path| path.is_file() && libraries(path).is_ok_and(|needed| needed.is_empty()))
}

/// Parses the libraries from the dynamic loader's output: ` => /path (`, or `/path (` for the loader itself.
fn libraries(program: &Path) -> io::Result<Vec<PathBuf>> {
    let reported = Command::new("ldd").arg(program).output()?;
    let text = String::from_utf8_lossy(&reported.stdout);
    let paths = text.lines().filter_map(|line| {
        let path = line.rsplit("=> ").next()?.trim().split(" (").next()?;
        path.starts_with('/').then(|| PathBuf::from(path))
    });
    Ok(paths.collect())
}

/// Without `strip` the program is copied as it is.
fn stripped(program: &Path) -> io::Result<Vec<u8>> {
    let small = tempfile::NamedTempFile::new()?;
    let done = Command::new("strip").arg("--strip-debug").arg("-o").arg(small.path()).arg(program).status();
    let from = if done.is_ok_and(|status| status.success()) { small.path() } else { program };
    fs::read(from)
}
