//! Reads a log forwards or backwards, one block at a time, so that memory does not grow with the log. The methods block.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use bellows_agent_core::ReplicaId;
use bellows_agent_core::log_retention::LogFile;
use bellows_proto::types::LogLine;
use regex::bytes::Regex;

use super::SeriesReader;
use super::line::{NOTE_STREAM, StoredLine};
use super::source::MAX_LINE_BYTES;

/// Exceeds the longest stored line, in which each byte may take six, and more for Base64.
const BLOCK_BYTES: u64 = 10 * MAX_LINE_BYTES as u64;
/// The time of a file's last write comes from a coarser clock than the times of its lines.
const FILE_TIME_MARGIN_MS: u64 = 2_000;

#[derive(Clone, Default)]
pub(crate) struct LineSelection {
    pub(crate) since_unix_ms: u64,
    pub(crate) pattern: Option<Regex>,
    /// Empty: all.
    pub(crate) replicas: BTreeSet<ReplicaId>,
    /// From this time on, the lines of other replicas are selected too.
    pub(crate) all_replicas_from_ms: Option<u64>,
    pub(crate) attempt: Option<u32>,
}

#[derive(Clone)]
pub(crate) struct LogSearch {
    pub(crate) series: SeriesReader,
    pub(crate) selection: LineSelection,
}

/// The selected lines of one block.
#[derive(Debug, Default)]
pub(crate) struct LinesAfter {
    pub(crate) lines: Vec<LogLine>,
    /// Where the next block begins.
    pub(crate) position: u64,
    /// Lines before these were deleted.
    pub(crate) has_gap: bool,
}

/// The selected lines of one block, the newest first, each with the position at which it begins.
#[derive(Debug)]
pub(crate) struct LinesBefore {
    pub(crate) lines: Vec<(u64, LogLine)>,
    /// Where the previous block ends.
    pub(crate) position: u64,
}

impl LineSelection {
    /// A note about missing lines is selected whatever the pattern, because these may have matched it.
    fn selects(&self, line: &LogLine) -> bool {
        let replica = line.replica.and_then(|id| ReplicaId::try_from(id).ok());
        let is_wanted_replica = self.replicas.is_empty()
            || replica.is_some_and(|id| self.replicas.contains(&id))
            || self.all_replicas_from_ms.is_some_and(|from| line.at_unix_ms >= from);
        // Otherwise `^$` would match the empty text after the carriage return.
        let text = line.text.strip_suffix(b"\r").unwrap_or(&line.text);
        line.at_unix_ms >= self.since_unix_ms
            && is_wanted_replica
            && self.attempt.is_none_or(|attempt| attempt == line.attempt)
            && (line.stream == NOTE_STREAM || self.pattern.as_ref().is_none_or(|pattern| pattern.is_match(text)))
    }

    fn may_select_from(&self, file: &LogFile) -> bool {
        file.last_write.0 + FILE_TIME_MARGIN_MS >= self.since_unix_ms
    }
}

impl LogSearch {
    /// Reads the block that begins at `position`; 0 is the oldest line. Returns `None` at the end of the log.
    pub(crate) fn after(&self, position: u64) -> io::Result<Option<LinesAfter>> {
        let next = self.series.files.borrow().iter().copied().find(|file| file.end() > position);
        let Some(file) = next else { return Ok(None) };
        let has_gap = position > 0 && position < file.start;
        if !self.selection.may_select_from(&file) {
            return Ok(Some(LinesAfter { position: file.end(), ..LinesAfter::default() }));
        }
        let from = position.max(file.start);
        let to = file.end().min(from + BLOCK_BYTES);
        let block = self.read(&file, from, to)?;
        let Some(last) = block.iter().rposition(|byte| *byte == b'\n') else {
            // The file was deleted or emptied, or a crash has left the beginning of a line.
            return Ok(Some(LinesAfter { lines: Vec::new(), position: to, has_gap: has_gap || block.is_empty() }));
        };
        let lines = self.selected(&block[..=last], from).map(|(_, line)| line).collect();
        Ok(Some(LinesAfter { lines, position: from + last as u64 + 1, has_gap }))
    }

    /// Reads the block that ends at `position`. Returns `None` if no earlier line can be selected.
    pub(crate) fn before(&self, position: u64) -> io::Result<Option<LinesBefore>> {
        let previous = self.series.files.borrow().iter().copied().rfind(|file| file.start < position);
        let Some(file) = previous.filter(|file| self.selection.may_select_from(file)) else { return Ok(None) };
        let to = position.min(file.end());
        let from = to.saturating_sub(BLOCK_BYTES).max(file.start);
        let block = self.read(&file, from, to)?;
        // A block within a file begins in the middle of a line, which is left to the previous block.
        let first_end = block.iter().position(|byte| *byte == b'\n').map(|index| index + 1);
        let skipped = first_end.filter(|end| from > file.start && *end < block.len()).unwrap_or(0);
        let position = from + skipped as u64;
        let mut lines: Vec<_> = self.selected(&block[skipped..], position).collect();
        lines.reverse();
        Ok(Some(LinesBefore { lines, position }))
    }

    fn selected<'a>(&'a self, block: &'a [u8], mut position: u64) -> impl Iterator<Item = (u64, LogLine)> + 'a {
        block.split_inclusive(|byte| *byte == b'\n').filter_map(move |bytes| {
            let start = position;
            position += bytes.len() as u64;
            let mut line = StoredLine::parse(bytes.strip_suffix(b"\n")?)?.into_wire(position)?;
            // The next part that matches may belong to another line.
            line.partial &= self.selection.pattern.is_none();
            self.selection.selects(&line).then_some((start, line))
        })
    }

    /// Returns nothing for a file that was deleted.
    fn read(&self, file: &LogFile, from: u64, to: u64) -> io::Result<Vec<u8>> {
        let mut open = match File::open(self.series.path_of(file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            open => open?,
        };
        open.seek(SeekFrom::Start(from - file.start))?;
        let mut block = Vec::with_capacity((to - from) as usize);
        open.take(to - from).read_to_end(&mut block)?;
        Ok(block)
    }
}
