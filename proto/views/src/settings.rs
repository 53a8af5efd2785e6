//! The cluster's settings, named as their flags.

use bellows_proto::types::{AccessSettings, AcmeSettings, Settings};

/// Returns the name, tenant and value of each setting that differs from the default.
pub fn setting_rows(settings: Settings) -> Vec<(&'static str, Option<String>, String)> {
    let lists = [
        ("allow-capability", settings.capabilities),
        ("allow-call", settings.calls),
        ("allow-host-folder", settings.host_folders),
        ("allow-writable-host-folder", settings.writable_host_folders),
    ];
    let rows =
        lists.into_iter().flat_map(|(setting, list)| list.into_iter().map(move |one| (setting, one.tenant, one.name)));
    let others = acme_rows(settings.acme.unwrap_or_default()).chain(access_rows(settings.access.unwrap_or_default()));
    rows.chain(others.map(|(setting, value)| (setting, None, value))).collect()
}

fn access_rows(access: AccessSettings) -> impl Iterator<Item = (&'static str, String)> {
    let switches = [("require-login", access.require_login), ("require-metrics-token", access.require_metrics_token)];
    let switches = switches.into_iter().filter(|(_, is_on)| *is_on).map(|(name, _)| (name, "yes".to_owned()));
    switches.chain(access.shared_hosts.into_iter().map(|host| ("shared-host", host)))
}

fn acme_rows(AcmeSettings { directory, ca_pem, email }: AcmeSettings) -> impl Iterator<Item = (&'static str, String)> {
    let roots = match ca_pem.matches("-----BEGIN CERTIFICATE-----").count() {
        0 => String::new(),
        roots => bellows_types::reason::count(roots as u64, "certificate", "certificates"),
    };
    [("acme-directory", directory), ("acme-ca", roots), ("acme-email", email)]
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
}
