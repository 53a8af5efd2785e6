//! Invalid app files and unknown names: the error has the position, the expected value or the closest name, and nothing changes.

use std::fmt::Write;
use std::path::Path;

use serde_json::Value;

use crate::executable::bellows;
use crate::image_support::{Compression, Layer, TestImage};
use crate::mock_controller::MockController;
use crate::servers::{self, ServerProcess};

const WEB: &str = "name: web\nimage: web\n";

/// Returns titles and contents. The parser's own tests cover the mistakes of each field.
fn invalid_files() -> Vec<(&'static str, Vec<u8>)> {
    let web = |more: &str| format!("{WEB}{more}").into_bytes();
    vec![
        ("empty", Vec::new()),
        ("blank lines and comments only", b"\n# nothing\n\n---\n".to_vec()),
        ("a list", b"- name: web\n".to_vec()),
        ("a tab", web("\treplicas: 3\n")),
        ("an unclosed bracket", web("command: [sleep, 3\nreplicas: 1\n")),
        ("an unclosed quote", b"name: \"web\nimage: web\n".to_vec()),
        ("indentation", b"name: web\n  image: web\n".to_vec()),
        ("a repeated field", web("replicas: 3\nreplicas: 4\n")),
        ("a repeated nested field", web("resources: {cpu: 1, cpu: 2}\n")),
        ("an alias without an anchor", b"name: web\nimage: *missing\n".to_vec()),
        ("an alias of itself", web("env: &a {B: *a}\n")),
        ("nested too deep", web(&format!("command: {}\n", "[".repeat(50_000)))),
        ("nested too deep, and closed", web(&format!("command: {}{}\n", "[".repeat(50_000), "]".repeat(50_000)))),
        ("exponential aliases", exponential_aliases()),
        ("a NUL", b"name: web\0\nimage: web\n".to_vec()),
        ("a bell in a name", b"name: \"we\\ab\"\nimage: web\n".to_vec()),
        ("not UTF-8", b"name: web\nimage: caf\xe9\n".to_vec()),
        ("UTF-16", "\u{feff}name: web\n".encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("an executable", b"\x7fELF\x02\x01\x01\0\0\0\xe8\xff".to_vec()),
        ("too large", vec![b'#'; (4 << 20) + 1]),
        ("nothing but a name", b"name: web\n".to_vec()),
        ("unknown fields", web("replica: 3\nresource: {cpu: 1}\nmax-per-node: 2\nflavour: mild\n")),
        (
            "unknown nested fields",
            web("resources: {cpus: 1, mem: 64Mi}\npolicy: {min: 1, max: 2, cpu: {targt: 60%}}\n"),
        ),
        ("wrong types", web("replicas: three\ncommand: sleep 3\nenv: [A=1]\nports: {a: 1}\nresources: lots\n")),
        ("impossible resources", web("resources: {cpu: 0, memory: 10k, processes: 0, scratch: 1000Ti, log: 1}\n")),
        ("negative and absurd counts", web("replicas: -3\nmax_per_node: 0\n")),
        ("a count beyond any cluster", web("replicas: 99999999999999999999\n")),
        ("a count with a fraction", web("replicas: 1.5\n")),
        ("an endless duration", web("stop_grace: 3000h\ndrain_deadline: .inf\n")),
        ("a count and a policy", web("replicas: 3\npolicy: {min: 1, max: 4, cpu: {target: 60%}}\n")),
        ("contradicting limits", web("policy: {min: 5, max: 4, spare: 9, cpu: {target: 160%}}\n")),
        ("a policy without a target", web("policy: {min: 1, max: 4}\n")),
        ("a CPU policy with min 0", web("policy: {min: 0, max: 4, cpu: {target: 60%}}\n")),
        ("a repeated port", web("ports: [80, {port: 80}, {name: a, port: 81}, {name: a, port: 82}]\n")),
        ("a constraint with two operators", web("constraints: [{label: zone, in: [a], exists: true}]\n")),
        ("one app twice", web("---\nname: web\nimage: web\n")),
        ("the second of three wrong", web("---\nname: db\n---\nname: cache\nimage: cache\n")),
        ("invalid YAML in the third", web("---\nname: db\nimage: db\n---\nname: [\n")),
    ]
}

/// Aliases that double on each line: 2^40 values from a few bytes.
fn exponential_aliases() -> Vec<u8> {
    let mut yaml = format!("{WEB}x0: &x0 [a, b]\n");
    for level in 1..40 {
        writeln!(yaml, "x{level}: &x{level} [*x{0}, *x{0}]", level - 1).expect("writing to a String works");
    }
    yaml.into_bytes()
}

#[test]
fn invalid_files_are_rejected() {
    let mock = MockController::start();
    let file = mock.home.path().join("app.yaml");
    let path = file.to_str().expect("a temporary path is UTF-8");
    let mut output = String::new();
    for (title, bytes) in invalid_files() {
        std::fs::write(&file, bytes).expect("a temporary file");
        let rejected = mock.run(&["apply", "-f", path]);
        assert_eq!((rejected.code, rejected.out.as_str()), (2, ""), "{title}: {rejected:?}");
        assert!(rejected.err.contains("\n hint: "), "{title} has no hint: {rejected:?}");
        writeln!(output, "# {title}\n{}", rejected.error_snapshot(&[(path, "app.yaml")]))
            .expect("writing to a String works");
        let json = mock.run(&["apply", "-f", path, "-o", "json"]).error();
        assert_eq!((json["kind"].as_str(), json["exit_code"].as_i64()), (Some("usage"), Some(2)), "{title}");
        for problem in json["problems"].as_array().expect("a list") {
            assert!(problem["line"].as_u64() > Some(0) && problem["column"].as_u64() > Some(0), "{title}: {problem}");
        }
    }
    assert!(mock.requests().is_empty(), "nothing was sent: {:?}", mock.requests());
    std::fs::write(&file, WEB).expect("a temporary file");
    assert_eq!(mock.run(&["apply", "-f", path]).code, 0, "a valid file is accepted afterwards");
    insta::assert_snapshot!(output);
}

#[test]
fn unusual_but_valid_files() {
    let mock = MockController::start();
    let file = mock.home.path().join("app.yaml");
    let path = file.to_str().expect("a temporary path is UTF-8");
    for (title, text, apps) in [
        ("a byte order mark", format!("\u{feff}{WEB}"), 1),
        ("Windows line endings", WEB.replace('\n', "\r\n"), 1),
        ("JSON", r#"{"name": "web", "image": "web", "replicas": 3}"#.to_owned(), 1),
        ("no newline at the end", WEB.trim_end().to_owned(), 1),
        ("document markers", format!("%YAML 1.2\n---\n{WEB}...\n"), 1),
        ("several, one of them empty", format!("---\n---\n{WEB}---\nname: db\nimage: web\n---\n"), 2),
        ("an alias", "name: &n web\nimage: *n\nenv: {A: *n}\n".to_owned(), 1),
    ] {
        std::fs::write(&file, text).expect("a temporary file");
        let taken = mock.run(&["apply", "-f", path]);
        assert_eq!((taken.code, taken.out.lines().count()), (0, apps), "{title}: {taken:?}");
    }
}

/// A real controller with an image and the app `web`.
struct WebCluster {
    controller: ServerProcess,
    home: tempfile::TempDir,
}

impl WebCluster {
    fn start() -> Self {
        let home = tempfile::tempdir().expect("a temporary folder");
        let controller = servers::controller(&home.path().join("state"), &[]).expect("it starts");
        let cluster = Self { controller, home };
        let layout = cluster.home.path().join("layout");
        let layers = [Layer::default().file("app", b"x").finish()];
        TestImage::new(&layers, Compression::Gzip).write_layout(&layout, "1").expect("a temporary folder");
        cluster.run_json(&["image", "load", layout.to_str().expect("a temporary path is UTF-8"), "--name", "web"]);
        let applied = cluster.apply(WEB, &[]);
        assert_eq!(applied.code, 0, "{applied:?}");
        cluster
    }

    fn run_json(&self, words: &[&str]) -> Value {
        let done = self.controller.run(&[words, &["-o", "json"]].concat());
        assert_eq!(done.code, 0, "{words:?}: {done:?}");
        done.json()
    }

    fn apply(&self, yaml: &str, more: &[&str]) -> crate::executable::Outcome {
        let file = self.home.path().join("app.yaml");
        std::fs::write(&file, yaml).expect("a temporary file");
        self.controller.run(&[&["apply", "-f", file.to_str().expect("a temporary path is UTF-8")], more].concat())
    }
}

#[test]
fn unknown_names() {
    let cluster = WebCluster::start();
    cluster.run_json(&["registry", "set", "docker.io", "--blocked"]);
    let before = cluster.run_json(&["apps"]);
    let mut output = String::new();
    for words in [
        &["scale", "wbe", "5"][..],
        &["scale", "shop", "5"],
        &["scale", "web", "5", "--tenant", "acme"],
        &["scale", "web", "5", "--expect", "7"],
        &["scale", "web", "2000000"],
        &["rm", "weeb"],
        &["explain", "wep"],
        &["replicas", "wep"],
        &["logs", "wep"],
        &["image", "rm", "weg"],
        &["drain", "node-7"],
        &["cordon", "node-7"],
        &["uncordon", "node-7"],
        &["node", "rm", "node-7"],
    ] {
        let rejected = cluster.controller.run(words);
        assert!(rejected.code != 0 && rejected.out.is_empty(), "{words:?}: {rejected:?}");
        writeln!(output, "$ bellows {}\n{}", words.join(" "), rejected.error_snapshot(&[]))
            .expect("writing to a String works");
    }
    let rejected = cluster.apply("name: shop\nimage: wep\n", &[]);
    writeln!(output, "# an unknown image\n{}", rejected.error_snapshot(&[])).expect("writing to a String works");
    let large = format!("{WEB}env: {{{}}}\n", (0..1_100).map(|n| format!("A{n}: x")).collect::<Vec<_>>().join(", "));
    let rejected = cluster.apply(&large, &[]);
    writeln!(output, "# too many environment variables\n{}", rejected.error_snapshot(&[]))
        .expect("writing to a String works");
    assert_eq!(cluster.run_json(&["apps"]), before, "nothing has changed");
    assert_eq!(cluster.run_json(&["scale", "web", "5"])["changed"], true, "the correct name works");
    insta::assert_snapshot!(output);
}

/// Returns app files with values at their limits and beyond, and whether they are valid.
fn values_at_their_limits() -> Vec<(String, bool)> {
    let one = |text: &str, valid| (format!("{WEB}{text}\n"), valid);
    let mut cases = Vec::new();
    for (field, valid, invalid) in [
        ("replicas: ?", &["0", "1000000"][..], &["1000001", "4294967296"][..]),
        ("resources: {cpu: ?}", &["10m", "0.01", "4096"], &["9m", "0.009", "4097", "4096001m"]),
        ("resources: {memory: ?}", &["1Mi", "64Ti"], &["1048575", "70368744177665"]),
        ("resources: {processes: ?}", &["1", "4194304"], &["0", "4194305"]),
        ("resources: {scratch: ?}", &["64Ki", "64Ti"], &["0", "65535", "70368744177665"]),
        ("resources: {log: ?}", &["64Ki", "64Gi"], &["0", "65535", "68719476737"]),
        ("ports: [?]", &["1", "65535"], &["0", "65536"]),
        ("stop_grace: ?", &["0s", "24h"], &["86400001ms"]),
        ("drain_deadline: ?", &["0s", "24h"], &["86400001ms"]),
        ("when_cut_off: {stop_after: ?}", &["1s", "24h"], &["999ms", "86400001ms"]),
        ("health: {startup: {tcp: ?}}", &["1", "65535"], &["0", "65536"]),
        ("health: {startup: {tcp: 80, initial_delay: ?}}", &["0s", "24h"], &["86400001ms"]),
        ("health: {liveness: {tcp: 80, period: ?}}", &["100ms", "24h"], &["99ms", "86400001ms"]),
        ("health: {liveness: {tcp: 80, timeout: ?}}", &["10ms", "24h"], &["9ms", "86400001ms"]),
        ("health: {liveness: {tcp: 80, success_threshold: ?}}", &["1"], &["0", "2"]),
        ("health: {readiness: {tcp: 80, success_threshold: ?}}", &["1", "1000"], &["0", "1001"]),
        ("health: {readiness: {tcp: 80, failure_threshold: ?}}", &["1", "1000"], &["0", "1001"]),
        ("health: {readiness: {http: {port: 80, path: ?}}}", &["/", "/a?b=%20"], &["a", "'/a b'"]),
        ("max_per_node: ?", &["1", "1000000"], &["0", "1000001"]),
        ("spread: {by: zone, max_skew: ?}", &["1", "1000000"], &["0", "1000001"]),
        ("spread: {by: ?}", &["node", "a.b/c-d_E"], &["''", "a b"]),
        ("constraints: [{label: ?, exists: true}]", &["zone", "a.b/c-d_E"], &["''", "a b"]),
        ("ports: [{port: 80, name: ?}]", &["http"], &["Http", "-a"]),
        ("policy: {max: 1000000, min: ?, cpu: {target: 60%}}", &["1", "1000000"], &["0", "1000001"]),
        ("policy: {max: ?, cpu: {target: 60%}}", &["1", "1000000"], &["0", "1000001"]),
        ("policy: {max: 9, spare: ?, cpu: {target: 60%}}", &["0", "9"], &["10"]),
        ("policy: {max: 9, idle_grace: ?, cpu: {target: 60%}}", &["0s", "24h"], &["86400001ms"]),
        ("policy: {max: 9, cpu: {target: ?}}", &["1%", "100%"], &["0.9%", "100.1%"]),
    ] {
        cases.extend(valid.iter().map(|value| one(&field.replace('?', value), true)));
        cases.extend(invalid.iter().map(|value| one(&field.replace('?', value), false)));
    }
    cases
}

/// The tests of the controller check that it also rejects what the parser rejects.
#[test]
fn the_controller_accepts_what_the_parser_accepts() {
    let cluster = WebCluster::start();
    let mut valid_apps = String::new();
    for (at, (yaml, valid)) in values_at_their_limits().into_iter().enumerate() {
        if valid {
            write!(valid_apps, "---\n{}", yaml.replace("name: web", &format!("name: web{at}")))
                .expect("writing to a String works");
        } else {
            let rejected = cluster.apply(&yaml, &["--dry-run"]);
            assert!(rejected.code == 2 && rejected.err.contains("app.yaml:3:"), "{yaml}: {rejected:?}");
        }
    }
    let taken = cluster.apply(&valid_apps, &["--dry-run"]);
    assert_eq!(taken.code, 0, "{taken:?}");
    assert_eq!(cluster.run_json(&["apps"]).as_array().map(Vec::len), Some(1), "a dry run changes nothing");
}

#[test]
fn mistakes_are_reported_without_a_controller() {
    let rejected =
        crate::executable::bellows_with_stdin(Path::new("/nonexistent"), &["apply", "-f", "-"], "name: web\n");
    assert_eq!(rejected.code, 2, "{rejected:?}");
    assert_eq!(bellows(Path::new("/nonexistent"), &["schema"]).code, 0);
}

#[test]
fn at_most_twenty_mistakes_of_a_file_are_printed() {
    let fields = |count, indent: &str| (0..count).map(|n| format!("{indent}unknown{n}: 1\n")).collect::<String>();
    let apply = |file: &str, format| {
        crate::executable::bellows_with_stdin(Path::new("/nonexistent"), &["apply", "-f", "-", "-o", format], file)
    };
    for (start, indent) in [(WEB, ""), ("services:\n  web:\n    image: web\n", "    ")] {
        for (count, rest) in [(20, None), (27, Some("  and 7 more in stdin; --output json lists all"))] {
            let file = format!("{start}{}", fields(count, indent));
            let err = apply(&file, "table").err;
            assert_eq!(err.lines().filter(|line| line.starts_with("  stdin:")).count(), 20, "{err}");
            assert_eq!(err.lines().find(|line| line.contains(" more in ")), rest, "{err}");
            assert_eq!(apply(&file, "json").error()["problems"].as_array().map(Vec::len), Some(count));
        }
    }
}
