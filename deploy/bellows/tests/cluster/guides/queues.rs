//! The app files of `docs/queues.md` that need jobs or the clock, with images made of this machine's programs.

use std::path::{Path, PathBuf};

use bellows_testkit::needs;

use super::official_images::{self, PYTHON_PACKAGES};
use super::page::block;
use crate::ordinary::image_of;
use crate::signals::until_replicas;
use crate::support::cli::{Cli, text};
use crate::support::http::curl;
use crate::support::machine;
use crate::*;

const PAGE: &str = include_str!("../../../../../docs/queues.md");
const TASKS: &str = "import time, celery, redis\napp = celery.Celery(broker='redis://queue')\n\
    @app.task(acks_late=True)\ndef work():\n    time.sleep(1)\n    redis.Redis('queue').incr('done')\n";

/// Returns the app file below a heading, with a shorter delay before scaling down.
fn app_file(heading: &str) -> String {
    block(PAGE, heading, "yaml").replace("idle_grace: 1m", "idle_grace: 3s")
}

fn load_python(cli: &Cli, names: &[&str], more: &[PathBuf]) {
    let paths = [&images::python_files(), more].concat();
    let texts = [("/etc/passwd", "root:x:0:0::/:/bin/sh\n"), ("/tasks.py", TASKS)];
    let work = tempfile::tempdir().expect("a temporary folder");
    let layout = image_of(&paths.iter().map(PathBuf::as_path).collect::<Vec<_>>(), &texts)(work.path());
    names.iter().for_each(|name| drop(cli.json(&["image", "load", &layout.to_string_lossy(), "--name", name])));
}

#[test]
fn the_office_app_follows_the_clock() {
    machine(&["busybox", "nginx", "umoci", "curl"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    official_images::nginx().load(cli);

    let office = app_file("Scale on a schedule");
    cli.apply(&office, &["--wait"]);
    let hour = jiff::Timestamp::now().in_tz("Europe/Berlin").expect("it is a time zone").hour();
    let between = |from: i8, to: i8| {
        let [start, end] = [from, to].map(|offset| format!("0 {} * * *", (hour + 24 + offset) % 24));
        office.replace("0 8 * * 1-5", &start).replace("0 18 * * 1-5", &end)
    };
    cli.apply(&between(-1, 2), &[]);
    until_replicas(cli, "intranet", 3);
    cli.apply(&between(3, 5), &[]);
    until_replicas(cli, "intranet", 0);
    assert!(curl(&["-H", "Host: intranet.localhost", "127.0.0.1:8080"]).contains("Welcome to nginx"));
    cluster.end();
}

#[test]
fn celery_workers_do_every_job_and_end() {
    machine(&["busybox", "python3", "redis-server", "mkfs.ext4"]);
    if ["celery", "redis"].iter().any(|package| !Path::new(PYTHON_PACKAGES).join(package).exists()) {
        needs::missing("not installed: python3-celery, python3-redis");
    }
    let cluster = with_busybox(&["--nodes", "2", "--memory", "2Gi"]);
    let cli = &cluster.dev.cli;
    let programs = ["redis-server", "redis-cli"].map(needs::program);
    let zones =
        ["UTC", "tzdata.zi", "zone1970.tab", "iso3166.tab"].map(|name| Path::new("/usr/share/zoneinfo").join(name));
    load_python(cli, &["redis:7", "my-worker:1"], &[&programs[..], &zones, &[PYTHON_PACKAGES.into()]].concat());
    cli.apply(&app_file("Scale workers on a Redis queue").replace("max: 20", "max: 2"), &["--wait", "--timeout", "2m"]);
    until_replicas(cli, "worker", 0);
    // Rebalancing may move the producer when the workers leave a node empty. Only its first start sends jobs.
    let send = "import redis, signal, tasks; is_first = redis.Redis(\"queue\").setnx(\"sent\", 1); \
        [tasks.work.delay() for _ in range(12) if is_first]; signal.pause()";
    cli.apply(&format!("name: producer\nimage: my-worker:1\ncommand: [python3, -c, '{send}']\n"), &[]);
    eventually(|| {
        (cli.replicas("worker").len() == 2)
            .then_some(())
            .ok_or_else(|| format!("{:?}", cli.run(&["logs", "producer", "--previous"])))
    });
    let done = || text(&cli.exec("queue", &["redis-cli", "GET", "done"]).stdout).trim().to_owned();
    eventually(|| (done() == "12").then_some(()).ok_or_else(|| text(&cli.run(&["logs", "worker"]).stdout)));
    until_replicas(cli, "worker", 0);
    assert_eq!(done(), "12");
    cluster.end();
}
