//! Finds the app that a host name means for one caller.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::AppNames;

use super::NameScope;
use crate::ids::AppId;

#[derive(Clone, Copy, Debug)]
pub struct CallerScope<'a> {
    pub tenant: &'a str,
    pub project: Option<&'a str>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NameKey {
    /// `APP.TENANT`
    App(String),
    Alias {
        tenant: String,
        project: Option<String>,
        alias: String,
    },
}

/// A name has two apps for a moment while it passes from one to the other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppDirectory(BTreeMap<NameKey, BTreeSet<AppId>>);

impl AppDirectory {
    pub fn insert(&mut self, app: AppId, tenant: &str, name: &str, names: &AppNames) {
        for key in keys(tenant, name, names) {
            self.0.entry(key).or_default().insert(app);
        }
    }

    pub fn remove(&mut self, app: AppId, tenant: &str, name: &str, names: &AppNames) {
        for key in keys(tenant, name, names) {
            if self.0.get_mut(&key).is_some_and(|apps| apps.remove(&app) && apps.is_empty()) {
                self.0.remove(&key);
            }
        }
    }

    /// Takes a name in lower case without a final dot. An alias in the caller's project comes first, so that other apps of the tenant
    /// cannot change what a project's names mean. Last, an underscore stands for a dash, because the names of apps have none.
    pub fn find(&self, host: &str, caller: CallerScope<'_>) -> Option<AppId> {
        let get = |key| self.0.get(&key)?.last().copied();
        let short = host.strip_suffix(&format!(".{}.internal", caller.tenant)).unwrap_or(host);
        let by_alias = |project: Option<&str>| {
            get(NameKey::Alias {
                tenant: caller.tenant.to_owned(),
                project: project.map(str::to_owned),
                alias: short.to_owned(),
            })
        };
        let by_name = |host: &str| get(NameKey::App(NameScope::of(host, caller.tenant, false).app?));
        let in_project = caller.project.and_then(|project| by_alias(Some(project)));
        in_project.or_else(|| by_name(host)).or_else(|| by_alias(None)).or_else(|| by_name(&host.replace('_', "-")))
    }
}

fn keys(tenant: &str, name: &str, names: &AppNames) -> impl Iterator<Item = NameKey> {
    let alias = |alias: &String| NameKey::Alias {
        tenant: tenant.to_owned(),
        project: names.project.clone(),
        alias: alias.clone(),
    };
    names.aliases.iter().map(alias).chain([NameKey::App(format!("{name}.{tenant}"))])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_project_has_its_own_aliases() {
        let apps = [("shop-db", "shop", "db"), ("blog-db", "blog", "db"), ("db", "", "sql.local")];
        let names = |project: &str, alias: &str| AppNames::from_wire(project.to_owned(), vec![alias.to_owned()], false);
        let mut directory = AppDirectory::default();
        for (id, (name, project, alias)) in (1..).zip(apps) {
            directory.insert(AppId(id), "red", name, &names(project, alias));
        }
        let cases = [
            ("db", "red", Some("shop"), Some(1)),
            ("db.red.internal", "red", Some("blog"), Some(2)),
            ("db", "red", Some("wiki"), Some(3)),
            ("db", "red", None, Some(3)),
            ("shop_db", "red", None, Some(1)),
            ("sql.local", "red", Some("shop"), Some(3)),
            ("sql.local", "blue", None, None),
            ("db", "blue", Some("shop"), None),
            ("db.red.internal", "blue", Some("shop"), Some(3)),
        ];
        for (host, tenant, project, expected) in cases {
            assert_eq!(
                directory.find(host, CallerScope { tenant, project }),
                expected.map(AppId),
                "{host} {tenant} {project:?}"
            );
        }
        for (id, (name, project, alias)) in (1..).zip(apps) {
            directory.remove(AppId(id), "red", name, &names(project, alias));
        }
        assert_eq!(directory, AppDirectory::default());
    }
}
