//! A real controller admits every YAML example of the manual, with `apply --dry-run`.
//!
//! The projects in `docs/examples` have tests of their own, which run them.

use std::path::{Path, PathBuf};

use super::support::cli::{Cli, text};
use super::support::local_cluster::Local;
use super::support::machine;
use super::*;

/// Files beside the app file that examples name.
const FILES: [(&str, &str); 4] = [
    ("Dockerfile", "FROM busybox\nCOPY . .\n"),
    ("worker/docker/Dockerfile", "FROM busybox\n"),
    (".npmrc", "token\n"),
    ("app.conf", "setting\n"),
];

fn pages() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let folders = ["docs", "docs/reference", "docs/design"].into_iter();
    let entries = folders.flat_map(|folder| fs::read_dir(root.join(folder)).expect("the manual is there"));
    let files = entries.map(|entry| entry.expect("a readable entry").path()).chain([root.join("README.md")]);
    files.filter(|path| path.extension().is_some_and(|extension| extension == "md")).collect()
}

fn between<'t>(text: &'t str, start: &'t str, end: &'t str) -> impl Iterator<Item = &'t str> {
    text.split(start).skip(1).filter_map(move |rest| Some(rest.split_once(end)?.0))
}

/// Returns code blocks, here-documents, apps in `echo` and in help texts, and single fields with a list or a mapping in the prose.
fn examples(page: &str) -> Vec<String> {
    let blocks = between(page, "```yaml\n", "```").chain(between(page, "<<'END'\n", "END\n")).map(str::to_owned);
    let echoed = between(page, "echo '{name:", "' |").map(|rest| format!("{{name:{rest}"));
    let in_help = between(page, "\n  name: ", "\n\n").map(|rest| format!("name: {}\n", rest.replace("\n  ", "\n")));
    let has_placeholder = |span: &str| span.split(|c: char| !c.is_ascii_uppercase()).any(|capitals| capitals.len() > 2);
    let is_field = |span: &&str| span.split_once(": ").is_some_and(|(_, value)| value.starts_with(['[', '{']));
    let spans = page.split("```").step_by(2).flat_map(|prose| prose.split('`').skip(1).step_by(2));
    let fields = spans.filter(is_field).filter(|span| !has_placeholder(span)).map(|span| format!("{span}\n"));
    blocks.chain(echoed).chain(in_help).chain(fields).collect()
}

fn has_field(yaml: &str, name: &str) -> bool {
    let (fields, separator) = yaml.strip_prefix('{').map_or((yaml, "\n"), |fields| (fields, ", "));
    fields.split(separator).any(|field| field.starts_with(&format!("{name}:")))
}

/// Adds what an excerpt of an app file leaves out.
fn completed(example: &str) -> String {
    let has = |name| has_field(example, name);
    let missing = [
        (!has("name"), "name: example\n"),
        (!has("image") && !has("build"), "image: busybox\n"),
        (
            !has("name") && !has("ports") && ["routes", "policy", "sticky", "canary"].into_iter().any(has),
            "ports: [8080]\n",
        ),
    ];
    let added: String = missing.iter().filter(|(is_missing, _)| *is_missing).map(|(_, line)| *line).collect();
    added + example
}

/// Turns a `size` of 20Gi into 32Mi, so that the result does not depend on this machine's free disk space.
fn with_small_volumes(yaml: &str) -> String {
    let shrink = |part: &str| match part.split_once("Gi") {
        Some((number, rest)) if number.parse::<u32>().is_ok() => format!("32Mi{rest}"),
        _ => part.to_owned(),
    };
    yaml.split("size: ").map(shrink).collect::<Vec<_>>().join("size: ")
}

/// Creates the files, apps and secrets that examples refer to.
fn prepare(cli: &Cli, folder: &Path) {
    for (name, content) in FILES {
        let path = folder.join(name);
        fs::create_dir_all(path.parent().expect("it is in the folder")).expect("writable");
        fs::write(path, content).expect("writable");
    }
    load_busybox(cli);
    for name in ["db", "import"] {
        cli.apply(&sleeper(name, 0), &[]);
    }
    let made = rcgen::generate_simple_self_signed(["shop.example.org".to_owned()]).expect("a valid name");
    for name in ["shop-tls", "redis-tls", "api-key", "db-password", "aws-key-id", "aws-secret-key"] {
        let output =
            cli.run_with_input(&["secret", "set", name], &(made.cert.pem() + &made.signing_key.serialize_pem()));
        assert!(output.status.success(), "{output:?}");
    }
}

struct ExampleCluster {
    local: Local,
    folder: tempfile::TempDir,
    /// Is loaded under the name of each image, so that no registry is asked.
    layout: String,
}

impl ExampleCluster {
    fn check(&self, example: &str) -> Result<(), String> {
        // A controller would run the pool's provider. It checks the file with this function.
        if has_field(example, "provider") {
            return bellows_appfile::parse_pools("pools", example)
                .map(drop)
                .map_err(|problems| format!("{problems:?}"));
        }
        let (name, yaml) = match has_field(example, "services") {
            true => ("compose.yaml", format!("name: example\n{example}")),
            false => ("app.yaml", completed(example)),
        };
        for rest in yaml.split("image: ").skip(1) {
            let image = rest.split([',', '\n']).next().unwrap_or(rest).trim_matches('"');
            self.local.cli.json(&["image", "load", &self.layout, "--name", image]);
        }
        let file = self.folder.path().join(name);
        fs::write(&file, with_small_volumes(&yaml)).expect("writable");
        let output = self.local.cli.run(&["apply", "--dry-run", "-f", &file.to_string_lossy()]);
        output.status.success().then_some(()).ok_or_else(|| text(&output.stderr))
    }
}

#[test]
fn every_yaml_example_is_admitted() {
    machine(&["busybox", "nft"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let layout = images::busybox(folder.path()).display().to_string();
    let cluster = ExampleCluster { local: Local::up(&["--host", "n1:zone=a"]), folder, layout };
    prepare(&cluster.local.cli, cluster.folder.path());
    let schema = cluster.local.cli.json(&["schema"]);
    let app_fields = schema["properties"].as_object().expect("the fields of an app").keys().map(String::as_str);
    let own_fields: Vec<_> = app_fields.chain(["services"]).collect();
    // Other texts configure another program, such as Prometheus. A CI workflow has `jobs`, and shares field names with apps.
    let is_own = |text: &&String| own_fields.iter().any(|name| has_field(text, name)) && !has_field(text, "jobs");

    let mut checked = 0;
    let mut refused = Vec::new();
    for page in pages() {
        let found = examples(&fs::read_to_string(&page).expect("a readable page"));
        for example in found.iter().filter(is_own) {
            checked += 1;
            refused.extend(cluster.check(example).err().map(|error| format!("{}:\n{example}{error}", page.display())));
        }
    }
    assert!(refused.is_empty(), "{}", refused.join("\n"));
    assert!(checked >= 30, "only {checked} examples were found");
    let wrong = cluster.check("depends_on: [absent]\n");
    assert!(wrong.is_err_and(|error| error.contains("absent")), "a check that only the controller makes is run");
}
