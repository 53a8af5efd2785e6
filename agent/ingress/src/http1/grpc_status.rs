//! Finds the result of a gRPC call. Its HTTP status is always 200, and `grpc-status` is in the header or in the
//! trailers.

use bellows_agent_core::traffic::ResultKind;

use super::framing::BodyFraming;

/// UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and DATA_LOSS. OpenTelemetry counts the same codes
/// as a server's errors.
const SERVER_ERRORS: [&[u8]; 6] = [b"2", b"4", b"12", b"13", b"14", b"15"];

/// Returns `None` if these header or trailer lines have no `grpc-status`.
pub(super) fn result_in(lines: &[u8]) -> Option<ResultKind> {
    let code = lines.split(|byte| *byte == b'\n').find_map(|line| {
        let (name, value) = line.split_at_checked("grpc-status:".len())?;
        name.eq_ignore_ascii_case(b"grpc-status:").then(|| value.trim_ascii())
    })?;
    Some(if SERVER_ERRORS.contains(&code) { ResultKind::Failure } else { ResultKind::Success })
}

/// The trailer lines that have arrived. `BodyFraming` limits their size.
#[derive(Default)]
pub(super) struct GrpcTrailers(Vec<u8>);

impl GrpcTrailers {
    /// Reads the next bytes of a body that is at `position`. Returns the result when the body is complete.
    pub(super) fn read(&mut self, mut position: BodyFraming, mut bytes: &[u8]) -> Option<ResultKind> {
        while !bytes.is_empty() && !position.is_complete() {
            let (taken, _) = position.take_data(bytes, &mut self.0).ok()?;
            bytes = &bytes[taken..];
        }
        position.is_complete().then(|| result_in(&self.0).unwrap_or(ResultKind::Success))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_is_found_however_the_body_is_split() {
        for (code, expected) in [(0, ResultKind::Success), (5, ResultKind::Success), (13, ResultKind::Failure)] {
            let body = format!("f\r\ngrpc-status: 14\r\n0\r\ngrpc-message: no\r\ngrpc-status: {code}\r\n\r\n");
            for split in 0..body.len() {
                let (first, second) = body.as_bytes().split_at(split);
                let (mut trailers, mut position) = (GrpcTrailers::default(), BodyFraming::CHUNKED);
                assert_eq!(trailers.read(position, first), None);
                position.take(first).expect("the body is valid");
                assert_eq!(trailers.read(position, second), Some(expected), "code {code}, split at {split}");
            }
        }
    }
}
