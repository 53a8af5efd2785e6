use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::bounds;
use super::validate::Validator;
use crate::units::Bytes;

pub const OWN_ADDRESS: &str = "self";
pub const STOP_SIGNALS: [&str; 9] = ["TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH", "PWR", "KILL"];

/// Settings of a replica's container. Empty texts and zero keep the image's setting or the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerOptions {
    /// Name or id, and optionally a group: `www-data`, `1000:1000`.
    pub user: String,
    pub working_dir: String,
    pub hostname: String,
    /// Makes the root file system read-only. `/dev/shm` stays writable.
    pub read_only: bool,
    /// Makes the app process 1.
    pub no_init: bool,
    /// Size of `/dev/shm`.
    pub shm: Bytes,
    pub ulimits: Vec<Ulimit>,
    pub sysctls: BTreeMap<String, String>,
    /// Entries of `/etc/hosts`: an address or [`OWN_ADDRESS`] for each name.
    #[serde(default)]
    pub extra_hosts: BTreeMap<String, String>,
    /// One of [`STOP_SIGNALS`].
    #[serde(default)]
    pub stop_signal: String,
}

/// A resource limit of a process. `u64::MAX` means none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// As in `docker run --ulimit`, for example `nofile`.
    pub name: String,
    pub soft: u64,
    pub hard: u64,
}

impl ContainerOptions {
    /// Makes the names that match resolve through the cluster, and no longer to the container itself.
    pub(super) fn give_up_names(&mut self, matches: impl Fn(&String) -> bool) {
        self.extra_hosts.retain(|name, address| address != OWN_ADDRESS || !matches(name));
        if matches(&self.hostname.to_lowercase()) {
            self.hostname.clear();
        }
    }

    pub(super) fn validate(&self, validator: &mut Validator) {
        let path = &self.working_dir;
        validator.require(
            path.is_empty() || path.starts_with('/') && !path.contains('\0'),
            "workdir",
            format!("{path:?} is not an absolute path"),
            "use a path like /srv",
        );
        validator.require(
            self.hostname.is_empty() || is_hostname(&self.hostname),
            "hostname",
            format!("{:?} is not a valid host name", self.hostname),
            "use 1 to 63 letters, digits, dashes and dots",
        );
        validator.require(
            self.extra_hosts.iter().all(|(name, address)| super::names::is_alias(name) && is_host_address(address)),
            "extra_hosts",
            "has an invalid entry",
            "use host names in lower case, each with an IP address or `self`",
        );
        validator.require(
            self.stop_signal.is_empty() || STOP_SIGNALS.contains(&&*self.stop_signal),
            "stop_signal",
            "is not supported",
            "use for example INT or QUIT",
        );
        if self.shm != Bytes(0) {
            validator.require_range(bounds::SHM_BYTES, "shm_size", self.shm.0, Bytes);
        }
        if let Some(limit) = self.ulimits.iter().find(|limit| limit.soft > limit.hard) {
            let field = format!("ulimits.{}", limit.name);
            validator.reject(&field, "the soft limit is above the hard limit", "raise the hard limit");
        }
    }
}

pub fn is_host_address(text: &str) -> bool {
    text == OWN_ADDRESS || text.parse::<core::net::IpAddr>().is_ok()
}

fn is_hostname(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-');
    (1..=bounds::MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(allowed)
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::{ContainerOptions, Ulimit};
    use crate::units::Bytes;

    impl ContainerOptions {
        /// Absent without settings: see `AppSpec::digest`.
        pub(in crate::app) fn to_wire(&self) -> Option<proto::ContainerOptions> {
            let ulimit =
                |Ulimit { name, soft, hard }: &Ulimit| proto::Ulimit { name: name.clone(), soft: *soft, hard: *hard };
            let message = proto::ContainerOptions {
                user: self.user.clone(),
                working_dir: self.working_dir.clone(),
                hostname: self.hostname.clone(),
                read_only: self.read_only,
                no_init: self.no_init,
                shm_bytes: self.shm.0,
                ulimits: self.ulimits.iter().map(ulimit).collect(),
                sysctls: self.sysctls.clone(),
                extra_hosts: self.extra_hosts.clone(),
                stop_signal: self.stop_signal.clone(),
            };
            (message != proto::ContainerOptions::default()).then_some(message)
        }
    }

    impl From<proto::ContainerOptions> for ContainerOptions {
        fn from(message: proto::ContainerOptions) -> Self {
            let ulimit = |proto::Ulimit { name, soft, hard }| Ulimit { name, soft, hard };
            Self {
                user: message.user,
                working_dir: message.working_dir,
                hostname: message.hostname,
                read_only: message.read_only,
                no_init: message.no_init,
                shm: Bytes(message.shm_bytes),
                ulimits: message.ulimits.into_iter().map(ulimit).collect(),
                sysctls: message.sysctls,
                extra_hosts: message.extra_hosts,
                stop_signal: message.stop_signal,
            }
        }
    }
}
