//! The logs of several replicas.

use bellows_proto::operator::Replica;
use bellows_proto::types::LogLine;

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

/// Appends a line as `TIME REPLICA | TEXT`. Without a prefix, the parts of a long line are joined again.
pub fn write_log_line(line: &LogLine, prefix: LinePrefix, into: &mut Vec<u8>) {
    if prefix.time {
        let time = jiff::Timestamp::from_millisecond(line.at_unix_ms.cast_signed()).unwrap_or_default();
        into.extend(format!("{time:.3} ").bytes());
    }
    if prefix.replica {
        into.extend(format!("{} | ", line.replica.as_ref().map_or("-".to_owned(), replica_id)).bytes());
    }
    into.extend(&line.text);
    into.extend((!line.partial || prefix.time || prefix.replica).then_some(b'\n'));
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
    fn a_line_of_an_app_has_its_time_and_replica_on_request() {
        let replica = Some(crate::wire_replica_id("1-2-57".parse().expect("an id")));
        let line = LogLine { at_unix_ms: 1_500, replica, text: b"half".to_vec(), partial: true, ..LogLine::default() };
        let written = |time, replica| {
            let mut text = Vec::new();
            write_log_line(&line, LinePrefix { time, replica }, &mut text);
            String::from_utf8(text).expect("text")
        };
        assert_eq!(written(true, true), "1970-01-01T00:00:01.500Z 1-2-57 | half\n");
        assert_eq!(written(false, false), "half");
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
}
