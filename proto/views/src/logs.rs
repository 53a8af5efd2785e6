//! The logs of several replicas.

use bellows_proto::operator::Replica;
use bellows_proto::types::{Lifecycle, LogLine, ReplicaId};

use crate::replica_id;

/// What is printed before the text of a line in an app's log.
#[derive(Clone, Copy)]
pub struct LinePrefix {
    pub time: bool,
    pub replica: bool,
}

/// Returns the text of a line that Bellows has put in the place of missing ones.
pub fn log_note(line: &LogLine) -> Option<String> {
    let replica = line.replica.as_ref().map(|id| format!("replica {}: ", replica_id(id))).unwrap_or_default();
    (line.stream == "bellows").then(|| format!("{replica}{}", String::from_utf8_lossy(&line.text)))
}

/// Writes lines as `TIME REPLICA | TEXT`. The parts of a long or slow line are joined again, unless another line has come between them.
#[derive(Default)]
pub struct LogWriter {
    text: Vec<u8>,
    /// The last line, if it goes on.
    open: Option<OpenLine>,
}

struct OpenLine {
    /// Replica, attempt and stream.
    source: (Option<ReplicaId>, u32, String),
    has_prefix: bool,
}

impl LogWriter {
    pub fn add(&mut self, line: &LogLine, prefix: LinePrefix) {
        self.add_as(None, line, prefix);
    }

    /// A label takes the place of the replica's id.
    pub fn add_as(&mut self, label: Option<&str>, line: &LogLine, prefix: LinePrefix) {
        let source = (line.replica, line.attempt, line.stream.clone());
        if self.open.as_ref().is_none_or(|open| open.source != source) {
            self.end_line();
            if prefix.time {
                let time = jiff::Timestamp::from_millisecond(line.at_unix_ms.cast_signed()).unwrap_or_default();
                self.text.extend(format!("{time:.3} ").bytes());
            }
            if prefix.replica {
                let id = || line.replica.as_ref().map_or("-".to_owned(), replica_id);
                self.text.extend(format!("{} | ", label.map_or_else(id, str::to_owned)).bytes());
            }
        }
        self.text.extend(&line.text);
        self.text.extend((!line.partial).then_some(b'\n'));
        self.open = line.partial.then_some(OpenLine { source, has_prefix: prefix.time || prefix.replica });
    }

    pub fn add_notice(&mut self, notice: &str) {
        self.end_line();
        self.text.extend(format!("bellows: {notice}\n").bytes());
    }

    /// Returns what was added since the previous call.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.text)
    }

    /// Returns the rest. Without a prefix, an unfinished last line stays as the app wrote it.
    pub fn finish(mut self) -> Vec<u8> {
        self.open.take_if(|open| !open.has_prefix);
        self.end_line();
        self.text
    }

    fn end_line(&mut self) {
        self.text.extend(self.open.take().map(|_| b'\n'));
    }
}

/// Returns those of an app's replicas whose logs are shown.
pub fn replicas_for_logs(replicas: Vec<Replica>) -> Vec<Replica> {
    let (mut ended, mut running): (Vec<_>, Vec<_>) = replicas.into_iter().partition(|replica| replica.ended.is_some());
    if running.is_empty() {
        // Between two attempts of an app that crashes, the last one shows why.
        ended.sort_by_key(|replica| replica.ended.as_ref().map(|ended| ended.at_unix_ms));
        running.extend(ended.pop());
    }
    running
}

/// Like [`replicas_for_logs`], without replicas that wait for their first start, because a node refuses to read their log files.
/// If the app has no others, they stay, so that the error names them.
pub fn replicas_for_log_files(replicas: Vec<Replica>) -> Vec<Replica> {
    let (waiting, started): (Vec<_>, Vec<_>) = replicas.into_iter().partition(waits_for_first_start);
    replicas_for_logs(if started.is_empty() { waiting } else { started })
}

fn waits_for_first_start(replica: &Replica) -> bool {
    let has_run = replica.attempt > 1 || replica.last_exit.is_some() || replica.ended.is_some();
    !has_run && matches!(replica.lifecycle(), Lifecycle::Ordered | Lifecycle::Pulling | Lifecycle::Starting)
}

pub fn take_complete_lines(rest: &mut Vec<u8>) -> Vec<u8> {
    let end = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
    rest.drain(..end).collect()
}

/// Removes the complete lines from `rest` and returns them with their prefix.
pub fn take_lines(id: &str, rest: &mut Vec<u8>) -> Vec<u8> {
    let complete = take_complete_lines(rest);
    let lines = complete.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| [id.as_bytes(), b" | ", line].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_a_line_are_joined_and_those_of_two_replicas_are_not() {
        let written = |time, replica| {
            let mut writer = LogWriter::default();
            for (id, text, partial) in
                [("1-1-1", "a", true), ("1-1-1", "b", true), ("1-1-2", "c", false), ("1-1-1", "d", true)]
            {
                let id = Some(crate::wire_replica_id(id.parse().expect("an id")));
                let line = LogLine { at_unix_ms: 1_500, replica: id, text: text.into(), partial, ..LogLine::default() };
                writer.add(&line, LinePrefix { time, replica });
            }
            String::from_utf8(writer.finish()).expect("text")
        };
        assert_eq!(written(false, true), "1-1-1 | ab\n1-1-2 | c\n1-1-1 | d\n");
        assert_eq!(written(false, false), "ab\nc\nd");
        assert!(written(true, true).starts_with("1970-01-01T00:00:01.500Z 1-1-1 | ab\n"));
    }

    #[test]
    fn lines_are_complete_and_prefixed() {
        let mut rest = b"a\nb\nhalf".to_vec();
        assert_eq!(take_lines("1-1-1", &mut rest), b"1-1-1 | a\n1-1-1 | b\n");
        assert_eq!(rest, b"half");
        assert_eq!(take_lines("1-1-1", &mut rest), b"");
        rest.extend_from_slice(b" more\n");
        assert_eq!(take_lines("1-1-1", &mut rest), b"1-1-1 | half more\n");
    }

    #[test]
    fn log_files_are_not_read_before_the_first_start() {
        let replica =
            |lifecycle: Lifecycle, attempt| Replica { lifecycle: lifecycle.into(), attempt, ..Replica::default() };
        let ended = Replica { ended: Some(Default::default()), ..replica(Lifecycle::Ended, 1) };
        for waiting in [replica(Lifecycle::Ordered, 0), replica(Lifecycle::Pulling, 1), replica(Lifecycle::Starting, 1)]
        {
            for other in [replica(Lifecycle::Running, 1), replica(Lifecycle::Starting, 2), ended.clone()] {
                assert_eq!(replicas_for_log_files(vec![waiting.clone(), other.clone()]), [other]);
            }
            assert_eq!(replicas_for_log_files(vec![waiting.clone()]), [waiting]);
        }
    }
}
