//! The project of `docs/compose.md` on three nodes: one Compose file, a registry on loopback, and a build.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use bellows_testkit::needs;

use super::{official_images, succeed};
use crate::builds::BuildProject;
use crate::support::cli::{Cli, field, text};
use crate::support::http::{self, curl};
use crate::support::machine;
use crate::support::registry::TestRegistry;
use crate::{distinct, eventually};

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/examples/shop");
const SITE: &str = "127.0.0.1:8000";
/// More than one replica should take.
const CLIENTS: usize = 16;
/// Longer than nginx waits for Django, so that a request that hangs shows as status 504. Gunicorn listens before it has
/// loaded Django, so the first requests of a new replica are as slow as the machine is busy.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(70);
const SECOND_MIGRATION: &str = r#"from django.db import migrations
class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.RunSQL("update shop_upload set lines = lines + 1")]
"#;

#[test]
fn the_project_runs_and_a_release_under_load_fails_no_request() {
    machine(&[
        "nginx",
        "pg_createcluster",
        "redis-server",
        "gunicorn",
        "buildah",
        "docker-registry",
        "skopeo",
        "umoci",
        "mkfs.ext4",
        "curl",
    ]);
    for package in ["celery", "django", "pip", "psycopg2", "redis"] {
        if !Path::new(official_images::PYTHON_PACKAGES).join(package).exists() {
            needs::missing(format!("not installed: python3-{package}"));
        }
    }
    let registry = TestRegistry::plain();
    official_images::push_all(&registry);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    cli.json(&["registry", "set", &registry.host, "--plain-http"]);
    succeed(Command::new("cp").args(["-r", PROJECT]).arg(project.path("shop")));
    let apply = || {
        let mut command = project.command("apply -f shop/compose.yaml --build --wait");
        succeed(command.env("REGISTRY", &registry.host).env("DB_PASSWORD", "first"));
    };
    apply();
    upload_and_report(cli, &project.path("shop"));

    let database = distinct(&cli.replicas("shop-db"), "id");
    let code = project.path("shop/app/shop");
    let views = fs::read_to_string(code.join("views.py")).expect("readable");
    fs::write(code.join("views.py"), views.replace("Hello", "Welcome")).expect("writable");
    fs::write(code.join("migrations/0002_more.py"), SECOND_MIGRATION).expect("writable");
    let statuses = statuses_during(|| {
        eventually(|| {
            (cli.replicas("shop-web").len() > 1).then_some(()).ok_or_else(|| cli.json(&["apps"]).to_string())
        });
        apply();
    });
    println!("answers during the release: {statuses:?}");
    assert_eq!(Vec::from_iter(statuses.keys()), ["HTTP/1.1 200 OK"]);
    assert_eq!(curl(&[SITE]), "Welcome! uploads: 1, lines: 80001\n");
    assert_eq!(distinct(&cli.replicas("shop-db"), "id"), database);
    assert_eq!(cli.rows(&["job", "ls", "shop-migrate"]).len(), 2);
    eventually(|| {
        let runs = cli.rows(&["job", "ls", "shop-report"]);
        let has_run = runs.iter().any(|run| field(run, "trigger") == "schedule" && run["state"] == "succeeded");
        if has_run { Ok(()) } else { Err(format!("{runs:?}")) }
    });
    project.cluster.end();
}

/// Django stores a file of 80 MB, the worker reads it, and nginx serves it.
fn upload_and_report(cli: &Cli, folder: &Path) {
    let (file, content) = (folder.join("large.txt"), format!("{:999}\n", "line").repeat(80_000));
    fs::write(&file, &content).expect("writable");
    assert_eq!(curl(&["-F", &format!("file=@{}", file.display()), SITE]), "/uploads/large.txt\n");
    assert!(curl(&[&format!("{SITE}/uploads/large.txt")]) == content);
    eventually(|| {
        let page = curl(&[SITE]);
        if page == "Hello! uploads: 1, lines: 80000\n" { Ok(()) } else { Err(page) }
    });
    assert_eq!(text(&cli.run(&["run", "shop-report"]).stdout), "uploads: 1, lines: 80000\n");
}

/// Counts the status lines and errors that clients get while `change` runs.
fn statuses_during(change: impl FnOnce()) -> BTreeMap<String, usize> {
    let status = || {
        let began = Instant::now();
        let status = match http::get_within(SITE.parse().expect("an address"), "/", CLIENT_TIMEOUT) {
            Ok(response) => response.lines().next().unwrap_or_default().to_owned(),
            Err(error) => error.to_string(),
        };
        (status, began.elapsed())
    };
    let (running, clients): (Vec<_>, Vec<_>) = (0..CLIENTS)
        .map(|_| {
            let (running, ended) = sync_channel::<()>(0);
            let next = move || (ended.try_recv() == Err(TryRecvError::Empty)).then(status);
            (running, std::thread::spawn(|| Vec::from_iter(std::iter::from_fn(next))))
        })
        .unzip();
    change();
    drop(running);
    let mut counts = BTreeMap::new();
    let mut longest = Duration::ZERO;
    for (status, took) in clients.into_iter().flat_map(|client| client.join().expect("it only collects")) {
        *counts.entry(status).or_default() += 1;
        longest = longest.max(took);
    }
    println!("the slowest answer took {longest:?}");
    counts
}
