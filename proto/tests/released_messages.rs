//! The previous release's agents, clients and logs use these messages: fields, enum values and calls may be added, never changed or removed.

use std::collections::BTreeSet;
use std::path::Path;

use protox::prost_reflect::{DescriptorPool, EnumDescriptor, MessageDescriptor, ServiceDescriptor};

const FILES: [&str; 5] = ["types", "operator", "node", "member", "log"];

/// No supported peer needs these, and no store has them. Their numbers are reserved.
const REMOVED: [&str; 4] = [
    "bellows.node.v1.AppStatistics.latencies",
    "bellows.node.v1.VOLUME_OPERATION_ENSURE",
    "bellows.node.v1.VOLUME_OPERATION_IMPORT",
    "bellows.node.v1.VOLUME_OPERATION_REMOVE",
];

/// One line for each field, enum value and call of the `.proto` files in `folder`.
fn definitions(folder: &Path) -> BTreeSet<String> {
    let files = FILES.map(|name| format!("bellows/{name}.proto"));
    let compiled = protox::compile(files, [folder]).unwrap_or_else(|error| panic!("{}: {error:?}", folder.display()));
    let pool = DescriptorPool::from_file_descriptor_set(compiled).expect("compiled files are consistent");
    let fields = pool.all_messages().flat_map(|message| fields(&message));
    let values = pool.all_enums().flat_map(|choice| values(&choice));
    let calls = pool.services().flat_map(|service| calls(&service));
    fields.chain(values).chain(calls).collect()
}

fn fields(message: &MessageDescriptor) -> Vec<String> {
    let line = |field: protox::prost_reflect::FieldDescriptor| {
        format!("{} = {}: {:?} {:?}", field.full_name(), field.number(), field.cardinality(), field.kind())
    };
    message.fields().map(line).collect()
}

fn values(choice: &EnumDescriptor) -> Vec<String> {
    choice.values().map(|value| format!("{} = {}", value.full_name(), value.number())).collect()
}

fn calls(service: &ServiceDescriptor) -> Vec<String> {
    let stream = |streams| if streams { "stream " } else { "" };
    let line = |call: protox::prost_reflect::MethodDescriptor| {
        let (input, output) = (call.input(), call.output());
        let (sends, answers) = (stream(call.is_client_streaming()), stream(call.is_server_streaming()));
        format!("{}({sends}{}) -> {answers}{}", call.full_name(), input.full_name(), output.full_name())
    };
    service.methods().map(line).collect()
}

#[test]
fn released_messages_are_still_understood() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let today = definitions(here);
    let entries = std::fs::read_dir(here.join("../deploy/bellows/tests/released")).expect("the data is there");
    let releases = entries.map(|entry| entry.expect("readable").path());
    let releases: Vec<_> = releases.filter(|path| path.join("offered").is_dir()).collect();
    assert_eq!(releases.len(), 1, "{releases:?}");
    for release in releases {
        let released = definitions(&release.join("offered/proto"));
        assert!(released.len() > 400, "{} defines {} things", release.display(), released.len());
        let is_removed = |line: &str| line.split_once(" = ").is_some_and(|(name, _)| REMOVED.contains(&name));
        let missing: Vec<&String> = released.difference(&today).filter(|line| !is_removed(line)).collect();
        assert!(missing.is_empty(), "changed or removed since {}: {missing:#?}", release.display());
    }
}
