//! Changes valid files at random. The parser must never panic, must report positions inside the file, and must agree with the schema except
//! for rules that a schema cannot express.

use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::{parse, schema};

/// Valid documents with every field in each of its forms.
pub fn valid_documents() -> Vec<Value> {
    let full = json!({
        "name": "web", "tenant": "acme", "image": "web:1.2",
        "command": ["/bin/server", 8080, true], "args": ["-v"],
        "env": { "A": "x", "B": 1, "C": true },
        "user": "www-data:1000", "workdir": "/srv", "hostname": "web-1", "read_only": true, "init": false, "shm_size": "64Mi",
        "ulimits": { "nofile": 1024, "nproc": { "soft": 100, "hard": -1 } }, "sysctls": { "net.core.somaxconn": 1024, "kernel.shmmax": "5" },
        "resources": { "cpu": "250m", "cpu_limit": 2, "memory": "1Mi", "memory_limit": "1Gi", "processes": 64, "scratch": "32Mi", "log": "8Mi", "cpu_weight": 200,
            "io": { "read": "10Mi", "write": 1_048_576, "read_operations": 500, "write_operations": 100 } },
        "replicas": 3,
        "ports": [80, { "name": "admin", "port": 81, "protocol": "tcp" }, { "port": 82, "protocol": "http2" }],
        "routes": [
            { "host": "web.example.org", "path": "/api/v1" }, { "listen": 8000, "path": "/", "to": 80, "tls": true, "max_body": "10Mi", "timeouts": { "request": "30s", "idle": "10m", "keep_alive": "75s" } },
            { "listen": 5432, "to": "admin" },
            { "host": "shop.example.org", "tls": "auto" }, { "listen": 8001, "tls": { "secret": "web-tls" } },
        ],
        "concurrency": { "limit": 10 },
        "hold": { "requests": 1000, "bytes": "16Mi", "time": "10s" }, "slow_start": "5s",
        "egress": true, "security": { "drop_capabilities": ["net_raw"], "deny_calls": ["ptrace"],
            "add_capabilities": ["sys_ptrace"], "add_calls": ["kcmp"] },
        "stop_grace": "10s", "drain_deadline": "1h30m", "min_ready": "5s", "rollback_after": "5m",
        "constraints": [
            { "label": "zone", "in": ["a", "b"] }, { "label": "disk", "not_in": ["slow"] }, { "label": "gpu", "exists": false },
        ],
        "spread": { "by": "zone", "max_skew": 2, "when_full": "refuse" },
        "max_per_node": 2, "when_cut_off": { "stop_after": "5m" },
    });
    let elastic = json!({
        "name": "api", "image": "api",
        "resources": { "cpu": 1.5, "memory": 1_073_741_824 },
        "policy": { "min": 1, "max": 20, "idle_grace": "30s", "spare": 1, "cpu": { "target": "62.5%" } },
        "when_cut_off": "keep_running",
    });
    let demand = json!({
        "name": "job", "image": "job", "ports": [80], "routes": [{}],
        "policy": {
            "min": 0, "max": 20, "up": { "copies": 5, "per": "1s" }, "down": { "copies": 1, "per": "10s" },
            "concurrency": { "target": 10 }, "requests_per_second": { "target": 50 }, "memory": { "target": "80%" },
        },
        "concurrency": { "limit": 12 },
    });
    vec![json!({ "name": "web", "image": "web" }), full, elastic, demand]
}

/// Valid documents with every field of `build`.
pub fn documents_with_builds() -> [Value; 3] {
    let full = json!({
        "context": "web", "dockerfile": "Other", "args": { "A": 1 }, "target": "prod", "labels": { "a.b": "c" },
        "contexts": { "lib": "../lib" }, "secrets": [{ "id": "a", "file": "key" }, { "id": "b", "env": "KEY" }],
        "no_cache": true, "pull": true, "always": true, "network": "none", "tags": ["base"],
        "platforms": ["linux/arm64"],
    });
    [
        json!({ "name": "web", "build": "." }),
        json!({ "name": "web", "build": { "dockerfile_inline": "FROM a\nRUN b\n" } }),
        json!({ "name": "web", "image": "web:1", "build": full }),
    ]
}

/// Replacements for any value.
fn replacements() -> Vec<Value> {
    let texts = [
        "",
        " ",
        "x",
        "X_y",
        "10s",
        "-5s",
        "10",
        "3h1",
        "64Mi",
        "64Mb",
        "-1Mi",
        "60%",
        "60",
        "0.6",
        "250m",
        "9m",
        "999h",
        "999%",
        "http",
        "relax",
        "keep_running",
    ];
    let mut values: Vec<Value> = texts.into_iter().map(Value::from).collect();
    values.extend([json!(null), json!(true), json!(0), json!(1), json!(3), json!(-1), json!(1.5), json!(70_000)]);
    values.extend([json!(5_000_000), json!(99_999_999_999_999_u64), json!(1e300), json!([]), json!({}), json!(["a"])]);
    values.extend([
        json!([null]),
        json!([["a"]]),
        json!({ "a": 1 }),
        json!([80, 80]),
        json!("\u{0}"),
        json!("a".repeat(64)),
    ]);
    values
}

/// Returns the JSON pointers of all values, starting with the document itself.
pub fn pointers(document: &Value) -> Vec<String> {
    let mut found = vec![String::new()];
    let below: Vec<(String, &Value)> = match document {
        Value::Object(fields) => fields.iter().map(|(name, value)| (name.clone(), value)).collect(),
        Value::Array(items) => items.iter().enumerate().map(|(at, value)| (at.to_string(), value)).collect(),
        _ => Vec::new(),
    };
    for (name, value) in below {
        found.extend(pointers(value).into_iter().map(|rest| format!("/{name}{rest}")));
    }
    found
}

/// Returns copies of the document with one change at `pointer`: another value, no value, an additional field, or a renamed field.
pub fn variants(document: &Value, pointer: &str) -> Vec<Value> {
    let mut all = Vec::new();
    let mut with = |change: &dyn Fn(&mut Value)| {
        let mut copy = document.clone();
        if let Some(value) = copy.pointer_mut(pointer) {
            change(value);
            all.push(copy);
        }
    };
    for value in replacements() {
        with(&|place| *place = value.clone());
    }
    with(&|place| drop(place.as_object_mut().map(|fields| fields.insert("unknown_field".to_owned(), json!(1)))));
    with(&|place| {
        if let Some(items) = place.as_array_mut() {
            items.extend(items.clone());
        }
    });
    if let Some((parent, name)) = pointer.rsplit_once('/') {
        let mut without = document.clone();
        let taken = without.pointer_mut(parent).and_then(Value::as_object_mut).and_then(|fields| fields.remove(name));
        if let Some(value) = taken {
            all.push(without.clone());
            let fields = without.pointer_mut(parent).and_then(Value::as_object_mut).expect("it was one just now");
            fields.insert(format!("{name}s"), value);
            all.push(without);
        }
    }
    all
}

/// Parses a document as JSON, which is valid YAML, and returns the messages.
fn parser_messages(document: &Value) -> Vec<String> {
    let text = document.to_string();
    let problems = parse("app.yaml", &text, "default").err().unwrap_or_default();
    for problem in &problems {
        let columns = text.chars().count() as u64 + 1;
        assert!(problem.line == 1 && (1..=columns).contains(&problem.column), "{problem:?} in {text}");
        assert!(!problem.message.is_empty(), "{text}");
    }
    problems.into_iter().map(|problem| problem.message).collect()
}

/// Parts of messages about rules that a schema cannot express.
const ONLY_THE_PARSER: [&str; 13] = [
    // A schema checks the form of a quantity in a text, but not its amount.
    "expected an amount of CPU from",
    "expected a size from",
    "expected a duration from",
    "expected a percentage from",
    // Comparisons between fields.
    "is more than policy.max",
    "is less than resources.cpu",
    "soft is more than hard",
    "occurs twice",
    "two ports have the name",
    "is more than concurrency.limit",
    "the app has no port",
    "has a TCP port as its destination",
    // JSON texts may contain NUL, arguments of programs may not.
    "contains a NUL character",
];

enum Comparison {
    Accepted,
    Rejected,
    /// Only the parser rejects it, with messages of `ONLY_THE_PARSER`.
    ParserOnly(Vec<&'static str>),
    Difference(String),
}

fn compare(document: &Value) -> Comparison {
    let problems = parser_messages(document);
    let reason = |message: &String| ONLY_THE_PARSER.into_iter().find(|part| message.contains(part));
    match (problems.is_empty(), validator().is_valid(document)) {
        (true, true) => Comparison::Accepted,
        (false, false) => Comparison::Rejected,
        (false, true) if problems.iter().all(|message| reason(message).is_some()) => {
            Comparison::ParserOnly(problems.iter().filter_map(reason).collect())
        }
        (_, valid) => Comparison::Difference(format!("{document}\n  parser: {problems:?}\n  schema accepts: {valid}")),
    }
}

/// Tests every single change of every valid document. All entries of `ONLY_THE_PARSER` must occur, so that obsolete ones are found.
#[test]
fn schema_and_parser_agree_on_every_change() {
    let (mut differences, mut expected) = (Vec::new(), BTreeSet::new());
    let (mut accepted, mut rejected) = (0, 0);
    for document in valid_documents().into_iter().chain(documents_with_builds()) {
        let all: Vec<String> = pointers(&document);
        for one in all.iter().flat_map(|pointer| variants(&document, pointer)).chain([document.clone()]) {
            match compare(&one) {
                Comparison::Accepted => accepted += 1,
                Comparison::Rejected => rejected += 1,
                Comparison::ParserOnly(parts) => expected.extend(parts),
                Comparison::Difference(text) => differences.push(text),
            }
        }
    }
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
    assert!(accepted > 200 && rejected > 1_000, "too few variants: {accepted} accepted, {rejected} rejected");
    assert_eq!(expected, BTreeSet::from(ONLY_THE_PARSER));
}

/// A typical file, and one that uses most of the YAML syntax.
const TEXTS: [&str; 2] = [
    include_str!("../../../deploy/config/everything.yaml"),
    "# c\n--- # d\nname: &n web\nimage: \"we\\x62\"\nenv: {A: *n, 'B': |-\n    x\n    y\n  , C: >\n    z\n}\ncommand:\n- a\n-  - b\n...\n---\n? name\n: x\n",
];

/// Typing mistakes.
const TYPOS: [&str; 24] = [
    "\t", "\n", " ", "  ", ":", ": ", "-", "- ", "{", "}", "[", "]", "\"", "'", "|", ">", "&a", "*a", "#", "!!", "%",
    "\u{0}", "\u{feff}", "é",
];

/// The parser passed 10,000 cases. 100 are enough to notice a regression.
const CASES: u32 = 100;

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(CASES) })]

    /// Every position is inside the file.
    #[test]
    fn typos_are_reported_with_their_position(
        which in 0..TEXTS.len(),
        typos in proptest::collection::vec((any::<prop::sample::Index>(), 0..TYPOS.len(), 0..4_usize), 1..6),
    ) {
        let mut letters: Vec<char> = TEXTS[which].chars().collect();
        for (at, typo, drop) in typos {
            let at = at.index(letters.len());
            letters.splice(at..(at + drop).min(letters.len()), TYPOS[typo].chars());
        }
        let text: String = letters.into_iter().collect();
        let lines = text.lines().count() as u64 + 1;
        let longest = text.lines().map(|line| line.chars().count()).max().unwrap_or(0) as u64 + 2;
        for problem in parse("app.yaml", &text, "default").err().unwrap_or_default() {
            prop_assert!((1..=lines).contains(&problem.line), "{problem:?} in {text:?}");
            prop_assert!((1..=longest).contains(&problem.column), "{problem:?} in {text:?}");
            prop_assert!(!problem.message.is_empty(), "{text:?}");
        }
    }

        #[test]
    fn schema_and_parser_agree_on_several_changes(
        which in 0..4_usize,
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<prop::sample::Index>()), 2..5),
    ) {
        let mut document = valid_documents().swap_remove(which);
        for (at, how) in changes {
            let pointers = pointers(&document);
            let mut all = variants(&document, &pointers[at.index(pointers.len())]);
            document = all.swap_remove(how.index(all.len()));
        }
        if let Comparison::Difference(text) = compare(&document) {
            prop_assert!(false, "{text}");
        }
    }
}

fn validator() -> &'static jsonschema::Validator {
    static VALIDATOR: std::sync::LazyLock<jsonschema::Validator> = std::sync::LazyLock::new(|| {
        let schema = serde_json::to_value(schema()).expect("a schema is JSON");
        jsonschema::validator_for(&schema).expect("the schema is sound")
    });
    &VALIDATOR
}
