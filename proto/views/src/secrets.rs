//! Secrets, without their values.

use bellows_proto::operator::Secret;
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema, Debug)]
pub struct SecretView {
    pub secret: String,
    pub tenant: String,
    pub version: u32,
    pub at_unix_ms: u64,
    /// The apps that use it.
    pub apps: Vec<String>,
}

impl From<Secret> for SecretView {
    fn from(Secret { tenant, name, version, at_unix_ms, apps, .. }: Secret) -> Self {
        Self { secret: name, tenant, version, at_unix_ms, apps }
    }
}
