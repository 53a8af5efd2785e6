//! Names of clusters and hosts. They are short enough to be part of link names.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Parent folder of all local clusters.
pub const FOLDER: &str = "/var/lib/bellows/local";

/// Prefix of the cluster's directory in every cgroup hierarchy.
pub const CGROUP_PREFIX: &str = "bellows-local-";

/// Prefix of the link from this machine to the cluster's hosts.
pub const UPLINK_PREFIX: &str = "bl-";

/// The process that holds the namespace of the bridge is named like a host. The bridge has this name, too.
pub const SWITCH: &str = "wire";

/// The bridge's port that leads to this machine.
pub const OUTSIDE: &str = "outside";

/// The kernel limits link names to 15 characters.
const LONGEST_LINK: usize = 15;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "\"{text}\" is not a valid name for a {what}: use at most {longest} lower-case letters, digits and dashes, starting with a letter{reserved}"
)]
pub struct NameError {
    text: String,
    what: &'static str,
    longest: usize,
    reserved: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ClusterName(String);

/// The name of a host, which is also the name of its port on the bridge.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostName(String);

impl ClusterName {
    /// Returns the cluster's directory in every cgroup hierarchy.
    pub fn cgroup(&self) -> String {
        format!("{CGROUP_PREFIX}{self}")
    }

    pub fn uplink(&self) -> String {
        format!("{UPLINK_PREFIX}{self}")
    }

    pub fn folder(&self) -> PathBuf {
        PathBuf::from(FOLDER).join(&self.0)
    }
}

impl HostName {
    /// Returns the name under which the holder of the bridge's namespace is known.
    pub fn wire() -> Self {
        Self(SWITCH.to_owned())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ClusterName {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        let longest = LONGEST_LINK - UPLINK_PREFIX.len();
        let wrong = || NameError { text: text.to_owned(), what: "local cluster", longest, reserved: "" };
        if is_name(text, longest) { Ok(Self(text.to_owned())) } else { Err(wrong()) }
    }
}

impl FromStr for HostName {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        let reserved = "; \"wire\", \"outside\", \"lo\", \"all\" and \"default\" are reserved";
        let wrong = || NameError { text: text.to_owned(), what: "host", longest: LONGEST_LINK, reserved };
        let taken = [SWITCH, OUTSIDE, "lo", "all", "default"].contains(&text);
        if is_name(text, LONGEST_LINK) && !taken { Ok(Self(text.to_owned())) } else { Err(wrong()) }
    }
}

fn is_name(text: &str, longest: usize) -> bool {
    let fine = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    text.len() <= longest && text.starts_with(|c: char| c.is_ascii_lowercase()) && text.bytes().all(fine)
}

macro_rules! as_text {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
        impl TryFrom<String> for $name {
            type Error = NameError;
            fn try_from(text: String) -> Result<Self, NameError> {
                text.parse()
            }
        }
        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0
            }
        }
    };
}

as_text!(ClusterName);
as_text!(HostName);

/// Returns the name that was most likely meant.
pub fn nearest<'n>(text: &str, names: impl IntoIterator<Item = &'n str>) -> Option<&'n str> {
    let near = names.into_iter().map(|name| (strsim::damerau_levenshtein(text, name), name));
    near.filter(|(distance, name)| *distance <= name.len().max(2) / 2).min().map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_into_what_the_kernel_names() {
        let name: ClusterName = "abcdefghijkl".parse().expect("twelve letters");
        assert_eq!(name.uplink().len(), LONGEST_LINK);
        for bad in ["", "abcdefghijklm", "A", "1a", "a/b", "a.b", "-a"] {
            assert!(bad.parse::<ClusterName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn hosts_are_not_called_as_the_wire_is() {
        assert!("n1".parse::<HostName>().is_ok());
        for bad in ["wire", "outside", "lo", "all", "default", "n1n1n1n1n1n1n1n1"] {
            assert!(bad.parse::<HostName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_nearest_name_is_near() {
        assert_eq!(nearest("n11", ["m1", "n1", "big"]), Some("n1"));
        assert_eq!(nearest("elsewhere", ["m1", "n1", "big"]), None);
    }
}
