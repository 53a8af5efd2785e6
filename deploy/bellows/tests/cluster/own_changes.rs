//! A change alters only what its author changed.

use std::fs;

use super::support::cli::{Cli, field, text};
use super::support::{images, machine};
use super::together::{set_secret, until_prints};
use super::{app, eventually, with_busybox};

const PROJECT: &str = "
name: shop
services:
  web: {image: busybox, entrypoint: sleep 1000, init: true, environment: [RELEASE], secrets: [password]}
secrets:
  password: {environment: PASSWORD}
";

fn until_upgraded(cli: &Cli) {
    eventually(|| {
        let members = cli.json(&["member", "ls"]);
        if members["feature_level"] == bellows_types::feature_level::LATEST { Ok(()) } else { Err(members.to_string()) }
    });
}

#[test]
fn a_rollback_and_a_scaled_number_outlast_the_next_apply() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    until_upgraded(cli);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let layout = images::busybox_with_script(folder.path(), "echo faulty").display().to_string();
    let load = || cli.json(&["image", "load", &layout, "--name", "busybox"])["digest"].clone();
    let file = |release: u32| {
        app("web", "[sleep, '1000']", &format!("min_ready: 100ms\nstop_grace: 0s\nenv: {{RELEASE: '{release}'}}"))
    };
    let apply = |file: &str| cli.apply(file, &["--wait"])[0].clone();

    let good = apply(&file(1))["image_digest"].clone();
    let faulty = load();
    assert_eq!(apply(&file(1))["image_digest"], faulty);
    cli.json(&["rollback", "web", "--wait"]);
    cli.json(&["scale", "web", "2", "--wait"]);

    for unchanged in [file(1), field(&cli.json(&["get", "web"]), "file")] {
        assert!(cli.run_with_input(&["diff", "-f", "-", "--exit-code"], &unchanged).status.success());
        assert_eq!(apply(&unchanged)["changed"], false);
    }
    let released = apply(&file(2));
    assert_eq!((&released["image_digest"], &released["ready"]), (&good, &2.into()), "{released}");

    load();
    let path = folder.path().join("web.yaml");
    fs::write(&path, file(2)).expect("writable");
    let said = cli.command_for_tables(&["apply", "-f", &path.to_string_lossy()]).output().expect("it runs");
    assert!(text(&said.stdout).contains("applied: 2 replicas"), "{said:?}");
    assert_eq!(apply(&file(2))["image_digest"], faulty);
    cluster.end();
}

#[test]
fn a_project_changes_its_secret_and_its_code_in_one_revision() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    until_upgraded(cli);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = &*folder.path().to_string_lossy();
    fs::write(folder.path().join("compose.yaml"), PROJECT).expect("writable");
    let set = |variables: &str| fs::write(folder.path().join(".env"), variables).expect("writable");
    let expect = |value| until_prints(cli, "shop-web", "echo $RELEASE $(busybox cat /run/secrets/password)", value);

    set("RELEASE=1\nPASSWORD=first");
    cli.json(&["apply", "-f", path, "--wait"]);
    set("RELEASE=1\nPASSWORD=second");
    let diff = field(&cli.rows(&["diff", "-f", path])[0], "diff");
    assert!(diff.contains("secret/shop-password") && !diff.contains("second"), "{diff}");
    set("RELEASE=2\nPASSWORD=second");
    cli.json(&["apply", "-f", path, "--wait"]);
    expect("2 second");
    assert_eq!(cli.rows(&["history", "shop-web"]).len(), 2);

    cli.json(&["rollback", "shop-web", "--to", "1", "--wait"]);
    cli.json(&["scale", "shop-web", "2"]);
    set("RELEASE=3\nPASSWORD=second");
    assert_eq!(cli.rows(&["apply", "-f", path, "--wait"])[0]["ready"], 2);
    expect("3 first");
    set_secret(cli, "shop-password", "second");
    expect("3 second");
    cluster.end();
}
