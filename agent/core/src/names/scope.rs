//! Separates the names of apps from names outside the cluster.
//!
//! The only search domain of a replica is `TENANT.internal`. So a program that looks up `mail` asks for `mail.TENANT.internal` and then for
//! `mail`. One that looks up `db.eu` asks for `db.eu` and then, unless the name ended with a dot, for `db.eu.TENANT.internal`. The second
//! question of each pair gets the node's search list. The first is answered as it is, so that the long name of an app never leaves the node.

/// A name for the node's resolver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutsideName {
    AsAsked(String),
    /// The replica has appended its search domain to this name, so only the node's search domains are left to try.
    Relative(String),
}

/// What a name may refer to. An app takes precedence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameScope {
    /// `APP.TENANT`
    pub app: Option<String>,
    pub outside: Option<OutsideName>,
}

impl NameScope {
    /// Takes a name in lower case without a final dot, and the tenant and egress of the replica that asks.
    pub fn of(name: &str, tenant: &str, egress: bool) -> Self {
        let scope = Self::with_egress(name, tenant);
        Self { outside: scope.outside.filter(|_| egress), ..scope }
    }

    fn with_egress(name: &str, tenant: &str) -> Self {
        // Servers such as MySQL look up their client, the ingress. They must not wait for outside servers, which
        // know no link-local addresses anyway (RFC 6303).
        if name.ends_with(".254.169.in-addr.arpa") {
            return Self { app: None, outside: None };
        }
        let as_asked = || Some(OutsideName::AsAsked(name.to_owned()));
        let Some(inner) = name.strip_suffix(".internal") else {
            let is_short = !name.is_empty() && !name.contains('.');
            return Self { app: is_short.then(|| format!("{name}.{tenant}")), outside: as_asked() };
        };
        match inner.rsplit_once('.') {
            None => Self { app: None, outside: as_asked().filter(|_| inner != tenant) },
            Some((stem, last)) if stem.contains('.') && last == tenant => {
                let is_long_name = stem
                    .strip_suffix(".internal")
                    .and_then(|name| name.rsplit_once('.'))
                    .is_some_and(|(app, last)| last == tenant && !app.contains('.'));
                Self { app: None, outside: (!is_long_name).then(|| OutsideName::Relative(stem.to_owned())) }
            }
            Some((stem, last)) => Self {
                app: (!stem.contains('.')).then(|| inner.to_owned()),
                outside: as_asked().filter(|_| last != tenant),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_outside_names_of_replicas_with_egress_leave_the_node() {
        let as_asked = |name: &str| Some(OutsideName::AsAsked(name.to_owned()));
        let cases = [
            ("api", Some("api.red"), as_asked("api")),
            ("api.red.internal", Some("api.red"), None),
            ("api.blue.internal", Some("api.blue"), as_asked("api.blue.internal")),
            ("red.internal", None, None),
            ("blue.internal", None, as_asked("blue.internal")),
            ("db.eu", None, as_asked("db.eu")),
            ("db.eu.red.internal", None, Some(OutsideName::Relative("db.eu".to_owned()))),
            ("api.red.internal.red.internal", None, None),
            ("a.b.compute.internal", None, as_asked("a.b.compute.internal")),
            ("2.1.254.169.in-addr.arpa", None, None),
            ("1.2.0.192.in-addr.arpa", None, as_asked("1.2.0.192.in-addr.arpa")),
            ("", None, as_asked("")),
        ];
        for (name, app, outside) in cases {
            let app = app.map(str::to_owned);
            assert_eq!(NameScope::of(name, "red", true), NameScope { app: app.clone(), outside }, "{name}");
            assert_eq!(NameScope::of(name, "red", false), NameScope { app, outside: None }, "{name}");
        }
    }
}
