//! The access logs that are recognised. The first format that fits half of the sampled lines applies.

use crate::trace::DurationUnit;

const SECONDS: DurationUnit = DurationUnit::SECONDS;
const MILLISECONDS: DurationUnit = DurationUnit::MILLISECONDS;
const NANOSECONDS: DurationUnit = DurationUnit::NANOSECONDS;

/// A field is a named group of a text format's pattern, or a path such as `request.held_ms` in a JSON object.
pub(super) struct AccessLogFormat {
    pub name: &'static str,
    pub syntax: LogSyntax,
    /// The first of these fields that a line has is its time. Text without them has its time in square brackets.
    pub time: &'static [&'static str],
    /// Present if the time is the end of the request. The request arrived this much earlier.
    pub since_arrival: Option<LogTimer>,
    /// The first of these timers that has a value is the request's duration.
    pub durations: &'static [LogTimer],
}

/// `other` recognises the messages that a program writes into the same file as its requests.
pub(super) enum LogSyntax {
    /// Regular expressions.
    Text { request: &'static str, other: Option<&'static str> },
    /// A request has one of the fields in `request`, with a value that begins with the given text.
    Json { request: &'static [(&'static str, &'static str)], other: Option<&'static str> },
}

#[derive(Clone, Copy)]
pub(super) enum LogTimer {
    Field(&'static str, DurationUnit),
    /// A field whose unit the line does not prove.
    Assumed(&'static str, DurationUnit),
    /// A total in milliseconds, minus the phases before the backend got the request.
    Minus(&'static str, &'static [&'static str]),
    /// A total minus the time in Bellows' queue, in milliseconds. They are equal if the request reached no replica.
    AfterHold(&'static str, &'static str),
    /// The time from one timestamp to another.
    Between(&'static str, &'static str),
}

use LogSyntax::{Json, Text};
use LogTimer::{AfterHold, Assumed, Between, Field, Minus};

/// The usual names of the time in JSON logs whose fields the user chooses.
pub(super) const TIME_FIELDS: &[&str] =
    &["start_time", "time", "timestamp", "@timestamp", "ts", "msec", "time_iso8601", "time_local", "datetime", "date"];

/// Matches text in quotes. A client chooses that text, so no timer is searched in it.
macro_rules! quoted {
    () => {
        r#""(?:[^"\\]|\\.)*""#
    };
}

/// Matches the common log format from the end of its time on, further fields in quotes, and then the given patterns.
macro_rules! after_common {
    ($($tail:expr),*) => {
        concat!(r"\] ", quoted!(), r" [0-9-]+ [0-9-]+(?: ", quoted!(), ")*", $($tail),*)
    };
}

/// Matches any further fields, as few as possible.
macro_rules! other_fields {
    () => {
        concat!(r#"(?: (?:[^ "]|"#, quoted!(), ")+)*?")
    };
}

/// Matches a list with a time for each server that nginx has tried.
macro_rules! upstream_times {
    () => {
        r"(?<upstream_response_time>[0-9.-]+(?:(?:,| :) [0-9.-]+)*)"
    };
}

const NGINX_TOTAL: LogTimer = Field("request_time", SECONDS);
const NGINX_DURATIONS: &[LogTimer] = &[Field("upstream_response_time", SECONDS), NGINX_TOTAL];

pub(super) const FORMATS: &[AccessLogFormat] = &[
    AccessLogFormat {
        name: "Bellows access log",
        syntax: Text {
            request: r"^(?:(?<time>[0-9-]+T[^ ]+) )?.* took=(?<took>[0-9.]+)ms held=(?<held>[0-9.]+)ms$",
            other: Some("^(?:bellows|warning): "),
        },
        time: &["time"],
        since_arrival: Some(Field("took", MILLISECONDS)),
        durations: &[AfterHold("took", "held")],
    },
    AccessLogFormat {
        name: "Bellows access log",
        syntax: Json { request: &[("request.held_ms", "")], other: Some("stream") },
        time: &["time"],
        since_arrival: Some(Field("request.duration_ms", MILLISECONDS)),
        durations: &[AfterHold("request.duration_ms", "request.held_ms")],
    },
    // HAProxy's Tr ends with the response's headers, so it would leave out a streamed body.
    AccessLogFormat {
        name: "HAProxy access log",
        syntax: Text {
            request: r"\] [^ ]+ [^ ]+ (?<TR>-?[0-9]+)/(?<Tw>-?[0-9]+)/(?<Tc>-?[0-9]+)/-?[0-9]+/\+?(?<Ta>[0-9]+) ",
            other: Some(r"haproxy\[[0-9]+\]: [^ ]+ [^\[]|\] [^ ]+/[^ ]+: |^\[(?:NOTICE|WARNING|ALERT)\]"),
        },
        time: &[],
        since_arrival: None,
        durations: &[Minus("Ta", &["TR", "Tw", "Tc"])],
    },
    // Envoy's upstream service time also ends with the headers, and it includes the wait for a connection.
    AccessLogFormat {
        name: "Envoy access log",
        syntax: Text {
            request: concat!(
                r"Z\] ",
                quoted!(),
                other_fields!(),
                r#" [0-9]+ [0-9]+ (?<DURATION>[0-9]+|-) (?:[0-9]+|-) ""#
            ),
            other: Some(r"^\[[^\]]+\]\[[0-9]+\]\[|^[^ ]+Z\t[a-z]+\t"),
        },
        time: &[],
        since_arrival: None,
        durations: &[Field("DURATION", MILLISECONDS)],
    },
    AccessLogFormat {
        name: "Envoy access log",
        syntax: Json {
            request: &[("response_flags", ""), ("upstream_cluster", ""), ("upstream_service_time", "")],
            other: None,
        },
        time: TIME_FIELDS,
        since_arrival: None,
        durations: &[Field("duration", MILLISECONDS), Field("upstream_service_time", MILLISECONDS)],
    },
    AccessLogFormat {
        name: "Traefik access log",
        syntax: Text { request: after_common!(" [0-9]+ [^ ]+ [^ ]+ (?<Duration>[0-9]+)ms$"), other: None },
        time: &[],
        since_arrival: None,
        durations: &[Field("Duration", MILLISECONDS)],
    },
    AccessLogFormat {
        name: "Traefik access log",
        syntax: Json { request: &[("StartUTC", ""), ("StartLocal", "")], other: Some("level") },
        time: &["StartUTC", "StartLocal"],
        since_arrival: None,
        durations: &[Field("OriginDuration", NANOSECONDS), Field("Duration", NANOSECONDS)],
    },
    AccessLogFormat {
        name: "Caddy access log",
        syntax: Json { request: &[("logger", "http.log.access")], other: Some("msg") },
        time: &["ts"],
        since_arrival: Some(Field("duration", SECONDS)),
        durations: &[Field("duration", SECONDS)],
    },
    AccessLogFormat {
        name: "ingress-nginx access log",
        syntax: Text {
            request: after_common!(
                r" [0-9]+ (?<request_time>[0-9.]+) \[[^\]]*\](?: \[[^\]]*\])?",
                // The servers' addresses and the lengths of their responses are lists, too.
                r"(?: [^ ,]+(?:(?:,| :) [^ ,]+)*){2} ",
                upstream_times!()
            ),
            other: Some(r"^[IWE][0-9]{4} |^[0-9/]{10} [0-9:]{8} \["),
        },
        time: &[],
        since_arrival: Some(NGINX_TOTAL),
        durations: NGINX_DURATIONS,
    },
    AccessLogFormat {
        name: "nginx access log",
        syntax: Text {
            request: after_common!(
                other_fields!(),
                r#" (?:rt|request_time)="?(?<request_time>[0-9.]+)"?(?:"#,
                other_fields!(),
                r#" (?:urt|upstream_response_time)="?"#,
                upstream_times!(),
                ")?"
            ),
            other: None,
        },
        time: &[],
        since_arrival: Some(NGINX_TOTAL),
        durations: NGINX_DURATIONS,
    },
    // nginx writes its timers with three decimals. With more than two timers, their order is unknown.
    AccessLogFormat {
        name: "nginx access log",
        syntax: Text {
            request: after_common!(
                r#"(?: [0-9]+)* "?(?<request_time>[0-9]{1,6}\.[0-9]{3})"?(?: "?"#,
                upstream_times!(),
                r#""?)??(?: [.p])?$"#
            ),
            other: None,
        },
        time: &[],
        since_arrival: Some(NGINX_TOTAL),
        durations: NGINX_DURATIONS,
    },
    // gunicorn writes `%(L)s` with six decimals, and takes the time when it writes the line.
    AccessLogFormat {
        name: "gunicorn access log",
        syntax: Text { request: after_common!(r" (?<request_time>[0-9]{1,6}\.[0-9]{6})$"), other: Some(r"^\[") },
        time: &[],
        since_arrival: Some(NGINX_TOTAL),
        durations: &[NGINX_TOTAL],
    },
    AccessLogFormat {
        name: "Apache access log",
        syntax: Text { request: after_common!(" (?<duration>[0-9]+)$"), other: None },
        time: &[],
        since_arrival: None,
        durations: &[Assumed("duration", DurationUnit::MICROSECONDS)],
    },
    // The second time in a line is request_creation_time. The first is that of the response.
    AccessLogFormat {
        name: "AWS ALB access log",
        syntax: Text {
            request: concat!(
                r"^[a-z0-9]+ [^ ]+Z app/(?:[^ ]+ ){4}(?<target_processing_time>[0-9.-]+)",
                other_fields!(),
                r" (?<time>[0-9-]{10}T[^ ]+Z)"
            ),
            other: None,
        },
        time: &["time"],
        since_arrival: None,
        durations: &[Field("target_processing_time", SECONDS)],
    },
    AccessLogFormat {
        name: "AWS ALB access log",
        syntax: Text {
            request: r"^[a-z0-9]+ (?<time>[^ ]+Z) app/(?:[^ ]+ ){4}(?<target_processing_time>[0-9.-]+) ",
            other: None,
        },
        time: &["time"],
        since_arrival: Some(Field("target_processing_time", SECONDS)),
        durations: &[Field("target_processing_time", SECONDS)],
    },
    AccessLogFormat {
        name: "AWS Classic Load Balancer access log",
        syntax: Text {
            request: concat!(
                r"^(?<time>[^ ]+Z) [^ ]+ [^ ]+:[0-9]+ [^ ]+ ",
                r#"[0-9.-]+ (?<backend_processing_time>[0-9.-]+) (?:[0-9.-]+ ){5}""#
            ),
            other: None,
        },
        time: &["time"],
        since_arrival: None,
        durations: &[Field("backend_processing_time", SECONDS)],
    },
    AccessLogFormat {
        name: "CloudFront access log",
        syntax: Text {
            request: r"^(?<time>[0-9-]{10}\t[0-9:]{8})\t(?:[^\t]*\t){14}[a-z]+\t[0-9-]+\t(?<time_taken>[0-9.-]+)",
            other: None,
        },
        time: &["time"],
        since_arrival: Some(Field("time_taken", SECONDS)),
        durations: &[Field("time_taken", SECONDS)],
    },
    AccessLogFormat {
        name: "Google Cloud request log",
        syntax: Json {
            request: &[("httpRequest.latency", ""), ("httpRequest.requestUrl", "")],
            other: Some("logName"),
        },
        time: &["timestamp"],
        since_arrival: None,
        durations: &[Field("httpRequest.latency", SECONDS)],
    },
    // Version 2 of the gateway counts in seconds, and version 1 in milliseconds. Azure does not document whether the
    // time is the start or the end. A log line is usually written, and dated, at the end.
    AccessLogFormat {
        name: "Azure Application Gateway access log",
        syntax: Json { request: &[("properties.serverResponseLatency", "")], other: None },
        time: &["timeStamp", "time"],
        since_arrival: Some(Field("properties.timeTaken", SECONDS)),
        durations: &[Field("properties.serverResponseLatency", SECONDS), Field("properties.timeTaken", SECONDS)],
    },
    AccessLogFormat {
        name: "Azure Application Gateway v1 access log",
        syntax: Json { request: &[("properties.instanceId", "ApplicationGatewayRole")], other: None },
        time: &["time"],
        since_arrival: Some(Field("properties.timeTaken", MILLISECONDS)),
        durations: &[Field("properties.timeTaken", MILLISECONDS)],
    },
    AccessLogFormat {
        name: "Cloudflare request log",
        syntax: Json { request: &[("EdgeStartTimestamp", "")], other: None },
        time: &["EdgeStartTimestamp"],
        since_arrival: None,
        durations: &[
            Field("OriginResponseDurationMs", MILLISECONDS),
            Field("OriginResponseTime", NANOSECONDS),
            Between("EdgeStartTimestamp", "EdgeEndTimestamp"),
        ],
    },
    AccessLogFormat {
        name: "nginx access log",
        syntax: Json { request: &[("request_time", "")], other: None },
        time: TIME_FIELDS,
        since_arrival: Some(NGINX_TOTAL),
        durations: NGINX_DURATIONS,
    },
    // Any other text with a time in square brackets, such as the common and the combined log format.
    AccessLogFormat {
        name: "access log",
        syntax: Text {
            request: r"\[(?:[0-9]{4}[-/.][0-9]+[-/.]|[0-9]+[-/.][0-9A-Za-z]+[-/.][0-9]{4})[^\]\[]*:[^\]\[]*\]",
            other: None,
        },
        time: &[],
        since_arrival: None,
        durations: &[],
    },
    AccessLogFormat {
        name: "JSON, one request per line",
        syntax: Json { request: &[], other: None },
        time: TIME_FIELDS,
        since_arrival: None,
        durations: &[],
    },
];
