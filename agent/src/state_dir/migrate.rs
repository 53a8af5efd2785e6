//! Translates what earlier releases have stored in a state directory.

use std::fs::File;
use std::io::Write;

use bellows_agent_core::{Record, RunSpec};
use bellows_proto::types::AppSpec;
use bellows_types::capacity::AppBooking;
use bellows_types::tenant_limits::TenantLimitsTable;
use serde::Deserialize;

use super::journal::Entry;
use super::{StateDir, StateError, VERSION, file_error, replace_file};
use crate::wire::convert::memory_terms;

/// Versions 0.1 and 0.2 wrote this version of the directory. Versions 0.3 and 0.4 wrote it while 0.2 could read everything.
pub(super) const FIRST_VERSION: &str = "1";

/// Version 0.1 had this default, and did not store its subnet.
const FIRST_SUBNET: &str = "10.96.0.0/20";

/// Brings a directory of [`FIRST_VERSION`] to [`VERSION`]. It can be repeated after an interruption.
pub(super) fn upgrade(dir: &StateDir) -> Result<(), StateError> {
    if dir.runtime().exists() && !dir.subnet().exists() {
        replace_file(&dir.subnet(), FIRST_SUBNET.as_bytes(), 0o600)?;
    }

    // Overwriting works on a full disk. It is atomic, because only one byte changes.
    let path = dir.path().join("version");
    let overwrite = |mut file: File| file.write_all(VERSION.as_bytes()).and_then(|()| file.sync_data());
    File::options().write(true).open(&path).and_then(overwrite).map_err(file_error("write", &path))
}

/// A line of the journal in the form of any release. Version 0.4 stored two kinds of records beside a `record` without effect.
#[derive(Deserialize)]
pub(super) struct StoredEntry {
    record: Record,
    spec: Option<String>,
    bookings: Option<Vec<AppBooking>>,
    tenant_limits: Option<TenantLimitsTable>,
}

impl From<StoredEntry> for Entry {
    fn from(StoredEntry { record, spec, bookings, tenant_limits }: StoredEntry) -> Self {
        let beside = bookings.map(Record::Bookings).or(tenant_limits.map(Record::TenantLimits));
        Self { record: beside.unwrap_or(record), spec }
    }
}

/// Fills in the memory terms, which versions 0.1 to 0.3 stored only in the whole spec.
pub(super) fn complete_run_spec(run: &mut RunSpec, spec: &AppSpec) {
    *run.memory = memory_terms(spec);
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bellows_agent_core::SpecDigest;
    use bellows_types::{AppId, Bytes};
    use prost::Message;

    use super::*;
    use crate::state_dir::spec_store::SpecStore;

    /// Opens a directory of the first version with these files, and returns its subnet.
    fn subnet_after_upgrade(files: &[(&str, &str)]) -> Option<String> {
        let folder = tempfile::tempdir().expect("a directory");
        for (name, text) in files.iter().chain(&[("version", "1\n")]) {
            fs::write(folder.path().join(name), text).expect("writable");
        }
        let dir = StateDir::open(folder.path()).expect("its version is known");
        assert_eq!(fs::read_to_string(dir.path().join("version")).expect("readable"), "2\n");
        fs::read_to_string(dir.subnet()).ok()
    }

    #[test]
    fn a_directory_of_the_first_version_keeps_its_subnet() {
        assert_eq!(subnet_after_upgrade(&[]), None);
        assert_eq!(subnet_after_upgrade(&[("runtime", "")]).as_deref(), Some("10.96.0.0/20"));
        let stored = "10.75.0.0/20";
        assert_eq!(subnet_after_upgrade(&[("runtime", ""), ("subnet", stored)]).as_deref(), Some(stored));
    }

    #[test]
    fn a_record_beside_an_empty_fence_replaces_it() {
        let booking = AppBooking { app: AppId(3), total: Default::default(), sources: Vec::new() };
        let table = TenantLimitsTable([("shop".to_owned(), Default::default())].into());
        let limits = format!(r#""tenant_limits":{}"#, serde_json::to_string(&table).expect("JSON"));
        for (beside, expected) in [
            (r#""bookings":[{"app":3,"total":{"cpu":0,"memory":0},"sources":[]}]"#, Record::Bookings(vec![booking])),
            (limits.as_str(), Record::TenantLimits(table)),
        ] {
            let line = format!(r#"{{"record":{{"Fence":{{"incarnation":0,"term":0}}}},{beside}}}"#);
            assert_eq!(serde_json::from_str::<Entry>(&line).expect("a known form").record, expected);
        }
    }

    #[test]
    fn a_spec_record_gets_its_tenant_and_memory_limit() {
        let spec = AppSpec { tenant: "shop".to_owned(), memory_limit_bytes: Some(9), ..AppSpec::default() };
        let record = Record::Spec { digest: SpecDigest([7; 32]), run: Box::default() };
        let restored = SpecStore::default().restore(record, Some(hex::encode(spec.encode_to_vec())));
        let Record::Spec { run, .. } = restored else { panic!("{restored:?}") };
        assert_eq!((&*run.memory.tenant, run.memory.limit), ("shop", Some(Bytes(9))));
    }
}
