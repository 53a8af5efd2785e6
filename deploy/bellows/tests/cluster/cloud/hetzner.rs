//! The provider for Hetzner, with the real `hcloud` and a mock.

use serde_json::json;

use super::host::NewServer;
use super::*;
use crate::support::machine;

const HEADING: &str = "Describe a pool for Hetzner";

fn mock(servers: &[Value]) -> CloudMock {
    machine(&[&PROGRAMS[..], &["/usr/bin/hcloud"]].concat());
    CloudMock::start(Command::new("python3"), "hetzner", servers)
}

#[test]
fn a_rented_server_joins_once_and_is_deleted() {
    let api = mock(&[]);
    let flags = "agent_flags: [--cpu=4, --memory=7Gi, '--label=note=$(reboot);`id`*']\n";
    let native_type = if cfg!(target_arch = "aarch64") { "cax21" } else { "cpx32" };
    let pool = pool_of_guide(HEADING).replace("cpx32", native_type) + flags;
    let controller = CloudController::start(7400, &pool, &["--cluster=the shop's"]);
    let (key, script) = controller.first_server(&api);

    let (first, second) = (NewServer::boot(1), NewServer::boot(2));
    first.must_run("rm -f /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt");
    first.join(&script);
    first.must_run(&format!(
        "grep 'install .* ca-certificates' /run/apt-get.calls && cmp /usr/local/bin/bellows {BELLOWS}"
    ));
    let node = controller.only_node();
    assert_eq!(field(&node, "node"), key);
    assert_eq!(node["labels"], json!({ "zone": "fsn1", "note": "$(reboot);`id`*" }));

    // The token is refused for the download, and also for a server that has the executable.
    second.cannot_join(&script, "admits one server, and was used");
    let token = script.lines().find_map(|line| line.strip_prefix("token=")).expect("the script has a token");
    let install =
        format!("{BELLOWS} install agent --controller {CONTROLLER_HOST}:7400 --token {token} -- --name {key}-2");
    second.cannot_join(&format!("{install} || {{ journalctl >&2; exit 1; }}"), "admits one server, and was used");

    controller.cli.json(&["drain", &key]);
    eventually(|| {
        api.requests("DELETE /servers/ID").pop().ok_or_else(|| controller.cli.json(&["pool", "ls"]).to_string())
    });
}

#[test]
fn servers_are_created_listed_and_deleted_despite_errors_of_hetzner() {
    let own = |id: u32| json!({ "id": id, "name": format!("old-{id}"), "labels": { "bellows-cluster": "shop", "bellows-pool": "old" } });
    let servers: Vec<Value> = (1..=60).map(own).chain([json!({ "id": 99, "name": "burst-9", "labels": {} })]).collect();
    let api = mock(&servers);
    let provider = ProviderCaller::new(&pool_of_guide(HEADING));
    let fault = |on: &str, status: u16, code: &str| json!({ "on": on, "status": status, "code": code });

    // The deletion moves the first server of the second page to the first page.
    api.write("faults", &json!([{ "on": "between pages" }]));
    assert!(provider.succeeds(&["list"], &[("BELLOWS_POOL", "old")]).contains(&"old-51".to_owned()));

    api.write("faults", &json!([fault("POST /servers", 429, "rate_limit_exceeded")]));
    assert!(provider.succeeds(&["create", "burst-1"], &[]).is_empty(), "the root password is not printed");
    api.write("faults", &json!([{ "on": "POST /servers", "status": 504, "code": "timeout", "is_done": true }]));
    provider.succeeds(&["create", "burst-2"], &[]);
    assert_eq!(provider.succeeds(&["list"], &[]), ["burst-1", "burst-2"]);

    let before = api.requests("POST /servers").len();
    api.write("faults", &json!([fault("POST /servers", 412, "resource_unavailable")]));
    provider.fails(&["create", "burst-3"], &[], "out of stock: Hetzner has no cpx32");
    provider.fails(&["create", "burst-3"], &[("BELLOWS_POOL_SPOT", "true")], "Hetzner has no spot servers");
    provider.fails(&["--type", "cax21", "create", "burst-3"], &[], "set `architecture: arm64`");
    provider.fails(&["create", "burst-3"], &[ARM_POOL], "set `architecture: amd64`");
    provider.fails(
        &["--type", "cax21", "create", "burst-3"],
        &[ARM_POOL],
        "executables/bellows-arm64 on each controller",
    );
    provider.fails(&["create", "burst-3"], &[("BELLOWS_POOL_CONTROLLERS", "127.0.0.1:7400")], "--advertise");
    assert_eq!(api.requests("POST /servers").len(), before + 1, "none of these is repeated");
    provider.fails(&["list"], &[("HCLOUD_TOKEN", &"x".repeat(64))], "unauthorized");
    provider.fails(&["list"], &[("HCLOUD_TOKEN", "")], "HCLOUD_TOKEN is not set");
    provider.fails(&["--type", "list"], &[], "--type needs a value");

    // A server of the same name that the pool has not created is neither adopted nor deleted.
    provider.fails(&["create", "burst-9"], &[], "uniqueness_error");
    provider.succeeds(&["delete", "burst-9"], &[]);
    assert!(api.requests("DELETE /servers/ID").is_empty());
    api.write(
        "faults",
        &json!([fault("DELETE /servers/ID", 423, "locked"), fault("DELETE /servers/ID", 404, "not_found")]),
    );
    for _ in 0..3 {
        provider.succeeds(&["delete", "burst-1"], &[]);
    }
    assert_eq!(api.requests("DELETE /servers/ID").len(), 3, "the third call finds it deleted");
    assert_eq!(provider.succeeds(&["list"], &[]), ["burst-2"]);
}
