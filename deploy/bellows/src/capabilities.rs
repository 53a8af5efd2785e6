//! What the cluster's leader understands. A controller drops unknown fields silently, so commands ask before they send one.

use std::collections::BTreeSet;

use bellows_proto::operator::{StatusRequest, StatusResponse};
use bellows_types::capability;

use crate::connection::Connection;
use crate::failure::Failure;

pub struct LeaderCapabilities(BTreeSet<String>);

impl LeaderCapabilities {
    pub async fn fetch(connection: &mut Connection) -> Result<Self, Failure> {
        let status = connection.call(async |client| client.status(StatusRequest {}).await).await?;
        Ok(Self(of_status(&status)))
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.contains(name)
    }

    /// `what` names the option or app that needs it.
    pub fn require(&self, name: &str, what: &str) -> Result<(), Failure> {
        match self.0.contains(name) {
            true => Ok(()),
            false => Err(Failure::failed(format!(
                "{what} needs the capability \"{name}\", which the controller lacks; nothing was changed"
            ))
            .hint("upgrade the controllers to the version of this command")),
        }
    }
}

pub fn of_status(status: &StatusResponse) -> BTreeSet<String> {
    // The first release does not count its members.
    capability::of_peer(status.capabilities.clone(), status.members > 0)
}
