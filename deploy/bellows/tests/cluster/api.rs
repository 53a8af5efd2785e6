//! Teams and their programs on a real cluster: the examples of `docs/reference/api.md`, and other projects' tools.

use std::path::Path;
use std::process::Command;

use bellows_testkit::needs;

use crate::support::cli::{BELLOWS, Cli, field, text};
use crate::support::cluster_processes::ClusterProcesses;
use crate::support::machine;
use crate::{app, eventually, load_busybox, sleeper};

const MANUAL: &str = include_str!("../../../../docs/reference/api.md");

fn examples(language: &str) -> impl Iterator<Item = &'static str> {
    MANUAL.split("```").filter_map(move |block| block.strip_prefix(language)?.strip_prefix('\n'))
}

/// Runs a script with the cluster's ports in place of the default ones, and returns its output.
fn run_script(cluster: &ClusterProcesses, script: &str) -> String {
    let ready = |name| field(&cluster.controller.ready, name);
    let script = script
        .replace("http://127.0.0.1:7480", &ready("dashboard"))
        .replace("127.0.0.1:7400", ready("controller").trim_start_matches("https://"));
    let programs = Path::new(BELLOWS).parent().expect("a folder").display();
    let mut shell = Command::new("bash");
    shell.args(["-euo", "pipefail", "-c", &format!("PATH='{programs}':$PATH\n{script}")]).current_dir(cluster.state());
    let output = shell.env("BELLOWS_CREDENTIAL", ready("credential")).env("no_proxy", "*").output().expect("bash runs");
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

pub fn two_teams(cluster: &ClusterProcesses) -> [Cli; 2] {
    ["shop", "bank"].map(|tenant| {
        cluster
            .cli
            .new_account(&["user", "add", "dev", "--role=deployer", "--tenant", tenant], &cluster.state().join(tenant))
    })
}

#[test]
fn the_examples_in_curl_and_python_work() {
    machine(&["busybox", "curl", "python3"]);
    let cluster = ClusterProcesses::start(1);
    load_busybox(&cluster.cli);
    std::fs::write(cluster.state().join("example.py"), examples("python").collect::<String>()).expect("writable");
    let script: String = examples("sh").filter(|block| !block.contains("grpcurl")).collect();
    let output = run_script(&cluster, &script);
    for expected in [
        r#""wanted":5"#,
        " | started",
        r#""kind":"ready""#,
        r#""value":42.0"#,
        r#""secret":"db-password""#,
        "succeeded: hello",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    assert!(!output.contains(r#"{"error""#), "{output}");
    cluster.clean_up();
}

#[test]
fn a_team_works_in_its_tenant_without_naming_it() {
    machine(&["busybox"]);
    let mut cluster = ClusterProcesses::start(1);
    let admin = cluster.cli.clone();
    let ann = admin
        .new_account(&["user", "add", "ann", "--role=deployer", "--tenant=shop"], &cluster.state().join("ann.json"));
    admin.json(&["quota", "set", "shop", "--replicas=2"]);
    load_busybox(&ann);
    assert!(ann.run_with_input(&["secret", "set", "password"], "opensesame").status.success());
    let web = app("web", "[sleep, \"100000\"]", "secrets: [{name: password, env: PASSWORD}]");
    ann.apply(&web, &["--dry-run"]);
    assert_eq!(ann.apply(&web, &["--wait"])[0]["tenant"], "shop");
    ann.fails(&["scale", "web", "3"], "quota exceeded");
    ann.fails(&["scale", "web", "3"], r#""code":"quota_exceeded""#);
    ann.fails(&["quota", "rm", "shop"], "permission denied");
    ann.fails(&["apps", "--tenant=default"], "permission denied");
    for server in ["controller", "dashboard"] {
        let url = field(&cluster.controller.ready, server);
        let port = url.rsplit(':').next().expect("a URL has a last part");
        let listening = app("grab", "[sleep, \"100000\"]", &format!("ports: [80]\nroutes: [{{listen: {port}}}]"));
        let refused = ann.run_with_input(&["apply", "-f", "-"], &listening);
        assert!(text(&refused.stderr).contains("is reserved for Bellows"), "{server}: {refused:?}");
    }

    // Only the agent's file says that the app was given to it.
    let before = field(&ann.replicas("web")[0], "id");
    cluster.all().for_each(|process| process.kill());
    cluster.all().for_each(|process| process.start_again());
    ann.json(&["wait", "web"]);
    assert_eq!(field(&ann.replicas("web")[0], "id"), before);

    assert_eq!(text(&ann.exec("web", &["sh", "-c", "echo $PASSWORD"]).stdout), "opensesame\n");
    let records = admin.json_lines(&["audit", "--tenant=shop"]);
    assert!(
        records.iter().any(|one| one["caller"] == "shop/ann" && field(one, "detail").contains("echo $PASSWORD")),
        "{records:#?}"
    );
    assert!(!format!("{records:?}").contains("opensesame"));
    cluster.clean_up();
}

#[test]
fn a_token_for_a_project_with_secrets_is_told_which_action_it_lacks() {
    machine(&["busybox"]);
    let cluster = ClusterProcesses::start(1);
    load_busybox(&cluster.cli);
    let project = "name: shop
services: {web: {image: busybox, entrypoint: sleep 1000, init: true, secrets: [key]}}
secrets: {key: {file: key}}";
    let file = cluster.state().join("compose.yaml");
    std::fs::write(&file, project).expect("writable");
    std::fs::write(cluster.state().join("key"), "opensesame").expect("writable");
    let apply = ["apply", "--wait", "-f", file.to_str().expect("temporary paths are text")];
    let token = |name, actions| {
        let create = ["api-token", "create", name, "--role=deployer", "--action", actions, "--as-credential"];
        cluster.cli.new_account(&create, &cluster.state().join(name))
    };
    for (name, actions) in [("applies", "apply"), ("reads", "apply,read")] {
        token(name, actions).fails(&apply, "also needs the action secrets");
    }
    token("stores", "apply,secrets").json(&apply);
    cluster.clean_up();
}

#[test]
fn a_team_manages_its_replaced_volumes_and_waits_with_further_migrations() {
    machine(&["busybox", "mkfs.ext4"]);
    let cluster = ClusterProcesses::start(1);
    let [ann, bob] = two_teams(&cluster);
    cluster.cli.json(&["quota", "set", "shop", "--replicas=1", "--volumes=32Mi"]);
    load_busybox(&cluster.cli);
    ann.apply(&(sleeper("db", 1) + "volumes: [{name: data, path: /data, size: 32Mi}]"), &["--wait"]);
    let backup = cluster.state().join("backup").display().to_string();
    ann.json(&["volume", "backup", "data", &backup]);
    let restore = ["volume", "restore", "data", &backup];
    ann.json(&restore);
    ann.json(&restore);
    let replaced =
        eventually(|| Some(ann.rows(&["orphan", "ls"])).filter(|rows| rows.len() == 2).ok_or("not two".to_owned()));
    ann.fails(&restore, "replaced data");
    assert!(bob.rows(&["orphan", "ls"]).is_empty());
    ann.fails(&["orphan", "adopt", "replaced/shop/data"], "several orphans");
    bob.fails(&["orphan", "adopt", &field(&replaced[0], "orphan")], "permission denied");
    ann.json(&["orphan", "adopt", &field(&replaced[0], "orphan")]);

    let apps = ["a", "b", "c"].map(|name| sleeper(name, 0) + "before_release: [sleep, \"1000\"]\n");
    ann.apply(&apps.join("---\n"), &[]);
    eventually(|| {
        let runs = ann.rows(&["job", "ls"]);
        let count = |name, text| runs.iter().filter(|run| field(run, name).contains(text)).count();
        (count("state", "running") == 1 && count("detail", "quota") == 2).then_some(()).ok_or(format!("{runs:?}"))
    });
    cluster.clean_up();
}

#[test]
fn a_disk_quota_refuses_an_image_before_it_is_sent_and_replicas_that_do_not_fit() {
    machine(&["busybox"]);
    let cluster = ClusterProcesses::start(1);
    let [ann, _] = two_teams(&cluster);
    let folder = tempfile::tempdir().expect("a folder");
    let layout = crate::support::images::busybox(folder.path()).display().to_string();
    let load = ["image", "load", &layout, "--name=busybox"];
    cluster.cli.json(&["quota", "set", "shop", "--disk=64Ki"]);
    ann.fails(&load, "with this image, tenant shop would have");

    cluster.cli.json(&["quota", "set", "shop", "--disk=170Mi"]);
    let loaded = ann.json(&load);
    assert_eq!(loaded["sent_bytes"], loaded["size_bytes"], "{loaded}");
    ann.apply(&sleeper("web", 1), &["--wait"]);
    let image_bytes = loaded["size_bytes"].as_u64().expect("a number");
    assert_eq!(ann.rows(&["quota", "ls"])[0]["used"]["disk_bytes"], image_bytes + (128 << 20) + (64 << 10));
    ann.fails(&["scale", "web", "1000"], "quota exceeded");

    cluster.cli.json(&["quota", "rm", "shop", "--only=disk"]);
    ann.apply(&sleeper("second", 0), &[]);
    cluster.clean_up();
}

#[test]
fn an_app_that_a_restored_backup_lacks_keeps_its_host() {
    machine(&["busybox"]);
    let mut cluster = ClusterProcesses::start(1);
    let [ann, bob] = two_teams(&cluster);
    load_busybox(&cluster.cli);
    cluster.controller.kill();
    run_script(&cluster, "cp -a controller copy");
    cluster.controller.start_again();
    let web = app("web", "[httpd, -f, -p, \"8080\"]", "ports: [8080]\nroutes: [{host: shop.test}]");
    ann.apply(&web, &["--wait"]);
    cluster.controller.kill();
    run_script(&cluster, "mv controller newer; mv copy controller");
    cluster.controller.start_again();
    eventually(|| cluster.cli.rows(&["orphan", "ls"]).pop().ok_or("no orphan".to_owned()));
    eventually(|| bob.run(&["whoami"]).status.success().then_some(()).ok_or("users are still refused".to_owned()));
    let refused = bob.run_with_input(&["apply", "-f", "-"], &web);
    assert!(text(&refused.stderr).contains("another tenant has the host"), "{refused:?}");
    cluster.cli.json(&["orphan", "adopt", "app/shop/web"]);
    cluster.clean_up();
}

#[test(slow)]
fn the_example_for_grpcurl_works() {
    machine(&["busybox", "python3"]);
    if !needs::is_installed("grpcurl") {
        needs::ignore("not installed: grpcurl, which Debian does not have");
    }
    let cluster = ClusterProcesses::start(0);
    load_busybox(&cluster.cli);
    cluster.cli.apply(&sleeper("web", 0), &[]);
    let script: String =
        examples("sh").filter(|block| block.contains("api-token") || block.contains("authority.pem")).collect();
    assert!(run_script(&cluster, &script).contains("bellows.access.v1.Access"));
    assert_eq!(cluster.cli.rows(&["apps"])[0]["wanted"], 2);
}

/// The test's network has only loopback, so generated image names reach no registry. Without agents, generated apps never start.
#[test(slow)]
fn schemathesis_finds_no_answer_that_contradicts_the_document() {
    machine(&["busybox", "schemathesis"]);
    let cluster = ClusterProcesses::start(0);
    let layout = crate::support::images::busybox(cluster.state());
    for name in ["busybox", "web:1"] {
        cluster.cli.json(&["image", "load", &layout.to_string_lossy(), "--name", name]);
    }
    cluster.cli.json(&["registry", "set", "docker.io", "--blocked"]);
    cluster.cli.apply(&sleeper("web", 1), &[]);
    // The first run removes the app that the examples name.
    std::fs::write(cluster.state().join("web.yaml"), sleeper("web", 1)).expect("writable");
    std::fs::write(cluster.state().join("schemathesis.toml"), include_str!("schemathesis.toml")).expect("writable");
    std::fs::write(cluster.state().join("hooks.py"), include_str!("schemathesis_hooks.py")).expect("writable");
    let script = "TOKEN=$(bellows api-token create fuzzer --role admin)
        check() {
            schemathesis run http://127.0.0.1:7480/api/v1/openapi.json --header \"Authorization: Bearer $TOKEN\" --seed 1 \"$@\"
        }
        COVERAGE_PHASE=1 check --phases examples,coverage
        bellows apply -f web.yaml
        check --phases fuzzing,stateful --max-examples 20";
    println!("{}", run_script(&cluster, script));
}
