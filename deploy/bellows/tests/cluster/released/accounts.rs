//! The users and API tokens of a release, with the credentials that it printed. From version 0.4 on.

use super::super::support::cli::{Cli, field};
use super::super::support::http;
use super::cluster::ReleasedCluster;
use super::{Release, utf8, words};
use crate::eventually;

/// Returns a client with a credential file of the release. Call [`renew_all`] first, because the accounts have expired.
pub fn client(cluster: &ReleasedCluster, name: &str) -> Cli {
    // Commands write the current controllers into the file.
    let copy = cluster.folder.path().join(format!("{name}.json"));
    std::fs::write(&copy, cluster.release.text(&format!("data/credentials/{name}.json"))).expect("writable");
    Cli::new(&copy)
}

/// Renews all users and tokens. Their credentials stay the same.
pub fn renew_all(cluster: &ReleasedCluster) {
    for_each_account(cluster, "renew");
}

/// Removes all users and tokens, so that the dashboard and the metrics need no log-in.
pub fn remove_all(cluster: &ReleasedCluster) {
    for_each_account(cluster, "rm");
    cluster.cli.json(&words("settings rm --require-login"));
}

/// Leaves out the first user, whose credential the controllers write at each start.
fn for_each_account(cluster: &ReleasedCluster, verb: &str) {
    for kind in ["user", "api-token"] {
        for name in names(cluster, kind).iter().filter(|name| *name != "admin") {
            cluster.cli.json(&[kind, verb, name]);
        }
    }
}

fn names(cluster: &ReleasedCluster, kind: &str) -> Vec<String> {
    cluster.cli.rows(&[kind, "ls"]).iter().map(|account| field(account, "name")).collect()
}

/// The snapshot has the accounts whose names end with 1, and only the log has those with 2.
pub fn credentials_keep_their_permissions(release: Release) {
    let cluster = ReleasedCluster::from_state(release);
    renew_all(&cluster);

    for (name, tenant) in
        [("ann", None), ("ci", Some("team-b")), ("user-1", Some("team-b")), ("user-2", Some("team-b"))]
    {
        let me = client(&cluster, name).json(&["whoami"]);
        assert_eq!([&me["name"], &me["role"]], [name, "deployer"], "{me}");
        assert_eq!(me["tenant"].as_str(), tenant, "{me}");
    }
    for name in ["revoked-1", "revoked-2", "leaked"] {
        client(&cluster, name).fails(&["apps"], "revoked");
    }
    for name in ["scaler-1", "scaler-2"] {
        assert_eq!(status_of_scaling(&cluster, name, "many"), "200");
        assert_eq!(status_of_scaling(&cluster, name, "store"), "403");
    }

    // The changelog names this refusal.
    let ann = client(&cluster, "ann");
    ann.fails(&["apply", "-f", utf8(&release.path("apps.yaml"))], "concurrency.target is no longer a field");
    super::stored::check_that_file_changes_nothing(&cluster, &ann, &release.text("apps.yaml"));
    cluster.end();
}

/// Scales an app through the HTTP API, with a bearer token of the release.
fn status_of_scaling(cluster: &ReleasedCluster, token: &str, app: &str) -> String {
    let token = cluster.release.text(&format!("data/credentials/{token}.token"));
    let header = format!("Authorization: Bearer {}", token.trim());
    let url = format!("http://{}/api/v1/tenants/default/apps/{app}/scale", cluster.dashboard_of_leader());
    let options = words(r#"--output /dev/null --write-out %{http_code} --request PUT --data {"replicas":3}"#);
    http::curl(&[&options[..], &["--header", &header, &url]].concat())
}

/// The token `leaked` was revoked after the backup, so only the node's state folder knows of that.
pub fn the_node_repeats_a_revocation_after_a_restore(release: Release) {
    let mut cluster = ReleasedCluster::from_backup(release);
    assert_eq!(names(&cluster, "api-token"), ["leaked", "scaler-1", "scaler-2", "ci"]);

    cluster.start_agent();
    eventually(|| {
        let tokens = names(&cluster, "api-token");
        if tokens == ["scaler-1", "scaler-2", "ci"] { Ok(()) } else { Err(format!("{tokens:?}")) }
    });
    renew_all(&cluster);
    assert_eq!(client(&cluster, "ci").json(&["whoami"])["name"], "ci");
    client(&cluster, "leaked").fails(&["apps"], "revoked");
    cluster.end();
}
