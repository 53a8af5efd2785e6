//! Hands a client's backup from its gRPC call to the task that sends it to a node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::status::ResponseStream;

pub(crate) type DataStream = ResponseStream<Vec<u8>>;

#[derive(Clone, Default)]
pub(crate) struct Uploads(Arc<Mutex<BTreeMap<u64, DataStream>>>);

/// Drops the upload if no task has taken it.
pub(crate) struct OfferedUpload {
    uploads: Uploads,
    pub(crate) number: u64,
}

impl Uploads {
    pub(crate) fn offer(&self, data: DataStream) -> OfferedUpload {
        let number = rand::random();
        self.lock().insert(number, data);
        OfferedUpload { uploads: self.clone(), number }
    }

    pub(super) fn take(&self, number: u64) -> Option<DataStream> {
        self.lock().remove(&number)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, DataStream>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for OfferedUpload {
    fn drop(&mut self) {
        self.uploads.take(self.number);
    }
}
