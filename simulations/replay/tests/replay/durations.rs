//! The durations of requests in tables and JSON, and in parts of a trace.

use bellows_replay::benchmark;
use bellows_replay::comparison::ScalerComparison;
use bellows_replay::measures::Lateness;
use bellows_replay::trace::{self, DurationUnit, LoadTrace, RowMeaning, TraceOptions, WindowStart};
use bellows_types::Millis;

use crate::traces::{options, read};

/// Returns an empty list for a trace without durations.
pub(crate) fn durations_ms(trace: &LoadTrace) -> Vec<u64> {
    trace.durations.iter().flatten().map(|duration| duration.0).collect()
}

fn column(name: &str, unit: Option<&str>) -> TraceOptions {
    options(|it| {
        it.duration_column = Some(name.to_owned());
        it.duration_unit = unit.map(|unit| unit.parse().expect(unit));
    })
}

#[test]
fn durations_are_the_same_in_every_spelling() {
    let detected = [
        "time,duration_ms\n1.5,50\n0.25,1500\n",
        "Time;Duration (s)\n0,25;1,5\n1,5;0,05\n",
        "time,latency\n0.25,1.5s\n1.5,50 ms\n",
        "time,duration\n0.25,00:00:01.5\n1.5,00:00:00.05\n",
        "time,took_ms\n0.25,\"1,500\"\n1.5,50\n",
        "start,response_time_ms\n0.25,1500\n1.5,50\n",
        "id,request_time,duration_ms\n1,1774965900.25,1500\n2,1774965901.5,50\n",
        "responseTimeMs,ts\n1500,0.25\n50,1.5\n",
        "duration_ns,time\n1500000000,1774965900.25\n50000000,1774965901.5\n",
        "time,latency_ms,upstream_latency_ms\n0.25,1900,1500\n1.5,70,50\n",
        "{\"time\":0.25,\"duration_ms\":1500}\n{\"time\":1.5,\"duration_ms\":\"50\"}\n",
        "{\"ts\":\"2026-03-31T14:05:00.25Z\",\"http\":{\"latency\":\"1.5s\"}}\n{\"ts\":\"2026-03-31T14:05:01.5Z\",\"http\":{\"latency\":\"50ms\"}}\n",
    ];
    let tokens = "TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-16 18:15:46.2500900,374,30\n2023-11-16 18:15:47.5001690,396,1\n";
    let chosen = [
        (tokens, column("GeneratedTokens", Some("50ms"))),
        ("{\"time\":0.25,\"token_count\":30}\n{\"time\":1.5,\"token_count\":1}\n", column("token_count", Some("50ms"))),
        ("0.25,1.5\n1.5,0.05\n", column("2", Some("s"))),
        ("1500000,0.25\n50000,1.5\n", column("1", Some("us"))),
        ("time,duration\n0.25,1500\n1.5,50\n", options(|it| it.duration_unit = "ms".parse().ok())),
        ("{\"time\":0.25,\"a\":{\"b_ms\":1500}}\n{\"time\":1.5,\"a\":{\"b_ms\":50}}\n", column("a.b_ms", None)),
    ];
    for (file, options) in detected.map(|file| (file, TraceOptions::default())).into_iter().chain(chosen) {
        let trace = read(file, &options);
        assert_eq!((&trace.arrivals[..], &durations_ms(&trace)[..]), (&[250, 1_500][..], &[1_500, 50][..]), "{file}");
    }
    let source = read(tokens, &column("generatedtokens", Some("50ms"))).duration_source.expect("it has durations");
    assert_eq!(source.fields, "GeneratedTokens in units of 50ms");
}

#[test]
fn a_missing_duration_is_the_mean_and_the_shortest_is_a_millisecond() {
    let rows = ["0", "-1", "", "299"].iter().zip(0..).map(|(ms, second)| format!("2026-03-31 14:05:0{second},{ms}\n"));
    let trace = read(format!("time,duration_ms\n{}", rows.collect::<String>()), &TraceOptions::default());
    assert_eq!((durations_ms(&trace), trace.mean_duration()), (vec![1, 150, 150, 299], Some(Millis(150))));
    assert_eq!(trace.duration_source.map(|source| source.missing), Some(2));
}

#[test]
fn the_summary_says_where_the_durations_came_from() {
    let trace = read("time,latency_ms\n0.5,100\n1.5,\n2.5,300\n", &TraceOptions::default());
    let mut app = benchmark::app(Millis(300));
    app.service_time = trace.mean_duration().expect("it has durations");
    let comparison = ScalerComparison::run(&app, &trace, Lateness::Waited).expect("the app runs");
    let expected = "Durations from latency_ms in milliseconds: median 200 ms, longest 300 ms; \
                    requests without one, which take the mean: 1";
    assert_eq!(comparison.inputs("t")[1], expected);
    assert!(comparison.notes()[0].contains("waited for longer than both its own duration and 500 ms"));
}

#[test]
fn counts_have_no_durations() {
    assert_eq!(read("time,count,latency_ms\n0,5,20\n60,5,30\n", &TraceOptions::default()).durations, None);
    let both = TraceOptions { values: Some(RowMeaning::Counts), ..column("2", Some("ms")) };
    let error = trace::read("t", "0,5\n60,5\n".as_bytes(), &both).expect_err("the options contradict each other");
    assert!(error.reason.starts_with("cannot have both counts and a duration"), "{error}");
}

/// The request that arrives in second N takes N + 1 ms.
#[test]
fn each_request_keeps_its_duration_in_a_part_of_the_trace() {
    let rows: String = (0..1_000).map(|second| format!("{second},{}\n", second + 1)).collect();
    let file = format!("time,duration_ms\n{rows}");
    for (scale, requests) in [(1.0, 200..=200), (3.0, 600..=600), (0.5, 70..=130)] {
        let from = Some(WindowStart::after(Millis(100_000)));
        let trace =
            read(&file, &TraceOptions { from, duration: Some(Millis(200_000)), scale, ..TraceOptions::default() });
        assert!(requests.contains(&trace.arrivals.len()), "{scale}: {}", trace.arrivals.len());
        assert_eq!(durations_ms(&trace), trace.arrivals.iter().map(|at| at / 1_000 + 101).collect::<Vec<_>>());
    }
}

#[test]
fn a_part_of_a_log_is_chosen_by_the_arrivals() {
    let line =
        |end: &str, took: u64| format!("2026-03-31T14:{end}.000Z 10.0.0.1 GET a/ 200 took={took}.0ms held=0.0ms\n");
    let log = [line("10:01", 1_000), line("10:02", 600_000), line("10:32", 2_000), line("20:00", 500_000)].concat();
    let later = options(|it| it.from = Some(WindowStart::after(Millis(10_000))));
    let trace = read(&log, &later);
    assert_eq!((durations_ms(&trace), trace.arrivals), (vec![2_000, 500_000], vec![20_000, 90_000]));
    assert_eq!(durations_ms(&read(&log, &options(|it| it.duration = Some(Millis(60_000))))), [600_000]);
}

#[test]
fn bad_durations_get_line_reason_and_advice() {
    let default = TraceOptions::default;
    let cases = [
        ("time,duration\n0.5,20\n", default(), "t: the durations in \"duration\" have no unit", "--duration-unit"),
        ("{\"time\":0.5,\"latency\":20}\n", default(), "t: the durations in \"latency\" have no", "--service-time"),
        ("time,duration_ms,latency_ms\n0.5,1,2\n", default(), "t: it is unclear which of", "--duration-column"),
        ("time,duration_s\n0.5,1\n1.5,7200\n", default(), "t:3: the request takes 2.00 hours", "--duration-unit"),
        ("time,duration_s\n0.5,1\n1.5,1e300\n", default(), "t:3: the request takes 2.8e296 hours", "--skip-invalid"),
        ("time,duration_s\n0.5,1\n1.5,-7\n", default(), "t:3: \"-7\" is not a duration", "not negative"),
        ("time,duration_s\n0.5,1\n1.5,inf\n", default(), "t:3: \"inf\" is not a duration", "not negative"),
        ("time,duration_s\n0.5,1\n1.5,1,5\n2.5,1\n", default(), "t:3: \"1.5,1,5\" does not have 2", "correct the line"),
        ("time,duration_s\n0.5,1\n1.5\n", default(), "t:3: \"1.5\" does not have 2 columns", "correct the line"),
        ("time,a\n0.5,1\n", column("b", None), "t: has no column \"b\"", "--duration-column with one of these"),
        ("{\"time\":0.5,\"a\":1}\n", column("b", None), "t: has no field \"b\"", "\"a\""),
    ];
    for (file, options, message, advice) in cases {
        let error = trace::read("t", file.as_bytes(), &options).expect_err(file);
        assert!(error.to_string().starts_with(message) && error.advice.contains(advice), "{file}: {error:?}");
        let ignored = read(file, &TraceOptions { ignore_durations: true, ..options });
        assert_eq!((ignored.durations, ignored.skipped_lines), (None, 0), "{file}");
    }
}

#[test]
fn invalid_durations_are_skipped_on_request() {
    let trace = read("time,duration_s\n0.5,1\n1.5,soon\n2.5,7200\n3.5,2\n", &options(|it| it.skip_invalid = true));
    assert_eq!((durations_ms(&trace), trace.arrivals, trace.skipped_lines), (vec![1_000, 2_000], vec![500, 3_500], 2));
}

#[test]
fn a_unit_is_a_name_or_a_positive_duration() {
    let shown = |text: &str| text.parse::<DurationUnit>().ok().map(|unit| unit.to_string());
    assert_eq!(shown("us").as_deref(), Some("microseconds"));
    assert_eq!(shown("0.05s").as_deref(), Some("units of 50ms"));
    assert_eq!(["", "50", "0ms", "-1s", "tokens", "9999999h"].map(shown), [const { None }; 6]);
}
