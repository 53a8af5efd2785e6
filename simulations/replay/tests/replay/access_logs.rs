//! Access logs as their programs write them.
//!
//! Each file in `logs/` has the same three requests, which arrive in the seconds 2, 3 and 6 of a minute. The first
//! streams its body for 2.5 s, the second takes 200 ms, and the third fails.

use std::path::Path;

use bellows_replay::trace::{self, LoadTrace, TraceOptions};

use crate::durations::durations_ms;
use crate::traces::{gzip, options, read};

/// 2027-01-04 03:29:00 UTC.
const MINUTE_MS: i64 = 1_799_033_340_000;

/// The file, the start of its format's name, the arrivals, and the durations.
type Case = (&'static str, &'static str, Arrivals, [u64; 3]);

/// Milliseconds after [`MINUTE_MS`].
#[derive(Clone, Copy)]
enum Arrivals {
    At([i64; 3]),
    /// The log has whole seconds, so each request arrives less than a second after this time.
    From([i64; 3]),
}
use Arrivals::{At, From};

fn sample(file: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/replay/logs").join(file);
    std::fs::read_to_string(path).expect(file)
}

fn arrivals_in_minute(trace: &LoadTrace) -> Vec<i64> {
    let start = trace.start_unix_ms.expect("logs have dates") - MINUTE_MS;
    trace.arrivals.iter().map(|at| start + *at as i64).collect()
}

fn check((file, format, arrivals, durations): Case) {
    let log = sample(file);
    let trace = read(&log, &TraceOptions::default());
    assert!(trace.format.starts_with(format), "{file}: {}", trace.format);

    let (earliest, spread) = match arrivals {
        At(times) => (times, 1),
        From(times) => (times, 1_000),
    };
    let found: Vec<_> = arrivals_in_minute(&trace).into_iter().zip(durations_ms(&trace)).collect();
    assert_eq!(found.len(), 3, "{file}");
    for (earliest, duration) in earliest.into_iter().zip(durations) {
        let fits = |(at, took): &(i64, u64)| (earliest..earliest + spread).contains(at) && *took == duration;
        assert!(found.iter().any(fits), "{file}: no request of {duration} ms at {earliest} in {found:?}");
    }

    assert_eq!(read(gzip(log.replace('\n', "\r\n").as_bytes()), &TraceOptions::default()), trace, "{file}");
    let without = read(&log, &options(|it| it.ignore_durations = true));
    assert_eq!((without.arrivals, without.durations), (trace.arrivals, None), "{file}");
}

/// Written by nginx 1.22, Apache 2.4, HAProxy 2.6, Caddy 2.6 and Traefik 3.7. For `ingress-nginx.log`, nginx had the
/// `log_format` of that controller. HAProxy queued the second request behind the first.
#[test]
fn logs_recorded_from_proxies_are_read() {
    let nginx = From([1_498, 2_792, 5_998]);
    let whole_seconds = From([2_000, 3_000, 6_000]);
    let cases = [
        ("nginx-request-time.log", "nginx", nginx, [2_502, 208, 2]),
        ("nginx-rt.log", "nginx", nginx, [2_502, 208, 2]),
        ("nginx.json", "nginx", nginx, [2_502, 208, 2]),
        ("ingress-nginx.log", "ingress-nginx", nginx, [2_502, 208, 2]),
        ("apache-microseconds.log", "Apache", whole_seconds, [2_503, 212, 3]),
        ("haproxy.log", "HAProxy", At([2_208, 3_257, 6_253]), [2_508, 206, 4]),
        ("haproxy-syslog.log", "HAProxy", At([2_208, 3_257, 6_253]), [2_508, 206, 4]),
        ("caddy.json", "Caddy", At([2_205, 3_230, 6_279]), [2_508, 215, 27]),
        ("traefik.log", "Traefik", whole_seconds, [2_507, 209, 20]),
        ("traefik.json", "Traefik", At([2_213, 3_224, 6_269]), [2_508, 216, 8]),
    ];
    cases.into_iter().for_each(check);
}

/// These samples were not recorded. They follow each vendor's documentation, and Bellows' own follow its code.
/// A failed request without a duration takes the mean of the others, 1,350 ms.
#[test]
fn logs_written_from_documentation_are_read() {
    let exact = At([2_200, 3_200, 6_200]);
    let cases = [
        ("bellows.log", "Bellows", exact, [2_500, 200, 1_350]),
        ("bellows.json", "Bellows", exact, [2_500, 200, 1_350]),
        ("envoy.log", "Envoy", exact, [2_500, 200, 4]),
        ("istio.log", "Envoy", exact, [2_500, 200, 4]),
        ("istio.json", "Envoy", exact, [2_500, 200, 4]),
        ("aws-alb.log", "AWS ALB", exact, [2_500, 200, 1_350]),
        ("aws-classic.log", "AWS Classic", exact, [2_500, 200, 1_350]),
        ("cloudfront.log", "CloudFront", From([1_500, 2_800, 5_996]), [2_500, 200, 4]),
        ("google-cloud.json", "Google Cloud", exact, [2_500, 200, 4]),
        ("azure-v2.json", "Azure", From([1_500, 2_700, 5_996]), [2_500, 200, 4]),
        ("azure-v1.json", "Azure", From([1_500, 2_800, 5_996]), [2_500, 200, 4]),
        ("cloudflare.json", "Cloudflare", exact, [2_500, 200, 1]),
    ];
    cases.into_iter().for_each(check);
}

#[test]
fn a_duration_after_the_combined_format_is_found() {
    let combined = r#"127.0.0.1 - - [31/Mar/2026:14:05:00 +0000] "GET / HTTP/1.1" 200 2 "-" "hey/0.0.1""#;
    for (tail, program) in [("2.015000", "gunicorn"), ("113 2.015", "nginx")] {
        let trace = read(format!("{combined} {tail}\n"), &TraceOptions::default());
        assert_eq!(trace.format, format!("{program} access log"));
        assert_eq!(durations_ms(&trace), [2_015], "{tail}");
    }
}

#[test]
fn the_common_and_the_combined_format_have_no_durations() {
    for file in ["nginx-combined.log", "apache-common.log"] {
        let trace = read(sample(file), &TraceOptions::default());
        assert_eq!((trace.format.as_str(), trace.arrivals.len(), trace.durations), ("access log", 3, None), "{file}");
    }
}

#[test]
fn a_timer_after_the_combined_format_is_read_only_if_its_meaning_is_clear() {
    let cases = [
        (r#""curl" "0.250""#, Some(250)),
        (r#""curl" "10.0.0.9" 0.250 0.200 ."#, Some(200)),
        (r#""curl" 0.250 -"#, Some(250)),
        (r#""curl" host=a request_time=0.250 upstream_response_time=0.100 : 0.050"#, Some(150)),
        (r#""curl" rt=0.250 uct="-" urt="-""#, Some(250)),
        (r#""curl" 78 0.250 [default-web-80] [] - - - - 19c9c958"#, Some(250)),
        (r#""curl" 78 0.250 [default-web-80] 10.0.0.5:80 2 0.200 200"#, Some(200)),
        (r#""curl rt=9.000 \" 9.000" 250000"#, Some(250)),
        (r#""curl rt=9.000""#, None),
        (r#""curl" 431 2750"#, None),
        (r#""curl" 0.001 0.002 0.200 0.250"#, None),
        (r#""curl" 1799033343.445"#, None),
    ];
    for (tail, expected) in cases {
        let line = format!("10.0.0.1 - - [04/Jan/2027:03:29:03 +0000] \"GET / HTTP/1.1\" 200 2 \"-\" {tail}\n");
        assert_eq!(durations_ms(&read(line, &TraceOptions::default())), Vec::from_iter(expected), "{tail}");
    }
}

#[test]
fn variants_of_a_format_are_read() {
    let cases = [
        (sample("bellows.log").replace("1-2-57 | ", "").replace("- | ", ""), [2_500, 200, 1_350]),
        (sample("bellows.log") + "bellows: 5 requests are missing\n", [2_500, 200, 1_350]),
        (sample("haproxy.log").replace("0/0/0/-1/4", "0/4/-1/-1/4"), [2_508, 206, 1_357]),
        (sample("haproxy.log") + "Jan  4 03:29:07 lb haproxy[7]: Proxy www stopped.\n", [2_508, 206, 4]),
        (
            sample("haproxy.log") + "10.0.0.1:5 [04/Jan/2027:03:29:07.000] www/1: SSL handshake failure\n",
            [2_508, 206, 4],
        ),
        (sample("apache-microseconds.log").replace(" 3144", ""), [2_503, 212, 1_358]),
        (sample("aws-alb.log").replace(" 0 2027", " 0 x"), [2_500, 200, 1_350]),
        (sample("cloudflare.json").replace("OriginResponseDurationMs", "Other"), [2_500, 300, 4]),
        (sample("caddy.json").replace("2.508206909", "\"1m2.5s\""), [62_500, 215, 27]),
    ];
    for (log, expected) in cases {
        assert_eq!(durations_ms(&read(&log, &TraceOptions::default())), expected, "{log}");
    }
}

#[test]
fn the_source_of_the_durations_is_named() {
    let cases = [
        ("bellows.log", "took - held in milliseconds", 1),
        ("haproxy.log", "Ta - TR - Tw - Tc in milliseconds", 0),
        ("nginx-request-time.log", "request_time in seconds", 0),
        ("ingress-nginx.log", "upstream_response_time in seconds", 0),
        ("apache-microseconds.log", "duration in microseconds", 0),
    ];
    for (file, fields, missing) in cases {
        let source = read(sample(file), &TraceOptions::default()).duration_source.expect(file);
        assert_eq!((source.fields.as_str(), source.missing), (fields, missing));
    }
}

#[test]
fn flags_replace_the_field_and_the_unit_of_a_log() {
    let in_ms = options(|it| it.duration_unit = "ms".parse().ok());
    let log = sample("apache-microseconds.log").replace("2503171", "25").replace("212166", "21");
    assert_eq!(durations_ms(&read(log, &in_ms)), [25, 21, 3_144]);
    let until_headers = TraceOptions { duration_column: Some("upstream_service_time".into()), ..in_ms };
    assert_eq!(durations_ms(&read(sample("istio.json"), &until_headers)), [1, 200, 101]);
}

#[test]
fn bad_logs_get_line_reason_and_advice() {
    let cut = |file: &str| sample(file) + &sample(file)[..40];
    let cases = [
        (
            "1-2-57 | 10.0.0.1 GET a/ 200 took=2.0ms held=0.0ms\n".to_owned(),
            "t: is an access log of Bellows without",
            "--timestamps",
        ),
        (
            cut("bellows.log"),
            "t:4: \"2027-01-04T03:29:03.500Z 1-2-57 | 203.0.\" is not a complete line",
            "--skip-invalid",
        ),
        (cut("traefik.json"), "t:4: ", "remove the line"),
        (sample("traefik.log").replace("2507ms", "7200000ms"), "t:2: the request takes 2.00 hours", "--duration-unit"),
        (
            sample("apache-microseconds.log").replace("2503171", "25").replace("212166", "21"),
            "t: the numbers at the ends",
            "--duration-unit",
        ),
        (format!("{{\n{}", " \"a\": 1,\n".repeat(40_000)), "t:1: the JSON object is longer than 256 KiB", "jq"),
    ];
    for (log, message, advice) in cases {
        let error = trace::read("t", log.as_bytes(), &TraceOptions::default()).expect_err(message);
        assert!(error.to_string().starts_with(message) && error.advice.contains(advice), "{message}: {error:?}");
    }
}
