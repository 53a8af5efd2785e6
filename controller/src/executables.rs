//! The executables that this controller offers to new servers: its own, and those that an admin has installed for other architectures.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellows_registry::blocking;
use bellows_types::Architecture;
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use crate::state_dir::EXECUTABLES;

/// Stays readable after an upgrade has replaced the file.
const OWN_EXECUTABLE: &str = "/proc/self/exe";
/// Further servers are told to retry. This bounds the memory of downloads, and their share of the threads that answer operators.
const MAX_DOWNLOADS: usize = 8;
const ELF_HEADER_BYTES: usize = 64;
const CHUNK_BYTES: u64 = 128 << 10;
/// The end of what `--version` prints in the client-only build. Every such build has this text among its data.
///
/// It is reversed, or the full executable would have it too. Full executables need no marker, so those of 0.4 stay usable.
const REVERSED_CLIENT_MARKER: &[u8] = b")ylno tneilc( ";

#[derive(Clone, Copy)]
pub(crate) struct ServerArchitecture {
    /// As in OCI images.
    pub(crate) name: &'static str,
    /// As `uname -m` prints it.
    pub(crate) machine: &'static str,
    /// `e_machine` in an ELF header.
    elf_machine: u16,
}

const ARCHITECTURES: [ServerArchitecture; 2] = [
    ServerArchitecture { name: Architecture::Amd64.name(), machine: "x86_64", elf_machine: 62 },
    ServerArchitecture { name: Architecture::Arm64.name(), machine: "aarch64", elf_machine: 183 },
];

/// An open file, so that a download is not disturbed when the path is replaced.
pub(crate) struct NodeExecutable {
    pub(crate) file: File,
    pub(crate) sha256: String,
    pub(crate) metadata: Metadata,
}

pub(crate) struct ExecutableOffer {
    pub(crate) architecture: ServerArchitecture,
    /// The error tells the admin what to install.
    pub(crate) executable: Result<Arc<NodeExecutable>, String>,
}

pub(crate) struct NodeExecutables {
    state: PathBuf,
    /// The result of the last look at the files. A file is hashed on first use, and again only after a change.
    known: Arc<Mutex<Vec<ExecutableOffer>>>,
    downloads: Arc<Semaphore>,
}

impl NodeExecutables {
    pub(crate) fn new(state: &Path) -> Self {
        // Messages show the path on other servers.
        let state = std::path::absolute(state).unwrap_or_else(|_| state.to_owned());
        Self { state, known: Arc::default(), downloads: Arc::new(Semaphore::new(MAX_DOWNLOADS)) }
    }

    /// Returns `None` while too many downloads are under way.
    pub(crate) fn download_slot(&self) -> Option<OwnedSemaphorePermit> {
        self.downloads.clone().try_acquire_owned().ok()
    }

    pub(crate) fn state_folder(&self) -> &Path {
        &self.state
    }

    /// Returns one offer for each architecture.
    pub(crate) async fn offers(&self) -> Vec<ExecutableOffer> {
        // Callers wait here, and not on blocking threads, while the first one hashes.
        let mut known = self.known.clone().lock_owned().await;
        let folder = self.state.join(EXECUTABLES);
        blocking(move || {
            *known = ARCHITECTURES.iter().map(|architecture| offer(&folder, *architecture, &known)).collect();
            known.iter().map(|offer| ExecutableOffer { executable: offer.executable.clone(), ..*offer }).collect()
        })
        .await
    }
}

fn offer(folder: &Path, architecture: ServerArchitecture, known: &[ExecutableOffer]) -> ExecutableOffer {
    let name = architecture.name;
    let is_own = name == Architecture::CURRENT.name();
    let path = if is_own { PathBuf::from(OWN_EXECUTABLE) } else { folder.join(format!("bellows-{name}")) };
    let before = known.iter().find(|offer| offer.architecture.name == name);
    let executable = open(&path, architecture, before.and_then(|offer| offer.executable.as_ref().ok()));
    let executable = executable.map_err(|error| {
        let path = path.display();
        match error.kind() {
            _ if is_own => format!("the leader cannot read its own executable: {error}"),
            io::ErrorKind::NotFound => {
                format!("the leader has no executable for {name}; copy Bellows for {name} to {path} on each controller")
            }
            _ => format!("the leader cannot use {path}: {error}; replace it with the full executable for {name}"),
        }
    });
    ExecutableOffer { architecture, executable }
}

fn open(
    path: &Path,
    architecture: ServerArchitecture,
    before: Option<&Arc<NodeExecutable>>,
) -> io::Result<Arc<NodeExecutable>> {
    let mut file = File::open(path)?;
    let metadata = file.metadata()?;
    let version = |file: &Metadata| (file.dev(), file.ino(), file.len(), file.ctime(), file.ctime_nsec());
    if let Some(before) = before.filter(|before| version(&before.metadata) == version(&metadata)) {
        return Ok(before.clone());
    }

    let mut header = [0; ELF_HEADER_BYTES];
    if metadata.len() >= ELF_HEADER_BYTES as u64 {
        file.read_exact(&mut header)?;
    }
    check_header(&header, metadata.len(), architecture).map_err(io::Error::other)?;
    let sha256 = hash_unless_client(header.as_slice().chain(&file))?;
    Ok(Arc::new(NodeExecutable { file, sha256, metadata }))
}

fn client_marker() -> Vec<u8> {
    // Without `black_box`, the optimiser may store the result in the executable.
    std::hint::black_box(REVERSED_CLIENT_MARKER).iter().rev().copied().collect()
}

/// Returns the SHA-256 of an executable. Fails for the client-only build.
fn hash_unless_client(mut content: impl Read) -> io::Result<String> {
    let marker = client_marker();
    let mut hasher = Sha256::new();
    let mut window = Vec::new();
    loop {
        let kept = window.len();
        if content.by_ref().take(CHUNK_BYTES).read_to_end(&mut window)? == 0 {
            return Ok(hex::encode(hasher.finalize()));
        }
        hasher.update(&window[kept..]);
        if memchr::memmem::find(&window, &marker).is_some() {
            return Err(io::Error::other("it is the client-only build, which has no agent"));
        }
        // The marker may begin in this chunk and end in the next.
        window.drain(..window.len().saturating_sub(marker.len()));
    }
}

/// Detects an archive, the executable of another architecture, and a copy that has not finished.
fn check_header(
    header: &[u8; ELF_HEADER_BYTES],
    bytes: u64,
    architecture: ServerArchitecture,
) -> Result<(), &'static str> {
    let number =
        |at: usize, size: usize| header[at..at + size].iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte));
    // The magic number, 64 bits, and little-endian.
    if !header.starts_with(b"\x7fELF\x02\x01") {
        return Err("it is not a Linux executable");
    }
    if number(18, 2) != u64::from(architecture.elf_machine) {
        return Err("it is built for another architecture");
    }
    // Linkers put the section headers at the end: `e_shoff`, `e_shentsize` and `e_shnum`.
    if number(40, 8).saturating_add(number(58, 2) * number(60, 2)) > bytes {
        return Err("it is incomplete");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_marker_is_found_at_the_border_of_chunks() {
        let chunk = CHUNK_BYTES as usize;
        for at in (chunk - 20..chunk + 2).chain([0, 2 * chunk]) {
            let content = [vec![0; at], client_marker()].concat();
            let error = hash_unless_client(content.as_slice()).expect_err("it has the marker");
            assert!(error.to_string().contains("client-only build"), "{at}: {error}");

            let without = &content[..content.len() - 1];
            assert_eq!(hash_unless_client(without).ok(), Some(hex::encode(Sha256::digest(without))), "{at}");
        }
    }
}
