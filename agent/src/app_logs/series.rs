//! The files of one log, named `KIND-START.log`. `START` is the position of a file's first byte in the log.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bellows_agent_core::Timestamp;
use bellows_agent_core::log_retention::{LogFile, LogLimits};
use bellows_image::files::{create_private_dir, remove_if_exists};
use tokio::sync::watch;

use super::unix_time;

/// A log without files begins at the time multiplied by this, which is more than it can grow. So positions also rise after a log was deleted.
const POSITIONS_PER_MS: u64 = 1 << 16;

#[derive(Clone)]
pub(crate) struct SeriesReader {
    pub(crate) folder: PathBuf,
    kind: &'static str,
    /// The oldest first. It closes when the node has no log of the app any more.
    pub(crate) files: watch::Receiver<Vec<LogFile>>,
}

pub(super) struct LogSeries {
    pub(super) reader: SeriesReader,
    files: watch::Sender<Vec<LogFile>>,
    /// When the last file was begun. Absent if nothing is appended to it, because it may end in the middle of a line.
    begun_at: Option<Timestamp>,
    end: Option<u64>,
}

impl SeriesReader {
    pub(super) fn path_of(&self, file: &LogFile) -> PathBuf {
        self.folder.join(format!("{}-{:020}.log", self.kind, file.start))
    }

    pub(crate) fn end(&self) -> u64 {
        self.files.borrow().last().map_or(0, LogFile::end)
    }
}

impl LogSeries {
    pub(super) fn open(folder: &Path, kind: &'static str) -> Self {
        let found = list_files(folder, kind).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(folder = %folder.display(), %error, "cannot list the files of a log; they are left alone");
            }
            Vec::new()
        });
        let end = found.last().map(LogFile::end);
        let (files, receiver) = watch::channel(found);
        Self { reader: SeriesReader { folder: folder.to_owned(), kind, files: receiver }, files, begun_at: None, end }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files.borrow().iter().map(|file| file.bytes).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.borrow().is_empty()
    }

    /// Appends all of the lines or none.
    pub(super) fn append(&mut self, lines: &[u8], limits: LogLimits, now: Timestamp) -> io::Result<()> {
        if lines.is_empty() {
            return Ok(());
        }
        let current = self.current_file(limits, now);
        let start = self.end.unwrap_or(now.0.saturating_mul(POSITIONS_PER_MS));
        let file = current.unwrap_or(LogFile { start, bytes: 0, last_write: now });
        if current.is_none() {
            create_private_dir(&self.reader.folder)?;
        }
        let path = self.reader.path_of(&file);
        let mut open = OpenOptions::new().append(true).create(true).mode(0o600).open(&path)?;
        if let Err(error) = open.write_all(lines) {
            if current.is_some() { open.set_len(file.bytes) } else { fs::remove_file(&path) }?;
            return Err(error);
        }
        let grown = LogFile { bytes: file.bytes + lines.len() as u64, last_write: now, ..file };
        self.begun_at = self.begun_at.filter(|_| current.is_some()).or(Some(now));
        self.end = Some(grown.end());
        self.files.send_modify(|files| {
            files.pop_if(|last| last.start == grown.start);
            files.push(grown);
        });
        Ok(())
    }

    /// Returns the file to append to. An operator may have deleted or emptied it to free the disk.
    fn current_file(&self, limits: LogLimits, now: Timestamp) -> Option<LogFile> {
        let (file, begun_at) = (*self.files.borrow().last()?, self.begun_at?);
        let is_unchanged = fs::metadata(self.reader.path_of(&file)).is_ok_and(|found| found.len() == file.bytes);
        (is_unchanged && !limits.is_file_complete(file.bytes, now - begun_at)).then_some(file)
    }

    pub(super) fn expired_files(&self, limits: LogLimits, now: Timestamp) -> Vec<LogFile> {
        let files = self.files.borrow();
        files[..limits.expired_files(&files, now)].to_vec()
    }

    /// Takes the result of [`Self::expired_files`].
    pub(super) fn delete(&mut self, expired: &[LogFile]) -> io::Result<()> {
        for file in expired {
            remove_if_exists(&self.reader.path_of(file))?;
            self.files.send_modify(|files| files.retain(|other| other.start != file.start));
        }
        Ok(())
    }
}

fn list_files(folder: &Path, kind: &str) -> io::Result<Vec<LogFile>> {
    let start_of = |name: &str| name.strip_prefix(kind)?.strip_prefix('-')?.strip_suffix(".log")?.parse::<u64>().ok();
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if let Some(start) = entry.file_name().to_str().and_then(start_of) {
            let metadata = entry.metadata()?;
            files.push(LogFile { start, bytes: metadata.len(), last_write: unix_time(metadata.modified()?) });
        }
    }
    files.sort_unstable_by_key(|file| file.start);
    Ok(files)
}
