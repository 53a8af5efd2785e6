//! How `bellows import` and `bellows apply` find and report Compose files.

use std::path::Path;

use crate::executable::{bellows_with_stdin, command, outcome};

#[test]
fn flags_and_files_select_the_project() {
    let root = tempfile::tempdir().expect("a temporary folder");
    let files = [
        ("compose.yaml", "name: shop\nservices: {web: {image: a}, debug: {image: a, profiles: [debug]}}"),
        ("compose.override.yaml", "services: {web: {image: b}}"),
        ("prod.yaml", "services: {web: {image: c}}"),
        ("prod.env", "COMPOSE_PROJECT_NAME=prod"),
        ("app.yaml", "{name: web, image: a}"),
    ];
    for (name, text) in files {
        std::fs::write(root.path().join(name), text).expect("a writable folder");
    }
    for (words, code, expected) in [
        ("import", 0, "project: shop\nimage: b"),
        ("import compose.yaml", 0, "project: shop\nimage: a"),
        ("import . prod.yaml --env-file prod.env", 0, "project: prod\nimage: c"),
        ("import --env-file prod.env -p other --profile debug", 0, "name: other-debug"),
        ("import -o json", 0, "\"services.debug\""),
        ("import --env-file absent", 2, "cannot read"),
        ("import app.yaml", 2, "not a Compose file"),
        ("apply -f app.yaml -p shop", 2, "only for Compose files"),
        ("apply -f . -f .", 2, "and again in"),
    ] {
        let mut command = command(root.path(), &words.split(' ').collect::<Vec<_>>());
        command.current_dir(root.path());
        let outcome = outcome(command);
        assert!(outcome.code == code && outcome.full_output().contains(expected), "{words}: {outcome:?}");
    }
}

#[test]
fn a_refusal_names_its_line_without_a_cluster() {
    let file = "services:\n  web:\n    image: web\n    privileged: true\n";
    let outcome = bellows_with_stdin(Path::new("/nonexistent"), &["apply", "-f", "-", "-o", "json"], file);
    assert_eq!(outcome.code, 2);
    assert_eq!(outcome.error()["problems"][0]["line"], 4);
}
