//! Traces in the forms in which people save them.

use std::io::{Read, Write};

use bellows_replay::trace::{self, LoadTrace, RowMeaning, TraceOptions, WindowStart};
use bellows_types::Millis;

/// 120, 0 and 30 requests in three minutes.
const COUNTS: &str = "time,count\n2026-03-31 14:05:00,120\n2026-03-31 14:06:00,0\n2026-03-31 14:07:00,30\n";

pub(crate) fn read(input: impl AsRef<[u8]>, options: &TraceOptions) -> LoadTrace {
    let trace = trace::read("t", input.as_ref(), options)
        .unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(input.as_ref())));
    assert!(trace.arrivals.is_sorted() && trace.arrivals.iter().all(|at| *at < trace.length.0));
    trace
}

/// Returns the number of requests in each period.
fn per(period_ms: u64, trace: &LoadTrace) -> Vec<usize> {
    let count = |period| trace.arrivals.iter().filter(|at| **at / period_ms == period).count();
    (0..trace.length.0.div_ceil(period_ms)).map(count).collect()
}

pub(crate) fn options(change: impl FnOnce(&mut TraceOptions)) -> TraceOptions {
    let mut options = TraceOptions::default();
    change(&mut options);
    options
}

fn log_line(time: &str) -> String {
    format!("2001:db8::1 - - [{time}] \"GET /a?b=[1],2;3 HTTP/1.1\" 200 612 \"-\" \"curl/8 (x, y)\"\n")
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("it writes to memory");
    encoder.finish().expect("it writes to memory")
}

#[test]
fn timestamps_keep_their_milliseconds() {
    let files = [
        "0.25\n1.5\n2\n",
        "# recorded on Tuesday\nseconds\n\n2.0\n0.25\n1.5",
        "1774965900.25\r1774965901.5\r1774965902.0\r",
        "1774965900250\n1774965901500\n1774965902000\n",
        "1774965900250000\n1774965901500000\n1774965902000000\n",
        "1774965900250000000\n1774965901500000000\n1774965902000000000\n",
        "2026-03-31T14:05:00.25Z\n2026-03-31T16:05:01.5+02:00\n2026-03-31T14:05:02Z\n",
        "2026-03-31 14:05:00.250\n2026-03-31 14:05:01.500\n2026-03-31 14:05:02.000\n",
        "2026-03-31 14:05:00,250\n2026-03-31 14:05:01,500\n2026-03-31 14:05:02,000\n",
        "2026-03-31 14:05:00,250 INFO a\n2026-03-31 14:05:01,500 INFO b\n2026-03-31 14:05:02,000 WARN c\n",
        "0.25 [10.0.0.1:80]\n1.5 [10.0.0.1:80]\n2 [10.0.0.2:80]\n",
        "{\"time\": 0.25}\n{\"time\": 1.5}\n{\"time\": 2}\n",
        "offset_ms\n250\n1500\n2000\n",
        "path,time,status,latency_ms\n/a,1774965900.25,200,3\n/b,1774965901.5,404,7\n/c,1774965902,200,9\n",
    ];
    for file in files {
        let trace = read(file, &TraceOptions::default());
        assert_eq!((trace.arrivals, trace.length), (vec![250, 1_500, 2_000], Millis(3_000)), "{file}");
    }
}

#[test]
fn counts_are_the_same_in_every_spelling() {
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let texts = [
        COUNTS.replace("time,count\n", ""),
        COUNTS.replace(',', ";"),
        COUNTS.replace(":00,", ":00+02:00,"),
        COUNTS.replace(":00,", ":00 +0200,"),
        COUNTS.replace(":00,", ":00 UTC,"),
        COUNTS.replace(',', " "),
        COUNTS.replace(',', " , "),
        COUNTS.replace(' ', ",").replace("time", "date,time"),
        COUNTS.replace(",0\n", ",\n"),
        COUNTS.replace('\n', ",\n"),
        format!("\u{feff}sep=,\r\n{}", COUNTS.replace('\n', "\r\n")),
        format!("Requests of March\n\n{COUNTS},\nTotal,150\n"),
        "\"Time\",\"sum(increase(http_requests_total{a=\"\"b\"\",c=\"\"d\"\"}[1m]))\"\n1774965900000,120\n1774965960000,null\n1774966020000,30\n".into(),
        "Time,sum(rate(http_requests_total[1m]))\n1774965900,2\n1774965960,NaN\n1774966020,0.5\n".into(),
        "Time,web\n1774965900,2 req/s\n1774965960,0 req/s\n1774966020,0.500 req/s\n".into(),
        "Zeit;Anzahl\n31.03.2026 14:07;30,0\n31.03.2026 14:06;0\n31.03.2026 14:05;120,0\n".into(),
        "    120 31/Mar/2026:14:05\n      0 31/Mar/2026:14:06\n     30 31/Mar/2026:14:07\n".into(),
        "Series;Time;Value\na;1774965900;100\na;1774965960;0\nb;1774965900;20\nb;1774966020;30\n".into(),
        "Time,web\nUTC,req/s\n1774965900,2\n1774965960,0\n1774966020,0.5\n".into(),
        format!("```csv\n{COUNTS}```\n"),
        "Time,web\n1774965900,120 req/m\n1774965960,0 req/m\n1774966020,30 req/m\n".into(),
        "Time,sum(rate(requests_total[5m])) * 60\n1774965900,120\n1774965960,0\n1774966020,30\n".into(),
        "Time,60*sum(rate(requests_total[5m]))\n1774965900,120\n1774965960,0\n1774966020,30\n".into(),
        "Time,sum(increase(requests_total[5m]))\n1774965900,600\n1774965960,0\n1774966020,150\n".into(),
        "Time,increase(requests_total[2m]) / 120\n1774965900,2\n1774965960,0\n1774966020,0.5\n".into(),
        "Time,requests per hour\n1774965900,7200\n1774965960,0\n1774966020,1800\n".into(),
        "time,count\n202603311405,120\n202603311406,0\n202603311407,30\n".into(),
        "minute,requests\n0,120\n1,0\n2,30\n".into(),
    ];
    let encoded = [
        utf16(&format!("\u{feff}{}", COUNTS.replace(',', "\t"))),
        [gzip(&COUNTS.as_bytes()[..20]), gzip(&COUNTS.as_bytes()[20..])].concat(),
    ];
    let expected = read(COUNTS, &TraceOptions::default());
    assert_eq!((per(60_000, &expected), expected.format.as_str()), (vec![120, 0, 30], "counts per 60 s"));
    for file in texts.map(String::into_bytes).into_iter().chain(encoded) {
        let trace = read(&file, &TraceOptions::default());
        assert_eq!(
            (&trace.arrivals, trace.length),
            (&expected.arrivals, expected.length),
            "{:?}",
            String::from_utf8(file)
        );
    }
}

#[test]
fn options_say_what_a_table_means() {
    let two_series = "time,a,b\n0,1,10\n60,2,20\n";
    let cases = [
        ("0,5\n60,6\n240,7\n", TraceOptions::default(), vec![5, 6, 0, 0, 7]),
        ("time,requests per minute\n0,8\n30,4\n60,2\n90,2\n", TraceOptions::default(), vec![6, 2]),
        ("5\n3\n8\n", options(|it| it.interval = Some(Millis(60_000))), vec![5, 3, 8]),
        (two_series, options(|it| it.columns = vec!["B".into()]), vec![10, 20]),
        (two_series, options(|it| it.columns = vec!["2".into(), "3".into()]), vec![11, 22]),
        (two_series, options(|it| it.values = Some(RowMeaning::Requests)), vec![1, 1]),
        ("0,1\n60,2\n", options(|it| it.values = Some(RowMeaning::CountsPer(Millis(1_000)))), vec![60, 120]),
        ("0,100\n60,130\n120,4\n180,9\n", options(|it| it.values = Some(RowMeaning::Counter)), vec![30, 4, 5]),
        (COUNTS, options(|it| it.scale = 0.5), vec![60, 0, 15]),
        (COUNTS, options(|it| it.duration = Some(Millis(30_000))), vec![60]),
        (COUNTS, options(|it| it.from = Some(WindowStart::after(Millis(60_000)))), vec![0, 30]),
        (COUNTS, options(|it| it.from = WindowStart::at("2026-03-31 14:07").ok()), vec![30]),
    ];
    for (file, options, expected) in cases {
        assert_eq!(per(60_000, &read(file, &options)), expected, "{file} {options:?}");
    }
}

#[test]
fn fractional_counts_add_up_and_the_seed_decides_the_arrivals() {
    let file: String = (0..4_000).map(|second| format!("{second},0.25\n")).collect();
    let [one, again, other] = [1, 1, 2].map(|seed| read(&file, &options(|it| it.seed = seed)).arrivals);
    assert!((900..1_100).contains(&one.len()), "{}", one.len());
    assert_eq!(one, again);
    assert_ne!(one, other);
}

#[test]
fn access_logs_are_sorted_and_spread_within_each_second() {
    let mut log = log_line("31/Mar/2026:16:05:01 +0200").repeat(50).into_bytes();
    log.extend(log_line("31/Mar/2026:14:05:00 +0000").bytes());
    log.extend(b"10.0.0.1 - \xff\xfe [31/Mar/2026:07:05:03 -0700] \"\x16\x03\xa0\" 400 0 \"-\" \"-\"\n");
    let trace = read(&log, &TraceOptions::default());
    assert_eq!((per(1_000, &trace), trace.format.as_str()), (vec![1, 50, 0, 1], "access log"));
    assert_eq!(trace.start_unix_ms, Some(1_774_965_900_000));
    assert!(per(250, &trace)[4..8].iter().all(|count| *count > 4));
    assert_eq!(read(gzip(&log), &TraceOptions::default()), trace);
    assert_eq!(per(1_000, &read(&log, &options(|it| it.scale = 3.0))), [3, 150, 0, 3]);
    let in_zone_of_first_line = options(|it| it.from = WindowStart::at("2026-03-31 16:05:02").ok());
    assert_eq!(per(1_000, &read(&log, &in_zone_of_first_line)), [0, 1]);
    assert_eq!(per(1_000, &read(&log, &options(|it| it.duration = Some(Millis(2_000))))), [1, 50]);
}

#[test]
fn invalid_lines_are_counted_on_request() {
    let trace = read("0.5\noops\n1.5\n", &options(|it| it.skip_invalid = true));
    assert_eq!((trace.arrivals, trace.skipped_lines), (vec![500, 1_500], 1));
}

#[test]
fn bad_traces_get_line_reason_and_advice() {
    let cut_log = format!("{}10.0.0.1 - - [31/Mar", log_line("31/Mar/2026:14:05:00 +0000"));
    let cases = [
        ("", "t: is empty", "pass timestamps"),
        ("time,count\n", "t:1: \"time,count\" has no time", "one timestamp per line"),
        ("0.5\r\n\r\nsoon\r\n", "t:3: \"soon\" is not a time", "--skip-invalid"),
        ("2026-13-01 10:00:00,5\n2026-12-01 10:01:00,5\n", "t:1: the day of", "correct the line"),
        ("time,count\n0,5\n60,-1\n", "t:3: \"-1\" is not a number of requests", "not negative"),
        ("0,5\n60,many\n120,3\n", "t:2: \"many\" is not a number", "not negative"),
        ("0,5\n60,1,200\n120,3\n", "t:2: \"60,1,200\" does not have 2 columns", "correct the line"),
        ("0;1.234\n60;5\n", "t:1: \"1.234\" may mean 1.234 or 1234", "thousands separators"),
        ("0,5\n60,6\n60,7\n", "t:3: the row has the same time as line 2", "--values requests"),
        ("0,5\n1.3,6\n1.7,7\n2.7,1\n3.3,1\n", "t: has a number for each time, but", "--values requests"),
        ("03/04/2026 10:00,5\n03/04/2026 10:01,5\n", "t:1: \"03/04/2026 10:00\" may start", "YYYY-MM-DD"),
        ("time,a,b\n0,1,2\n60,1,2\n", "t: it is unclear which column", "--column"),
        (
            "time,http_requests_total\n0,1\n60,5\n",
            "t: the column \"http_requests_total\" only grows",
            "--values counter",
        ),
        ("1774965900.123 200\n1774965901.123 404\n", "t: it is unclear which column", "--values requests"),
        ("  1200 14:00\n  1200 14:01\n", "t: has times of day without a date", "keep the date"),
        ("time,rate(a[5m]) * $n\n0,1\n60,2\n", "t: it is unclear what the query", "--values rates"),
        ("5\n3\n8\n", "t: has one column that looks like counts", "--interval 1m"),
        ("46112.5,5\n46112.500694,5\n", "t: has times such as 46112.5", "YYYY-MM-DD"),
        ("0,5\n", "t: has only one count", "--interval 1m"),
        ("0,0\n60,0\n", "t: has no request to replay", "--scale"),
        ("{\"status\": \"success\", \"data\": {}}\n", "t:1: is JSON", "jq"),
        ("{\"time\": 1, \"count\": 5}\n", "t:1: is JSON", "jq"),
        ("[[1774965900, 5], [1774965960, 7]]\n", "t:1: is JSON", "jq"),
        ("1\0,\x002\0\n\0", "t: is a binary file, or UTF-16 without a byte order mark", "save it as UTF-8"),
        ("PK\x03\x04...", "t: is a spreadsheet or a ZIP archive", "save it as CSV"),
        (&cut_log, "t:2: \"10.0.0.1 - - [31/Mar\" has no time", "remove the line"),
        ("0,1e12\n60,1\n", "t: the replay would have at least 1000000000001 requests", "--scale 0.1"),
        ("0.5\n1774965900.5\n", "t:2: the replay would cover 20544 days; the limit is 7", "--duration"),
    ];
    for (file, message, advice) in cases {
        let error = trace::read("t", file.as_bytes(), &TraceOptions::default()).expect_err(file);
        assert!(error.to_string().starts_with(message) && error.advice.contains(advice), "{file}: {error:?}");
    }
}

#[test]
fn endless_cut_and_oversized_input_is_refused() {
    let packed = gzip(COUNTS.as_bytes());
    let later = options(|it| it.from = WindowStart::at("2027-01-01 00:00").ok());
    let cases: [(Box<dyn Read>, TraceOptions, &str); 4] = [
        (Box::new(std::io::repeat(b'1')), TraceOptions::default(), "t:1: the line is longer than 256 KiB"),
        (Box::new(&packed[..packed.len() - 12]), TraceOptions::default(), "cannot be read"),
        (Box::new(&b"0.5\n"[..]), options(|it| it.scale = 1e30), "the limit is 5000000"),
        (Box::new(COUNTS.as_bytes()), later, "it runs from 2026-03-31 14:05:00 to 2026-03-31 14:08:00"),
    ];
    for (input, options, message) in cases {
        let error = trace::read("t", input, &options).expect_err(message);
        assert!(error.to_string().contains(message), "{error}");
    }
}
