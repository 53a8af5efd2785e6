//! The project of an app, and the names and ports by which other apps reach it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::bounds::is_name;
use super::validate::{NAME_RULE, Validator};
use super::{AppSpec, Route};

pub const MAX_ALIASES: usize = 32;

/// Ports of databases, brokers and other servers that do not speak HTTP. Numbers that web servers also use, such as 9000, are left out.
const WELL_KNOWN_TCP_PORTS: [u16; 33] = [
    22, 25, 389, 465, 587, 636, 1025, 1433, 1521, 1883, 2181, 3306, 4222, 5432, 5671, 5672, 6379, 6380, 6432, 6650,
    7687, 8883, 9042, 9092, 11211, 11300, 26257, 26379, 27017, 28015, 33060, 61613, 61616,
];

/// Returns whether a project's volume stands for a bind mount. That of the project's own folder has only one dash.
pub fn is_volume_of_folder(project: &str, volume: &str) -> bool {
    volume.strip_prefix(&dashed(project)).is_some_and(|rest| rest == "-dir" || rest.starts_with("--dir-"))
}

/// `aliases` and `all_ports` are for the apps of the same project. Without a project they are for the whole tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppNames {
    pub project: Option<String>,
    pub aliases: Vec<String>,
    /// Ports that the app does not declare are reachable by TCP.
    pub all_ports: bool,
}

impl AppNames {
    /// Takes the fields of a message, in which an empty project means none.
    pub fn from_wire(project: String, aliases: Vec<String>, all_ports: bool) -> Self {
        Self { project: Some(project).filter(|name| !name.is_empty()), aliases, all_ports }
    }

    pub(super) fn validate(&self, validator: &mut Validator) {
        if let Some(name) = &self.project {
            validator.require(is_project_name(name), "project", format!("{name:?} is not a valid name"), NAME_RULE);
        }
        if self.aliases.len() > MAX_ALIASES {
            return validator.reject("aliases", format!("has more than {MAX_ALIASES} elements"), "remove some");
        }
        let mut seen = BTreeSet::new();
        for (index, alias) in self.aliases.iter().enumerate() {
            let field = format!("aliases[{index}]");
            let fix = "use a-z, 0-9, \"-\", \"_\" and dots, and not localhost";
            validator.require(is_alias(alias), &field, format!("{alias:?} cannot be a host name of an app"), fix);
            validator.require(seen.insert(alias), &field, format!("{alias} is listed twice"), "remove one");
        }
    }
}

pub fn is_alias(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_allowed);
    text.len() <= 253 && text.split('.').all(is_label) && text != "localhost"
}

/// Compose tells `my_app` from `my-app`.
pub fn is_project_name(text: &str) -> bool {
    is_name(&text.replace('_', "-"))
}

/// Keeps the letters and digits of a name or path, with one dash for anything between them.
pub fn dashed(name: &str) -> String {
    let words: Vec<&str> = name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    words.join("-").to_lowercase()
}

/// Replaces the end of a name that is too long by a hash.
#[cfg(feature = "wire")]
pub fn shortened(name: String) -> String {
    use sha2::{Digest, Sha256};

    use super::bounds::MAX_NAME_BYTES;

    const DIGITS: usize = 10;
    if name.len() <= MAX_NAME_BYTES {
        return name;
    }
    let hash = hex::encode(Sha256::digest(&name));
    name.chars().take(MAX_NAME_BYTES - DIGITS).chain(hash.chars().take(DIGITS)).collect()
}

pub fn is_well_known_tcp_port(port: u32) -> bool {
    WELL_KNOWN_TCP_PORTS.iter().any(|known| u32::from(*known) == port)
}

impl Route {
    /// Returns whether the route says something that only HTTP can do.
    pub fn needs_http(&self) -> bool {
        self.listen.is_none()
            || !self.host.is_empty()
            || !self.path.is_empty()
            || self.max_body.is_some()
            || !self.no_wake.is_empty()
    }
}

impl AppSpec {
    pub fn names(&self) -> AppNames {
        let all_ports = self.template.network.all_ports;
        AppNames { project: self.template.project.clone(), aliases: self.aliases.clone(), all_ports }
    }

    pub fn takes_calls(&self) -> bool {
        !self.ports().is_empty() || self.template.network.all_ports
    }
}
