//! An app file names an image with a `VOLUME`, and says nothing about it.

use crate::support::cli::text;
use crate::support::{images, machine};
use crate::together::{set_secret, shell, until_prints};
use crate::with_busybox;

const WIKI: &str =
    "name: wiki\nimage: wiki\ncommand: [sleep, '999']\nstop_grace: 0s\nmin_ready: 100ms\nsecrets: [key]\n";

#[test]
fn its_data_outlasts_rollouts_and_hides_no_files_of_a_new_image() {
    machine(&["busybox", "mkfs.ext4", "umoci"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let (cli, folder) = (&cluster.dev.cli, tempfile::tempdir().expect("a temporary folder"));
    let load = |build: &str, page: &str| {
        let layout = images::busybox_with_volume(&folder.path().join(build), page);
        cli.json(&["image", "load", &layout.to_string_lossy(), "--name", "wiki"]);
    };
    let refuse = |file: &str, advice: &str| {
        let applied = cli.run_with_input(&["apply", "-f", "-", "--wait"], file);
        assert!(!applied.status.success() && text(&applied.stderr).contains(advice), "{applied:?}");
    };
    load("first", "one-");
    set_secret(cli, "key", "a");
    refuse(&format!("{WIKI}replicas: 2\n"), "`disposable: [/www]`");
    cli.apply(WIKI, &["--wait"]);
    cli.fails(&["scale", "wiki", "2"], "`disposable: [/www]`");
    assert_eq!(shell(cli, "wiki", "echo -n page- >/www/page"), "");

    let read = "cat /www/* /run/secrets/key";
    set_secret(cli, "key", "b");
    until_prints(cli, "wiki", read, "one-page-b");
    load("same files", "one-");
    cli.apply(WIKI, &["--wait"]);
    assert_eq!(shell(cli, "wiki", read), "one-page-b");

    load("other files", "two-");
    refuse(WIKI, "`volumes: [{name: wiki--www, path: /www}]`");
    until_prints(cli, "wiki", read, "one-page-b");
    cli.apply(&format!("{WIKI}volumes: [{{name: wiki--www, path: /www}}]\n"), &["--wait"]);
    assert_eq!(shell(cli, "wiki", read), "one-page-b");
    cli.apply(&format!("{WIKI}disposable: [/www]\nreplicas: 2\n"), &["--wait"]);
    until_prints(cli, "wiki", read, "two-b");

    // A new volume takes over the files that were disposable so far.
    cli.json(&["scale", "wiki", "1", "--wait"]);
    assert_eq!(shell(cli, "wiki", "echo -n late- >/www/page"), "");
    cli.apply(&format!("{WIKI}replicas: 1\nvolumes: [{{name: pages, path: /www, size: 64Mi}}]\n"), &["--wait"]);
    assert_eq!(shell(cli, "wiki", read), "two-late-b");
    cluster.end();
}
