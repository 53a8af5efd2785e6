//! The logs of several replicas.

use bellows_proto::operator::Replica;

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

/// Removes the complete lines from `rest` and returns them with their prefix.
pub fn take_lines(id: &str, rest: &mut Vec<u8>) -> Vec<u8> {
    let end = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
    let complete: Vec<u8> = rest.drain(..end).collect();
    let lines = complete.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| [id.as_bytes(), b" | ", line].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::take_lines;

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
