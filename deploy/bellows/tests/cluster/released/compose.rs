//! The Compose project `shop`, which a release has deployed for the tenant team-b. From version 0.4 on.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::super::support::cli::field;
use super::super::support::http;
use super::cluster::{INGRESS, ReleasedCluster};
use super::stored::until_prints;
use super::{Release, accounts, utf8, words};
use crate::eventually;

/// `WEB_PORT` in the project's `.env`.
const PUBLISHED_PORT: u16 = 18464;

pub fn the_project_runs_and_applying_it_again_changes_nothing(release: Release) {
    let mut cluster = ReleasedCluster::from_state(release);
    cluster.start_agent();
    check_services(&cluster, "on the node");

    // The token that has deployed the project applies the same folder.
    accounts::renew_all(&cluster);
    let before = replicas(&cluster);
    let applied = accounts::client(&cluster, "ci").rows(&["apply", "-f", utf8(&release.path("shop")), "--wait"]);
    let changes = Vec::from_iter(applied.iter().map(|row| format!("{} {}", field(row, "app"), row["changed"])));
    assert_eq!(changes, ["shop-web false", "shop-db false", "shop-worker false", "shop-once false"]);
    assert_eq!(replicas(&cluster), before);
    cluster.end();
}

/// Checks the variables, files, secrets, volumes and ports of the services. `order` is the text in the named volume.
pub fn check_services(cluster: &ReleasedCluster, order: &str) {
    cluster.cli.json(&words("wait shop-web shop-db shop-worker --tenant team-b --timeout 60s"));
    for (service, arguments, expected) in [
        ("shop-web", "variables", "GREETING=hello from .env"),
        ("shop-web", "print /etc/web.conf", "workers 2"),
        ("shop-db", "print /run/secrets/password", "shop password"),
        ("shop-db", "print /data/order", order),
        ("shop-db", "print /cache/page", "of the image"),
    ] {
        until_prints(cluster, "team-b", service, arguments, expected);
    }
    eventually(|| match http::get(SocketAddr::new(INGRESS.ip(), PUBLISHED_PORT), "/") {
        Ok(response) if response.ends_with("ok\n") => Ok(()),
        other => Err(format!("the published port: {other:?}")),
    });

    // The service that has exited is not started again.
    let running = BTreeSet::from_iter(replicas(cluster).into_iter().map(|(app, _)| app));
    assert_eq!(Vec::from_iter(running), ["shop-db", "shop-web", "shop-worker"]);
}

/// Returns the app and the id of each replica of the project.
fn replicas(cluster: &ReleasedCluster) -> BTreeSet<(String, String)> {
    let rows = cluster.cli.rows(&words("replicas --tenant team-b"));
    let replicas = rows.iter().map(|row| (field(row, "app"), field(row, "id")));
    replicas.filter(|(app, _)| app.starts_with("shop-")).collect()
}
