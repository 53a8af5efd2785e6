//! Checks that parser, printer and schema have the same fields, and that a printed app is parsed to the same spec.

use std::collections::BTreeSet;

use bellows_proto::types::app_spec::Scale;
use bellows_proto::types::{AppSpec, Confinement, DiskRates, RouteTimeouts};
use proptest::prelude::*;
use proptest::sample::Index;
use serde_json::{Value, json};

use super::mutations::{documents_with_builds, pointers, valid_documents, variants};
use super::{parse, parse_declared, schema, to_app_file};

/// Not printed, because the spec has only the file's content.
const NOT_PRINTED: [&str; 3] = ["File.binary", "File.from", "File.private"];

/// Returns documents that together have every field with a value that is printed.
fn examples() -> Vec<Value> {
    let everything = include_str!("../../../deploy/config/everything.yaml");
    let demand = include_str!("../../../deploy/config/demand.yaml");
    let ulimits: serde_json::Map<_, _> =
        bellows_linux::ULIMITS.into_iter().map(|(name, _)| (name.to_owned(), json!(1))).collect();
    let rest = json!({
        "name": "db", "image": "db", "ulimits": ulimits, "canary": [{ "share": "5%", "for": "10m" }],
        "policy": { "max": 2, "idle_grace": "auto", "concurrency": { "target": 5 } },
        "resources": { "cpu": "100m" }, "hold": { "requests": 5 },
        "ports": [{ "port": 5432, "protocol": "tcp", "proxy_protocol": true }],
        "egress": [{ "to": "192.0.2.0/24", "ports": [80, 443] }],
        "secrets": [{ "name": "key", "owner": "postgres", "mode": "0440" }],
        "host_folders": [{ "source": "/srv", "path": "/srv", "writable": true }],
    });
    let in_project = json!({
        "name": "shop-web", "project": "shop", "image": "web", "aliases": ["web", "web_1.local"], "all_ports": true,
        "strategy": "recreate", "depends_on": ["shop-db"], "resources": { "scratch_on": "disk" },
        "before_release": { "command": ["manage"], "args": ["migrate"], "retries": 2, "deadline": "10m" },
        "health": { "readiness": { "http": { "port": 80, "follow_redirects": true } } },
        "secrets": [{ "name": "password", "env": "URL", "template": "db://app:{secret:url}@db" }],
        "volumes": [{ "name": "static", "path": "/static", "read_only": true, "copy": false }],
        "files": [{ "path": "/icon", "base64": "AP8=" }, { "path": "/empty", "entries": [] }, { "path": "/site", "entries": [
            { "path": "a" }, { "path": "a/text", "content": "" }, { "path": "b", "base64": "AP8=" }, { "path": "c", "link": "a" },
        ] }],
    });
    let nightly = json!({
        "name": "nightly", "kind": "job", "image": "web", "retries": 3, "deadline": "1h",
        "schedule": { "cron": "0 3 * * *", "time_zone": "Europe/Berlin", "overlap": "replace", "missed": "skip" },
    });
    let chat = json!({ "name": "chat", "image": "chat", "ports": [80], "sticky": { "cookie": "room" } });
    let of_compose = json!({
        "name": "broker", "image": "broker", "depends_on": ["db"],
        "assumed_shared": ["/media"],
        "image_volumes": { "prefix": "broker", "sizes": { "broker--data": "8Gi" } },
        "like_docker": {
            "max_restarts": 5, "ignore_image_check": true, "interval": "10s", "timeout": "5s", "retries": 6,
            "start_period": "1m", "start_interval": "2s", "only_started": ["db"],
        },
    });
    let mut examples = valid_documents();
    let signals = include_str!("../../../deploy/config/signals.yaml");
    let files =
        [everything, demand, signals].map(|file| serde_saphyr::from_str(file).expect("the example file is YAML"));
    examples.extend(files.into_iter().chain([rest, in_project, nightly, chat, of_compose]));
    examples
}

fn spec_of(document: &Value) -> Option<AppSpec> {
    parse("app.yaml", &document.to_string(), "default").ok()?.pop()
}

fn example_specs() -> Vec<AppSpec> {
    examples().iter().map(|document| spec_of(document).unwrap_or_else(|| panic!("invalid: {document}"))).collect()
}

/// Returns all fields of the schema as `Definition.field`.
fn fields_of_schema(schema: &Value) -> BTreeSet<String> {
    let definitions = schema["$defs"].as_object().expect("the schema has definitions");
    let mut fields = BTreeSet::new();
    for (block, definition) in definitions.iter().map(|(name, one)| (name.as_str(), one)).chain([("App", schema)]) {
        let names = definition["properties"].as_object().into_iter().flat_map(serde_json::Map::keys);
        fields.extend(names.map(|name| format!("{block}.{name}")));
    }
    fields
}

/// Adds the fields of `value` as `Definition.field`. `part` is the value's schema, which belongs to the definition `block`.
fn collect_fields(schema: &Value, block: &str, part: &Value, value: &Value, found: &mut BTreeSet<String>) {
    if let Some(name) = part["$ref"].as_str().and_then(|path| path.strip_prefix("#/$defs/")) {
        return collect_fields(schema, name, &schema["$defs"][name], value, found);
    }
    for form in part["anyOf"].as_array().into_iter().flatten() {
        collect_fields(schema, block, form, value, found);
    }
    for item in value.as_array().into_iter().flatten() {
        collect_fields(schema, block, &part["items"], item, found);
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        if let Some(field) = part["properties"].get(name) {
            found.insert(format!("{block}.{name}"));
            collect_fields(schema, block, field, value, found);
        }
    }
}

/// The parser rejects every field that is not in a block's format, and each such field is in the schema. So this covers all fields.
#[test]
fn every_field_of_the_schema_is_printed() {
    let schema = serde_json::to_value(schema()).expect("a schema is JSON");
    let validator = jsonschema::validator_for(&schema).expect("the schema is sound");
    let mut printed = BTreeSet::new();
    for example in examples().into_iter().chain(documents_with_builds()) {
        let file = parse_declared("app.yaml", &example.to_string(), "default").expect("it parses")[0].to_app_file();
        let document: Value = serde_saphyr::from_str(&file).expect("the printed file is YAML");
        assert!(validator.is_valid(&document), "the schema rejects:\n{file}");
        collect_fields(&schema, "App", &schema, &document, &mut printed);
    }
    let missing: Vec<String> = fields_of_schema(&schema).difference(&printed).cloned().collect();
    assert_eq!(
        missing, NOT_PRINTED,
        "add each new field to deploy/config/everything.yaml, with a value that is printed"
    );
}

#[test]
fn printed_files_keep_their_layout() {
    let mut specs = example_specs();
    // What only the controller or a client of the API can set.
    let mut stored = specs.iter().find(|spec| spec.name == "job").expect("an example has several targets").clone();
    stored.image_digest = "sha256:0123".to_owned();
    stored.restarts = 2;
    stored.scratch_bytes = 0;
    stored.log_bytes = 0;
    let Some(Scale::Elastic(policy)) = &mut stored.scale else { panic!("the example has a policy") };
    policy.policies.reverse();
    specs.push(stored);
    insta::assert_snapshot!(specs.iter().map(to_app_file).collect::<Vec<_>>().join("---\n"));
}

/// Removes what a printed file does not show: whether the default memory was written out, and blocks without fields.
fn normalized(mut spec: AppSpec) -> AppSpec {
    spec.default_memory = false;
    spec.ports_without_protocol.clear();
    spec.concurrency.take_if(|concurrency| *concurrency == Default::default());
    spec.disk_rates.take_if(|rates| *rates == DiskRates::default());
    spec.security.take_if(|security| *security == Confinement::default());
    spec.hold.take_if(|hold| *hold == bellows_types::app::HoldLimits::default().into());
    for route in &mut spec.routes {
        route.timeouts.take_if(|timeouts| *timeouts == RouteTimeouts::default());
    }
    spec
}

fn assert_round_trip(spec: AppSpec) {
    let file = to_app_file(&spec);
    let again = parse("app.yaml", &file, "other").unwrap_or_else(|problems| panic!("{problems:?} in:\n{file}"));
    assert_eq!(again.into_iter().map(normalized).collect::<Vec<_>>(), [normalized(spec)], "{file}");
}

#[test]
fn printed_examples_mean_the_same() {
    example_specs().into_iter().for_each(assert_round_trip);
}

#[test]
fn characters_that_yaml_allows_only_as_escapes_are_escaped() {
    for c in ['\u{7f}', '\u{85}', '\u{9f}', '\u{fffe}', '\u{ffff}'] {
        let mut spec =
            spec_of(&json!({"name": "a", "image": "a", "files": [{"path": "/f", "content": "x"}]})).expect("valid");
        spec.command = vec![format!("a{c}b")];
        spec.mounts.as_mut().expect("it has a file").files[0].content = format!("a{c}b\n");
        assert_round_trip(spec);
    }
}

/// The controller converts a spec to the domain type and back before it stores the spec or sends it to an agent.
#[test]
fn the_domain_type_keeps_every_field() {
    for spec in example_specs() {
        let domain = bellows_types::AppSpec::try_from(spec.clone()).expect("the example is valid");
        // The controller makes volumes and a number of replicas of these fields.
        assert_eq!(
            AppSpec::from(&domain),
            AppSpec { image_volumes: None, assumed_shared: Vec::new(), default_replicas: false, ..normalized(spec) }
        );
    }
}

/// Numbers, quantities, and texts that YAML may read as something else.
fn values() -> impl Strategy<Value = Value> {
    let texts = prop_oneof![
        "[0-9]{1,4}(ms|s|m|h|Ki|Mi|G|%|\\.[0-9]%|\\.[0-9]{1,3})",
        "/?[a-z][a-z0-9._-]{0,6}",
        "null|~|Yes|no|true|\\.inf|NaN|0x1f|0o7|1e3|1_000|<<|---",
        "[ -~]{0,8}",
        "[a \t\n#:é-]{0,8}\n",
        "(?s).{0,4}\n?",
    ];
    prop_oneof![1 => (0..70_000_u64).prop_map(Value::from), 4 => texts.prop_map(Value::from)]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    /// Changes an example step by step, and keeps each change after which it is still valid.
    #[test]
    fn printed_apps_mean_the_same(
        example: Index,
        changes in proptest::collection::vec((any::<Index>(), any::<Index>(), proptest::option::weighted(0.7, values())), 1..60),
    ) {
        let mut document = example.get(&examples()).clone();
        for (at, variant, value) in changes {
            let pointer = at.get(&pointers(&document)).clone();
            let changed = match value {
                Some(value) => {
                    let mut changed = document.clone();
                    *changed.pointer_mut(&pointer).expect("the pointer is from this document") = value;
                    changed
                }
                None => variant.get(&variants(&document, &pointer)).clone(),
            };
            if let Some(spec) = spec_of(&changed) {
                assert_round_trip(spec);
                document = changed;
            }
        }
    }
}

#[test]
fn a_single_writer_of_a_shared_volume_is_stopped_first_unless_its_file_says_otherwise() {
    for (volume, more, expected) in [
        ("", "", true),
        ("", "policy: {min: 1, max: 1, cpu: {target: 60%}}", true),
        ("", "strategy: rolling", false),
        ("", "replicas: 2", false),
        ("read_only: true", "", false),
    ] {
        let file = format!("{{name: db, image: db, volumes: [{{name: d, path: /d, shared: true, {volume}}}], {more}}}");
        let spec = crate::parse("-", &file, "default").expect("valid").remove(0);
        let printed = crate::parse("-", &to_app_file(&spec), "default").expect("valid").remove(0);
        assert_eq!([spec.recreate, printed.recreate], [expected; 2], "{file}");
    }
}
