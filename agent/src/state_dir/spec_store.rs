//! Whole app specs by digest. The core decides by a part of each; launching needs the rest.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellows_agent_core::{Record, SpecDigest};
use bellows_proto::types::AppSpec;
use prost::Message;

use super::migrate;

#[derive(Debug, Default)]
pub(crate) struct SpecStore(BTreeMap<SpecDigest, Arc<AppSpec>>);

impl SpecStore {
    pub(crate) fn insert(&mut self, digest: SpecDigest, spec: AppSpec) {
        self.0.insert(digest, Arc::new(spec));
    }

    pub(crate) fn find(&self, digest: &SpecDigest) -> Option<&Arc<AppSpec>> {
        self.0.get(digest)
    }

    pub(crate) fn remove(&mut self, digest: &SpecDigest) {
        self.0.remove(digest);
    }

    /// Stores the spec of a journal entry and returns its record. A spec that cannot be decoded is logged, and its launches fail.
    pub(crate) fn restore(&mut self, mut record: Record, spec: Option<String>) -> Record {
        if let (Record::Spec { digest, run }, Some(spec)) = (&mut record, spec) {
            match hex::decode(spec).map(|bytes| AppSpec::decode(bytes.as_slice())) {
                Ok(Ok(spec)) => {
                    migrate::complete_run_spec(run, &spec);
                    self.insert(*digest, spec);
                }
                _ => {
                    tracing::error!(%digest, "cannot decode an app spec in the journal; its replicas cannot be started")
                }
            }
        }
        record
    }
}
