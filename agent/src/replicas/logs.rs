//! Reads the log of a container. Its lines are `UNIX_MS STREAM TAG TEXT`; callers get the text, in chunks with their position.
//! inotify tells when a followed log grows.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::ReplicaId;
use bellows_runtime::ContainerId;
use bellows_runtime::handle::{Error, LogFiles, LogPart, LogReader};
use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::unix::AsyncFd;

use super::containers::ContainerRuntime;
use crate::calls::registered;
use crate::wire::convert::InvalidMessage;

/// Bytes read at a time, and so the largest chunk.
const CHUNK_BYTES: usize = 64 << 10;

/// How often a followed log is polled when no inotify instance is free (by default each user has 128).
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    #[error(
        "this node has no log of replica {0}: it has written nothing here, or its lines are past the limits of `logs` in its app file"
    )]
    Unknown(ReplicaId),
    #[error("replica {0} has no previous attempt: this is its first")]
    NoPrevious(ReplicaId),
    #[error("the log of attempt {attempt} of replica {replica} was deleted; the latest attempt is {latest}")]
    Deleted { replica: ReplicaId, attempt: u32, latest: u32 },
    #[error(transparent)]
    InvalidMessage(InvalidMessage),
    #[error("cannot find the log of container {id}")]
    Find {
        id: ContainerId,
        #[source]
        source: Box<Error>,
    },
    #[error("cannot read the log of container {id}")]
    Read {
        id: ContainerId,
        #[source]
        source: io::Error,
    },
    #[error("cannot read the log in {}", folder.display())]
    Search {
        folder: std::path::PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the pattern is not valid")]
    Pattern(#[from] regex::Error),
    #[error("the thread that reads the log ended early")]
    Interrupted,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum LogStart {
    /// A position of an earlier chunk; 0 is the first line.
    Position(u64),
    /// The last lines, by count.
    Tail(u32),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LogChunk {
    pub(crate) text: Vec<u8>,
    /// The position after it.
    pub(crate) position: u64,
    /// Bytes before it that were rotated away before they were read.
    pub(crate) rotated_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct AttemptLog {
    id: ContainerId,
    reader: LogReader,
    /// Earlier lines are skipped.
    since_unix_ms: u64,
}

impl AttemptLog {
    /// Returns `None` when the log was deleted. This and the other methods block.
    pub(crate) fn open(
        containers: &Arc<dyn ContainerRuntime>,
        id: ContainerId,
        start: LogStart,
        since_unix_ms: u64,
    ) -> Result<Option<(Self, LogGrowth)>, LogError> {
        let files = match containers.log(&id) {
            Ok(files) => files,
            Err(Error::NoSuchContainer(_)) => return Ok(None),
            Err(source) => return Err(LogError::Find { id, source: Box::new(source) }),
        };
        let growth = LogGrowth::watch(&files);
        let opened = match start {
            LogStart::Position(position) => LogReader::open(&files, position),
            LogStart::Tail(lines) => last_lines(&files, lines),
        };
        match opened {
            Ok(reader) => Ok(Some((Self { id, reader, since_unix_ms }, growth))),
            Err(source) => Err(LogError::Read { id, source }),
        }
    }

    /// Returns the next chunk, or `None` at the end of the log.
    pub(crate) fn next(&mut self) -> Result<Option<LogChunk>, LogError> {
        let read = self.reader.read(CHUNK_BYTES).map_err(|source| LogError::Read { id: self.id.clone(), source })?;
        let LogPart { lines, rotated_bytes } = read;
        if lines.is_empty() && rotated_bytes == 0 {
            return Ok(None);
        }
        let (text, position) = (text_of(&lines, self.since_unix_ms), self.reader.at());
        Ok(Some(LogChunk { text, position, rotated_bytes }))
    }
}

/// Reads the whole log to find where the last lines begin.
fn last_lines(files: &LogFiles, lines: u32) -> io::Result<LogReader> {
    let count = usize::try_from(lines).unwrap_or(usize::MAX);
    let mut reader = LogReader::open(files, 0)?;
    let mut line_starts: VecDeque<u64> = VecDeque::new();
    let mut line_ended = true;
    loop {
        let part = reader.read(CHUNK_BYTES)?;
        if part.lines.is_empty() && part.rotated_bytes == 0 {
            break;
        }
        let mut at = reader.at() - part.lines.len() as u64;
        for line in part.lines.split_inclusive(|byte| *byte == b'\n') {
            if line_ended {
                line_starts.push_back(at);
            }
            if line_starts.len() > count {
                line_starts.pop_front();
            }
            line_ended = RawLine::parse(line).is_none_or(|line| !line.is_partial);
            at += line.len() as u64;
        }
    }
    let at = if count == 0 { reader.at() } else { line_starts.front().copied().unwrap_or_else(|| reader.at()) };
    LogReader::open(files, at)
}

/// Describes output that an attempt's init could not write.
pub(crate) fn lost_output(bytes: u64) -> String {
    format!(
        "some earlier output is missing, because the node's disk was full or failed ({bytes} bytes of log in this attempt so far)"
    )
}

/// A line as the container's init has written it.
pub(crate) struct RawLine<'a> {
    pub(crate) at_unix_ms: u64,
    pub(crate) is_stderr: bool,
    /// The next line of the same stream continues it.
    pub(crate) is_partial: bool,
    /// Without the line feed.
    pub(crate) text: &'a [u8],
}

impl<'a> RawLine<'a> {
    pub(crate) fn parse(line: &'a [u8]) -> Option<Self> {
        let mut parts = line.strip_suffix(b"\n").unwrap_or(line).splitn(4, |byte| *byte == b' ');
        let (time, stream, tag, text) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
        let known = matches!(stream, b"stdout" | b"stderr") && matches!(tag, b"F" | b"P");
        let at_unix_ms = std::str::from_utf8(time).ok()?.parse().ok()?;
        known.then_some(Self { at_unix_ms, is_stderr: stream == b"stderr", is_partial: tag == b"P", text })
    }
}

/// Returns the app's text. Lines in another format are returned unchanged.
fn text_of(lines: &[u8], since_unix_ms: u64) -> Vec<u8> {
    let mut text = Vec::with_capacity(lines.len());
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        match RawLine::parse(line) {
            Some(line) if line.at_unix_ms < since_unix_ms => {}
            Some(line) => {
                text.extend_from_slice(line.text);
                text.extend((!line.is_partial).then_some(b'\n'));
            }
            None => text.extend_from_slice(line),
        }
    }
    text
}

/// Waits until a log grows. It also notices what is written between its creation and the first wait.
pub(crate) struct LogGrowth(Option<AsyncFd<InotifyFd>>);

/// `AsyncFd` needs `AsRawFd`, which `Inotify` lacks.
struct InotifyFd(Inotify);

impl AsRawFd for InotifyFd {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl LogGrowth {
    fn watch(files: &LogFiles) -> Self {
        let watch = || {
            let watch = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
            for path in [&files.older, &files.newer] {
                match watch.add_watch(path, AddWatchFlags::IN_MODIFY) {
                    Ok(_) | Err(Errno::ENOENT) => {}
                    Err(errno) => return Err(io::Error::from(errno)),
                }
            }
            registered(InotifyFd(watch))
        };
        let watch = watch().inspect_err(
            |error| tracing::debug!(%error, "no inotify instance is free: a followed log is polled ten times a second"),
        );
        Self(watch.ok())
    }

    /// Waits until something may have been written since the last call.
    pub(crate) async fn wait(&mut self) {
        let Some(watch) = &self.0 else { return tokio::time::sleep(POLL_INTERVAL).await };
        match watch.readable().await {
            Ok(mut ready) => {
                // The events' content does not matter: the reader finds what is new.
                while watch.get_ref().0.read_events().is_ok_and(|events| !events.is_empty()) {}
                ready.clear_ready();
            }
            Err(error) => {
                tracing::debug!(%error, "inotify failed: a followed log is polled ten times a second from now on");
                self.0 = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_apps_text_is_returned() {
        let raw = b"17 stdout F one\n18 stderr P tw\n19 stderr F o\n20 stdout F \n";
        assert_eq!(text_of(raw, 0), b"one\ntwo\n\n");
        assert_eq!(text_of(raw, 19), b"o\n\n");
    }

    #[test]
    fn the_tail_starts_at_a_whole_line() {
        let dir = tempfile::tempdir().expect("a directory");
        let (older, newer) = (dir.path().join("out.1"), dir.path().join("out.0"));
        let (header, log) =
            (format!("#{:020} {:020}\n", 0, 0), "1 stdout F a\n2 stdout P b\n3 stdout F b\n4 stderr F c\n");
        std::fs::write(&newer, header + log).expect("written");
        let files = LogFiles { older, newer, rotations: 0, lost_bytes: 0 };
        for (lines, expected) in [(2, "bb\nc\n"), (3, "a\nbb\nc\n"), (9, "a\nbb\nc\n"), (1, "c\n"), (0, "")] {
            let read = last_lines(&files, lines).expect("opened").read(4096).expect("read");
            assert_eq!(text_of(&read.lines, 0), expected.as_bytes(), "{lines}");
        }
    }
}
