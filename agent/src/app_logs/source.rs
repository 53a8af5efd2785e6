//! Reads the output of one attempt, and joins the parts into which its init has split long or slow lines.

use std::collections::VecDeque;
use std::io;

use bellows_agent_core::Timestamp;
use bellows_runtime::handle::LogPaths;

use super::line::{NOTE_STREAM, OutputLine};
use crate::replicas::logs::{RawLine, lost_output};

/// Read at a time, and so kept in memory for each replica that is ahead of the copy.
const CHUNK_BYTES: usize = 32 << 10;
/// A longer line stays split, after the part that reaches this size.
pub(super) const MAX_LINE_BYTES: usize = 32 << 10;
/// How long an unfinished line waits for its end.
const PARTIAL_WAIT_MS: u64 = 1_000;
/// Between two notes about output that is still being lost.
const NOTE_INTERVAL_MS: u64 = 1_000;

pub(super) struct OutputSource {
    pub(super) files: LogPaths,
    /// The position after the last line that is in the app's log.
    pub(super) copied: u64,
    read: u64,
    /// The files may have grown since they were read to their end.
    has_unread: bool,
    parts: VecDeque<OutputLine>,
    /// Output that the init could not write, and how much of it the latest note names.
    lost_bytes: u64,
    noted_bytes: u64,
    noted_at: Timestamp,
}

impl OutputSource {
    pub(super) fn new(files: LogPaths, copied: u64) -> Self {
        Self {
            files,
            copied,
            read: copied,
            has_unread: true,
            parts: VecDeque::new(),
            lost_bytes: 0,
            noted_bytes: 0,
            noted_at: Timestamp(0),
        }
    }

    pub(super) fn mark_grown(&mut self) {
        self.has_unread = true;
    }

    pub(super) fn is_drained(&self) -> bool {
        !self.has_unread && self.parts.is_empty() && self.lost_bytes == self.noted_bytes
    }

    /// Returns the lines after `copied` once more, because they could not be written.
    pub(super) fn rewind(&mut self) {
        *self = Self::new(std::mem::take(&mut self.files), self.copied);
    }

    /// Returns the time of the line that [`Self::take`] returns next.
    pub(super) fn next_time(&mut self, now: Timestamp) -> io::Result<Option<u64>> {
        while self.complete_parts().is_none() && self.has_unread {
            self.read_more(now)?;
        }
        if !self.has_unread
            && self.lost_bytes != self.noted_bytes
            && self.noted_at.0.abs_diff(now.0) >= NOTE_INTERVAL_MS
        {
            (self.noted_bytes, self.noted_at) = (self.lost_bytes, now);
            self.add_note(now.0, lost_output(self.lost_bytes), self.read);
        }
        let has_waited = self.parts.front().is_some_and(|first| first.at_unix_ms.abs_diff(now.0) >= PARTIAL_WAIT_MS);
        let count = self.complete_parts().or(has_waited.then_some(self.parts.len()));
        Ok(count.map(|count| self.parts[count - 1].at_unix_ms))
    }

    /// A line has the time of its last part, so that the lines of an app stay in the order of their times.
    pub(super) fn take(&mut self) -> Option<OutputLine> {
        let count = self.complete_parts().unwrap_or(self.parts.len());
        let line = self.parts.drain(..count).reduce(|mut first, next| {
            first.text.extend(&next.text);
            OutputLine { text: first.text, ..next }
        });
        if self.parts.is_empty() {
            self.parts.shrink_to_fit();
        }
        line
    }

    /// Returns how many parts the first line has, if no further one can belong to it.
    fn complete_parts(&self) -> Option<usize> {
        let (stream, mut bytes) = (self.parts.front()?.stream, 0);
        self.parts.iter().enumerate().find_map(|(index, part)| {
            bytes += part.text.len();
            match part.stream == stream {
                true => (!part.is_partial || bytes >= MAX_LINE_BYTES).then_some(index + 1),
                false => Some(index),
            }
        })
    }

    fn add_note(&mut self, at_unix_ms: u64, text: String, offset: u64) {
        self.parts.push_back(OutputLine {
            at_unix_ms,
            stream: NOTE_STREAM,
            text: text.into(),
            is_partial: false,
            offset,
        });
    }

    /// Opens the files each time, so that an idle replica costs no descriptors.
    fn read_more(&mut self, now: Timestamp) -> io::Result<()> {
        self.has_unread = false;
        let mut reader = self.files.reader(self.read)?;
        let chunk = reader.read(CHUNK_BYTES)?;
        self.has_unread = reader.at() > self.read;
        self.read = reader.at();
        let mut offset = self.read - chunk.lines.len() as u64;
        let lines = || chunk.lines.split_inclusive(|byte| *byte == b'\n');
        if chunk.rotated_bytes > 0 {
            let at_unix_ms = lines().find_map(RawLine::parse).map_or(now.0, |line| line.at_unix_ms);
            let text = format!(
                "{} bytes of the replica's own log files were overwritten before the agent had copied them; raise resources.log, or write less",
                chunk.rotated_bytes
            );
            self.add_note(at_unix_ms, text, offset);
        }
        if !self.has_unread {
            self.lost_bytes = self.files.lost_bytes()?;
        }
        for bytes in lines() {
            offset += bytes.len() as u64;
            // Only a power cut leaves lines in another format.
            let Some(RawLine { at_unix_ms, is_stderr, is_partial, text }) = RawLine::parse(bytes) else { continue };
            let stream = if is_stderr { "stderr" } else { "stdout" };
            self.parts.push_back(OutputLine { at_unix_ms, stream, text: text.to_vec(), is_partial, offset });
        }
        Ok(())
    }
}
