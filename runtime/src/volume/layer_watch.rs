//! Finds the first file that a container has written into its stored layer, and says when to search again.

use std::ffi::OsStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use super::MountedLayer;
use super::populate::path_of;
use super::stored_layer::PROVIDED;
use crate::steps::ETC_FILES;

/// A layer with more entries counts as written. This also limits its watches.
const MAX_ENTRIES: usize = 1_000;

/// It is readable when a watched folder has got an entry. A watch fires once, and keeps no layer mounted.
pub struct LayerWatcher(OwnedFd);

pub type WatchId = i32;

pub enum LayerSearch {
    Found(PathBuf),
    /// A later file fires one of these watches.
    Watched(Vec<WatchId>),
}

impl LayerWatcher {
    pub fn new() -> io::Result<Self> {
        Ok(Self(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?))
    }

    /// `is_skipped` gets the paths that the container sees. Follows no link, because this runs as the host's root.
    pub fn search(&self, layer: &MountedLayer, is_skipped: impl Fn(&str) -> bool) -> io::Result<LayerSearch> {
        let mount = layer.mount()?;
        let (mut folders, mut watches, mut entries) = (vec![PathBuf::new()], Vec::new(), 0);
        while let Some(folder) = folders.pop() {
            let (flags, within) =
                (OFlags::DIRECTORY | OFlags::CLOEXEC, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS);
            let opened =
                match rustix::fs::openat2(&mount, Path::new("upper").join(&folder), flags, Mode::empty(), within) {
                    // The watch of the folder above has seen what took its place.
                    Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) if !watches.is_empty() => continue,
                    opened => opened?,
                };
            let events = WatchFlags::CREATE | WatchFlags::MOVED_TO | WatchFlags::ONESHOT;
            watches.push(inotify::add_watch(&self.0, path_of(&opened), events)?);

            for entry in Dir::new(opened)? {
                let entry = entry?;
                let relative = folder.join(OsStr::from_bytes(entry.file_name().to_bytes()));
                let path = Path::new("/").join(&relative);
                if [c".", c".."].contains(&entry.file_name())
                    || is_of_launch(&relative)
                    || is_skipped(&path.to_string_lossy())
                {
                    continue;
                }
                entries += 1;
                match entry.file_type() {
                    _ if entries > MAX_ENTRIES => return Ok(LayerSearch::Found(path)),
                    FileType::Directory => folders.push(relative),
                    FileType::Socket | FileType::Fifo => {}
                    _ => return Ok(LayerSearch::Found(path)),
                }
            }
        }
        Ok(LayerSearch::Watched(watches))
    }

    /// Returns the watches that have fired or ended, or `None` if the kernel has dropped some of these events.
    ///
    /// Fails with [`io::ErrorKind::WouldBlock`] if there are none.
    pub fn fired(&self) -> io::Result<Option<Vec<WatchId>>> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let (mut reader, mut fired) = (inotify::Reader::new(&self.0, &mut buffer), Vec::new());
        while fired.is_empty() || !reader.is_buffer_empty() {
            let event = reader.next()?;
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                return Ok(None);
            }
            fired.push(event.wd());
        }
        Ok(Some(fired))
    }
}

impl AsRawFd for LayerWatcher {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

fn is_of_launch(path: &Path) -> bool {
    let is_in_etc = |name: &Path| ETC_FILES.iter().any(|file| file.to_bytes() == name.as_os_str().as_bytes());
    PROVIDED.iter().any(|name| path == Path::new(name)) || path.strip_prefix("etc").is_ok_and(is_in_etc)
}
