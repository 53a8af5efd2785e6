//! Records that released agents have stored must keep their meaning and their bytes. When this test fails after a rename, give the field or
//! variant its old name with `#[serde(rename = "...")]`; never change the data.

#![expect(clippy::disallowed_methods, reason = "reads its cases from files")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use bellows_agent_core::Record;
use serde_json::{Value, json};

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).expect("the data is there").map(|entry| entry.expect("readable").path())
}

/// Returns the folder of each release.
fn releases() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/bellows/tests/released");
    let releases: Vec<PathBuf> = entries(&folder).filter(|path| path.is_dir()).collect();
    assert!(releases.len() >= 2, "{releases:?}");
    releases
}

/// Returns the JSON of each line in the release's journals. Each line is `CHECKSUM NUMBER JSON`.
fn stored_lines(release: &Path) -> Vec<Value> {
    let is_journal =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("journal"));
    let journals = entries(&release.join("data")).filter(is_journal);
    let text: String = journals.map(|path| fs::read_to_string(path).expect("a journal is text")).collect();
    let parse = |line: &str| {
        let json = line.splitn(3, ' ').nth(2).expect("a line has three parts");
        serde_json::from_str(json).expect("a line ends with JSON")
    };
    text.lines().map(parse).collect()
}

/// Returns the records as stored. Version 0.4 stores two kinds beside `record`, where earlier releases ignore them.
fn stored_records(release: &Path) -> Vec<Value> {
    let mut records = Vec::new();
    for line in stored_lines(release) {
        records.push(line["record"].clone());
        records.extend(line.get("bookings").map(|list| json!({ "Bookings": list })));
        records.extend(line.get("tenant_limits").map(|table| json!({ "TenantLimits": table })));
    }
    records
}

#[test]
fn released_records_are_read_and_written_back_unchanged() {
    for stored in releases().iter().flat_map(|release| stored_records(release)) {
        let record: Record = serde_json::from_value(stored.clone()).unwrap_or_else(|error| panic!("{error}: {stored}"));
        assert_eq!(serde_json::to_value(record).expect("records are JSON"), stored);
    }
}

#[test]
fn the_data_has_every_kind_of_record() {
    for release in releases() {
        let records = stored_records(&release);
        let kinds: BTreeSet<&String> = records.iter().filter_map(|record| record.as_object()?.keys().next()).collect();
        let all = ["Attempt", "Boot", "Ended", "Fence", "Forgotten", "Ordered", "Parked", "Spec", "Stop"];
        let is_before_standby = ["1fe3d60", "5684883"].iter().any(|commit| release.ends_with(commit));
        let mut all = BTreeSet::from(all);
        if !is_before_standby {
            all.insert("Standby");
        }
        if !is_before_standby && !release.ends_with("4d64f23") {
            all.extend(["Bookings", "TenantLimits"]);
        }
        assert_eq!(Vec::from_iter(kinds), Vec::from_iter(all), "{}", release.display());
    }
}
