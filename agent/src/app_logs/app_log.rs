//! One app's log on this node: merges the output of its attempts by time, and keeps the files within their limits.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::io;
use std::path::{Path, PathBuf};

use bellows_agent_core::log_retention::LogLimits;
use bellows_agent_core::{Bytes, Timestamp};
use bellows_proto::ingress::AccessRecords;
use bellows_runtime::handle::LogPaths;
use bellows_types::app::LogOptions;
use bellows_types::reason::count;

use super::checkpoint::LogCheckpoint;
use super::line::LineOrigin;
use super::series::LogSeries;
use super::source::OutputSource;
use super::{AppKey, AppReaders, AttemptKey};

/// Lines are appended in pieces of about this size.
const WRITE_BYTES: usize = 64 << 10;
/// What one app may add in a round. With ten rounds in a second, it bounds the agent's CPU time and disk traffic for an app.
const ROUND_BYTES: usize = (16 << 20) / 10;
/// A line that is further ahead of the round's time was written before the clock was set back.
const MAX_LEAD_MS: u64 = 60_000;

pub(super) struct AppLog {
    origin: LineOrigin,
    folder: PathBuf,
    pub(super) options: LogOptions,
    output: LogSeries,
    access: LogSeries,
    sources: BTreeMap<AttemptKey, OutputSource>,
    /// The sources that may have lines to copy.
    unfinished: BTreeSet<AttemptKey>,
    missing_requests: u64,
    /// Attempts that were deleted with uncopied output, since the last note about that.
    missing_attempts: u64,
    /// The time of the first line that did not fit into the last round.
    pub(super) backlog_since: Option<Timestamp>,
    stored: LogCheckpoint,
}

impl AppLog {
    pub(super) fn open(root: &Path, app: AppKey, node: &str) -> Self {
        let folder = root.join(&app.tenant).join(&app.name);
        let stored = LogCheckpoint::read(&folder);
        Self {
            origin: LineOrigin { app, node: node.to_owned() },
            options: stored.options,
            output: LogSeries::open(&folder, "output"),
            access: LogSeries::open(&folder, "access"),
            sources: BTreeMap::new(),
            unfinished: BTreeSet::new(),
            missing_requests: 0,
            missing_attempts: 0,
            backlog_since: None,
            stored,
            folder,
        }
    }

    /// Returns how far an earlier agent has copied each attempt.
    pub(super) fn earlier_progress(&self) -> io::Result<BTreeMap<AttemptKey, u64>> {
        self.stored.progress(&self.output.reader)
    }

    pub(super) fn readers(&self) -> AppReaders {
        AppReaders { output: self.output.reader.clone(), access: self.access.reader.clone() }
    }

    pub(super) fn has_files(&self) -> bool {
        !self.output.is_empty() || !self.access.is_empty()
    }

    pub(super) fn is_unused(&self) -> bool {
        !self.has_files() && self.sources.is_empty() && self.missing_requests == 0 && self.missing_attempts == 0
    }

    pub(super) fn sizes(&self) -> [u64; 2] {
        [self.output.bytes(), self.access.bytes()]
    }

    pub(super) fn add_source(&mut self, attempt: AttemptKey, files: LogPaths, copied: u64) {
        self.sources.insert(attempt, OutputSource::new(files, copied));
    }

    pub(super) fn remove_source(&mut self, attempt: AttemptKey) {
        self.sources.remove(&attempt);
        self.missing_attempts += u64::from(self.unfinished.remove(&attempt));
    }

    /// Returns the attempt's files.
    pub(super) fn mark_grown(&mut self, attempt: AttemptKey) -> Option<&LogPaths> {
        let source = self.sources.get_mut(&attempt)?;
        source.mark_grown();
        self.unfinished.insert(attempt);
        Some(&source.files)
    }

    pub(super) fn is_copied(&self, attempt: AttemptKey) -> bool {
        !self.unfinished.contains(&attempt)
    }

    pub(super) fn has_more(&self) -> bool {
        !self.unfinished.is_empty() || self.missing_attempts > 0
    }

    /// Copies the lines up to `now`. Later ones wait, because a replica that was read before may have written an earlier one since.
    pub(super) fn copy_output(&mut self, now: Timestamp, share: Bytes) -> io::Result<()> {
        let limits = LogLimits::new(self.options, share);
        self.backlog_since = None;
        let mut next = BinaryHeap::new();
        for attempt in self.unfinished.clone() {
            next.extend(self.next_of(attempt, now));
        }
        let mut written = 0;
        while written < ROUND_BYTES && !next.is_empty() {
            let (mut lines, mut taken) = (Vec::new(), BTreeMap::new());
            while lines.len() < WRITE_BYTES
                && let Some(Reverse((_, attempt))) = next.pop()
            {
                let Some(line) = self.sources.get_mut(&attempt).and_then(OutputSource::take) else { continue };
                self.origin.write_output(attempt, &line, &mut lines);
                taken.insert(attempt, line.offset);
                next.extend(self.next_of(attempt, now));
            }
            let appended = self.output.append(&lines, limits, now);
            self.settle(taken, appended.is_ok());
            appended?;
            written += lines.len();
        }
        self.unfinished.retain(|attempt| self.sources.get(attempt).is_some_and(|source| !source.is_drained()));
        self.backlog_since = next.peek().map(|Reverse((time, _))| Timestamp(*time));
        self.note_missing_attempts(limits, now)
    }

    fn note_missing_attempts(&mut self, limits: LogLimits, now: Timestamp) -> io::Result<()> {
        if self.missing_attempts > 0 {
            let replicas = count(self.missing_attempts, "former replica", "former replicas");
            let text = format!(
                "the last output of {replicas} is missing: the disk was full, or the app wrote faster than it was copied"
            );
            let mut line = Vec::new();
            self.origin.write_note(self.backlog_since.unwrap_or(now).0, text, &mut line);
            self.output.append(&line, limits, now)?;
            self.missing_attempts = 0;
        }
        Ok(())
    }

    fn next_of(&mut self, attempt: AttemptKey, now: Timestamp) -> Option<Reverse<(u64, AttemptKey)>> {
        let time = self.sources.get_mut(&attempt)?.next_time(now).unwrap_or_else(|error| {
            tracing::warn!(replica = %attempt.0, %error, "cannot read a replica's output; trying again when it writes more");
            None
        });
        time.filter(|time| !(now.0 + 1..now.0 + MAX_LEAD_MS).contains(time)).map(|time| Reverse((time, attempt)))
    }

    /// `taken` has the position after the last line of each attempt in one piece.
    fn settle(&mut self, taken: BTreeMap<AttemptKey, u64>, is_written: bool) {
        for (attempt, offset) in taken {
            match self.sources.get_mut(&attempt) {
                Some(source) if is_written => source.copied = offset,
                Some(source) => source.rewind(),
                None => {}
            }
        }
    }

    /// Requests that cannot be written are counted for the next note.
    pub(super) fn add_requests(&mut self, requests: &AccessRecords, now: Timestamp, share: Bytes) -> io::Result<()> {
        let (limits, mut lines) = (LogLimits::new(self.options, share), Vec::new());
        self.missing_requests = self.missing_requests.saturating_add(requests.dropped);
        let mut unwritten = requests.records.len() as u64;
        for (index, record) in requests.records.iter().enumerate() {
            self.origin.write_request(record, &mut lines);
            let remaining = (requests.records.len() - index - 1) as u64;
            if lines.len() >= WRITE_BYTES || remaining == 0 {
                let appended = self.access.append(&std::mem::take(&mut lines), limits, now);
                appended.inspect_err(|_| self.missing_requests = self.missing_requests.saturating_add(unwritten))?;
                unwritten = remaining;
            }
        }
        if self.missing_requests > 0 {
            let text = format!(
                "{} requests are missing: they came faster than they were logged, the agent was down, or the disk was full",
                self.missing_requests
            );
            self.origin.write_note(requests.records.last().map_or(now.0, |last| last.at_unix_ms), text, &mut lines);
            self.access.append(&lines, limits, now)?;
            self.missing_requests = 0;
        }
        Ok(())
    }

    /// Deletes the files even if the checkpoint cannot be written, because that frees a full disk.
    pub(super) fn delete_expired(&mut self, now: Timestamp, share: Bytes) -> io::Result<()> {
        let limits = LogLimits::new(self.options, share);
        let expired = self.output.expired_files(limits, now);
        let needs_checkpoint = expired.last().is_some_and(|file| file.end() > self.stored.position);
        let stored = if needs_checkpoint { self.store_checkpoint() } else { Ok(()) };
        self.output.delete(&expired)?;
        self.access.delete(&self.access.expired_files(limits, now))?;
        stored
    }

    pub(super) fn store_checkpoint(&mut self) -> io::Result<()> {
        let copied = self.sources.iter().map(|(attempt, source)| (*attempt, source.copied)).filter(|(_, at)| *at > 0);
        let position = self.output.reader.end();
        let current = LogCheckpoint { options: self.options, position, copied: copied.collect() };
        // An app that has never written gets no folder.
        if current != self.stored && self.folder.exists() {
            current.write(&self.folder)?;
            self.stored = current;
        }
        Ok(())
    }

    /// Removes the app's folder and its tenant's, unless something else is in them.
    pub(super) fn remove_folder(&self) -> io::Result<()> {
        LogCheckpoint::remove(&self.folder)?;
        match self.folder.ancestors().take(2).try_for_each(std::fs::remove_dir) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => Ok(()),
            result => result,
        }
    }
}
