//! One line of an app's log: a JSON object. Log collectors read this format, so fields are only ever added. `docs/reference/logs.md` describes it.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bellows_agent_core::ReplicaId;
use bellows_proto::ingress::AccessRecord;
use bellows_proto::types::LogLine;
use serde::{Deserialize, Serialize};

use super::{AppKey, AttemptKey};

/// The stream of notes about missing lines.
pub(super) const NOTE_STREAM: &str = "bellows";

/// What all lines of an app on this node have in common.
pub(super) struct LineOrigin {
    pub(super) app: AppKey,
    pub(super) node: String,
}

/// A line of a replica, or a note in its place.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OutputLine {
    pub(super) at_unix_ms: u64,
    pub(super) stream: &'static str,
    pub(super) text: Vec<u8>,
    pub(super) is_partial: bool,
    /// The position after it in the attempt's own files.
    pub(super) offset: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct StoredLine<'a> {
    #[serde(borrow)]
    time: Cow<'a, str>,
    #[serde(skip_deserializing)]
    tenant: &'a str,
    #[serde(skip_deserializing)]
    app: &'a str,
    #[serde(skip_deserializing)]
    node: &'a str,
    #[serde(borrow, default, skip_serializing_if = "str::is_empty")]
    replica: Cow<'a, str>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    attempt: Option<u32>,
    stream: &'a str,
    #[serde(borrow)]
    message: Cow<'a, str>,
    /// The exact bytes, if they are not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    message_base64: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    request: Option<RequestFields<'a>>,
}

#[derive(Serialize)]
struct RequestFields<'a> {
    client: &'a str,
    method: &'a str,
    host: &'a str,
    path: &'a str,
    status: u32,
    duration_ms: f64,
    held_ms: f64,
}

impl LineOrigin {
    pub(super) fn write_output(&self, (replica, attempt): AttemptKey, line: &OutputLine, into: &mut Vec<u8>) {
        let message = String::from_utf8_lossy(&line.text);
        let stored = StoredLine {
            replica: replica.to_string().into(),
            attempt: Some(attempt),
            message_base64: matches!(message, Cow::Owned(_)).then(|| STANDARD.encode(&line.text)),
            message,
            partial: line.is_partial,
            offset: Some(line.offset),
            ..self.line(line.at_unix_ms, line.stream)
        };
        stored.write(into);
    }

    pub(super) fn write_request(&self, record: &AccessRecord, into: &mut Vec<u8>) {
        let AccessRecord { client, method, host, path, status, .. } = record;
        let (duration_ms, held_ms) = (record.duration_us as f64 / 1e3, record.held_us as f64 / 1e3);
        let replica = record.replica.and_then(|id| ReplicaId::try_from(id).ok());
        let stored = StoredLine {
            replica: replica.map(|id| id.to_string()).unwrap_or_default().into(),
            message: format!("{client} {method} {host}{path} {status} took={duration_ms:.1}ms held={held_ms:.1}ms")
                .into(),
            request: Some(RequestFields { client, method, host, path, status: *status, duration_ms, held_ms }),
            ..self.line(record.at_unix_ms, "access")
        };
        stored.write(into);
    }

    pub(super) fn write_note(&self, at_unix_ms: u64, text: String, into: &mut Vec<u8>) {
        StoredLine { message: text.into(), ..self.line(at_unix_ms, NOTE_STREAM) }.write(into);
    }

    fn line(&self, at_unix_ms: u64, stream: &'static str) -> StoredLine<'_> {
        let time = jiff::Timestamp::from_millisecond(at_unix_ms.cast_signed()).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
        StoredLine {
            time: format!("{time:.3}").into(),
            tenant: &self.app.tenant,
            app: &self.app.name,
            node: &self.node,
            stream,
            ..StoredLine::default()
        }
    }
}

impl<'a> StoredLine<'a> {
    /// Returns `None` for what a crash or a power cut has left of a line.
    pub(super) fn parse(line: &'a [u8]) -> Option<Self> {
        serde_json::from_slice(line).ok()
    }

    fn write(&self, into: &mut Vec<u8>) {
        serde_json::to_writer(&mut *into, self).expect("texts and numbers can always be written to memory");
        into.push(b'\n');
    }

    /// Returns the attempt that wrote it, and how much of that attempt's output is copied with it.
    pub(super) fn progress(&self) -> Option<(AttemptKey, u64)> {
        Some(((self.replica.parse().ok()?, self.attempt?), self.offset?))
    }

    pub(super) fn into_wire(self, position: u64) -> Option<LogLine> {
        let exact = self.message_base64.and_then(|encoded| STANDARD.decode(encoded).ok());
        Some(LogLine {
            at_unix_ms: self.time.parse::<jiff::Timestamp>().ok()?.as_millisecond().try_into().ok()?,
            replica: self.replica.parse::<ReplicaId>().ok().map(Into::into),
            attempt: self.attempt.unwrap_or(0),
            stream: self.stream.to_owned(),
            text: exact.unwrap_or_else(|| self.message.into_owned().into_bytes()),
            partial: self.partial,
            node: String::new(),
            position,
        })
    }
}
