//! The files of `docs/recipes.md`, with images made of this machine's programs.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_testkit::needs;

use super::ordinary::image_of;
use super::signals::until_replicas;
use super::support::cli::{Cli, text};
use super::support::http::curl;
use super::support::local_cluster::Local;
use super::support::machine;
use super::*;

const RECIPES: &str = include_str!("../../../../docs/recipes.md");
const PACKAGES: &str = "/usr/lib/python3/dist-packages";
const TASKS: &str = "import time, celery, redis\napp = celery.Celery(broker='redis://queue')\n\
    @app.task(acks_late=True)\ndef work():\n    time.sleep(1)\n    redis.Redis('queue').incr('done')\n";

/// Returns the first block of this language below a heading.
fn block(page: &str, heading: &str, language: &str) -> String {
    let (_, below) = page.split_once(&format!("## {heading}\n")).expect("the page has this heading");
    let (_, rest) = below.split_once(&format!("```{language}\n")).expect("a block follows");
    rest.split_once("```").expect("the block ends").0.to_owned()
}

/// Shortens the time after which replicas end.
fn recipe(heading: &str) -> String {
    block(RECIPES, heading, "yaml").replace("idle_grace: 1m", "idle_grace: 3s")
}

fn load_python(cli: &Cli, names: &[&str], more: &[PathBuf]) {
    let python = fs::canonicalize("/usr/bin/python3").expect("it is installed");
    let library = fs::read_dir(Path::new("/usr/lib").join(python.file_name().expect("a file"))).expect("installed");
    let modules = library.flatten().filter(|entry| !entry.file_name().to_string_lossy().starts_with("config-"));
    let paths: Vec<PathBuf> =
        modules.map(|entry| entry.path()).chain(["/usr/bin/python3".into()]).chain(more.iter().cloned()).collect();
    let texts = [("/etc/passwd", "root:x:0:0::/:/bin/sh\n"), ("/tasks.py", TASKS)];
    let work = tempfile::tempdir().expect("a temporary folder");
    let layout = image_of(&paths.iter().map(PathBuf::as_path).collect::<Vec<_>>(), &texts)(work.path());
    names.iter().for_each(|name| drop(cli.json(&["image", "load", &layout.to_string_lossy(), "--name", name])));
}

#[test]
fn the_web_app_sleeps_and_the_office_app_follows_the_clock() {
    machine(&["busybox", "python3", "curl"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    load_python(cli, &["python:3.13-slim"], &[]);
    cli.apply(&recipe("A web app"), &["--wait"]);
    let get = |host: &str, agent: &str| {
        curl(&["--fail", "-A", agent, "-H", &format!("Host: {host}"), "http://127.0.0.1:8080/"])
    };
    eventually(|| {
        get("web.example.org", "UptimeRobot/2.0")
            .contains("scaled to zero")
            .then_some(())
            .ok_or("it is awake".to_owned())
    });
    let page = get("web.example.org", "Firefox");
    assert!(page.contains("Directory listing"), "{page} {:?}", cli.run(&["logs", "web"]));
    until_replicas(cli, "web", 0);

    let office = recipe("Office hours");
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
    assert!(get("intranet.example.org", "Firefox").contains("Directory listing"));
    cluster.end();
}

#[test]
fn celery_workers_do_every_job_and_end() {
    machine(&["busybox", "python3", "redis-server", "mkfs.ext4"]);
    if ["celery", "redis"].iter().any(|package| !Path::new(PACKAGES).join(package).exists()) {
        needs::missing("not installed: python3-celery, python3-redis");
    }
    let cluster = with_busybox(&["--nodes", "2", "--memory", "2Gi"]);
    let cli = &cluster.dev.cli;
    let programs = ["redis-server", "redis-cli"].map(needs::program);
    let zones =
        ["UTC", "tzdata.zi", "zone1970.tab", "iso3166.tab"].map(|name| Path::new("/usr/share/zoneinfo").join(name));
    load_python(cli, &["redis:7", "my-worker:1"], &[&programs[..], &zones, &[PACKAGES.into()]].concat());
    cli.apply(&recipe("A queue worker").replace("max: 20", "max: 2"), &["--wait", "--timeout", "2m"]);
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

#[test]
fn a_pool_adds_real_hosts_through_a_change_of_leader_and_deletes_them() {
    machine(&["busybox", "nft"]);
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    fs::write(&file, recipe("A node pool").replace("unneeded_after: 1m", "unneeded_after: 2s")).expect("writable");
    let local = Local::up(&[
        "--controllers",
        "3",
        "--agents",
        "1",
        "--cpu",
        "500m",
        "--memory",
        "512Mi",
        "--pools",
        &file.path().to_string_lossy(),
    ]);
    let cli = &local.cli;
    load_busybox(cli);
    let servers = || cli.rows(&["pool", "ls"])[0]["servers"].as_array().expect("a list").clone();
    let web = "name: web\nimage: busybox\ncommand: [httpd, -f, -p, '8080', -h, /www]\nports: [8080]\nresources: {cpu: 250m, memory: 16Mi}\n";
    cli.apply(&format!("{web}replicas: 1\nconstraints: [{{label: kind, in: [burst]}}]"), &["--wait"]);
    cli.apply(&format!("{web}replicas: 6"), &[]);
    let members = cli.rows(&["member", "list"]);
    let leader = members.iter().find(|member| member["role"] == "leader").expect("one leads");
    until_replicas(cli, "web", 6);
    local.json("kill", &[&field(leader, "id"), "-9"]);
    cli.json(&["scale", "web", "1"]);
    eventually(|| {
        servers()
            .iter()
            .all(|server| server["state"] != "active")
            .then_some(())
            .ok_or_else(|| format!("{:?}", servers()))
    });
    eventually(|| servers().is_empty().then_some(()).ok_or_else(|| format!("{:?}", servers())));
    assert_eq!((local.json("status", &[]).as_array().map(Vec::len), cli.rows(&["nodes"]).len()), (Some(4), 1));
    assert_eq!(ready(&cli.replicas("web")), 1);
    local.down();
}

/// The cloud's command is a script that keeps its servers as files.
#[test]
fn the_example_provider_gives_a_server_what_it_needs_to_join() {
    machine(&[]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let script = |name: &str, text: &str| {
        let path = folder.path().join(name);
        fs::write(&path, text)
            .and_then(|()| fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)))
            .expect("writable");
    };
    script("provider", &block(include_str!("../../../../docs/reference/pools.md"), "A provider for a cloud", "sh"));
    script(
        "hcloud",
        "#!/bin/sh\ncase $2 in create) cat >server-$4;; delete) rm server-$3;; list) ls | sed -n 's/^server-//p';; esac\n",
    );
    script("curl", "#!/bin/sh\n");
    script("apt-get", "#!/bin/sh\n");
    script("bellows", "#!/bin/sh\necho \"$@\"\n");
    let run = |words: &[&str]| {
        let controllers = format!("{0}:7400 {0}:7401", Ipv4Addr::LOCALHOST);
        let mut command = Command::new("sh");
        command.args(words).current_dir(&folder).env("PATH", format!("{}:/usr/bin:/bin", folder.path().display()));
        command.envs([
            ("BELLOWS_CLUSTER", "c"),
            ("BELLOWS_POOL", "burst"),
            ("BELLOWS_POOL_LABELS", "a=1 b=2"),
            ("BELLOWS_TOKEN", "secret"),
        ]);
        let output = command.env("BELLOWS_POOL_CONTROLLERS", controllers).output().expect("sh is installed");
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout)
    };
    run(&["provider", "create", "burst-1"]);
    assert_eq!(run(&["provider", "list"]), "burst-1\n");
    let install = "install agent --controller 127.0.0.1:7400 --token secret -- --name burst-1 --controller 127.0.0.1:7401 --label a=1 --label b=2\n";
    assert_eq!(run(&["server-burst-1"]), install);
    run(&["provider", "delete", "burst-1"]);
    assert_eq!(run(&["provider", "list"]), "");
}
