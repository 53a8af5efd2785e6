//! Passes an operator's request to the core's admission.

use bellows_core::admission::AdmittedRequest;
use bellows_core::input::{Request, Requester};
use bellows_core::model::command::Outcome;
use bellows_types::wire::check_text;
use tonic::Status;

use super::Services;
use crate::driver::Query;
use crate::status::accepted;

const MAX_KEY_BYTES: usize = 256;

impl Services {
    /// Returns when the change is committed. `key` is the idempotency key, or empty.
    pub(super) async fn request(&self, by: &str, key: &str, request: Request) -> Result<Outcome, Status> {
        check_text("idempotency_key", key, MAX_KEY_BYTES)?;
        accepted(self.driver.request(Requester::Operator(by.to_owned()), key, request).await?)
    }

    /// Runs the checks of [`Self::request`], and returns what it would do.
    pub(super) async fn preview(&self, by: &str, key: &str, request: Request) -> Result<AdmittedRequest, Status> {
        check_text("idempotency_key", key, MAX_KEY_BYTES)?;
        let (by, key) = (Requester::Operator(by.to_owned()), key.to_owned());
        self.driver.query(|reply| Query::Preview { by, key, request, reply }).await
    }
}
