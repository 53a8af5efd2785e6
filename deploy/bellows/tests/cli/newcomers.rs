//! Files and commands of other tools: one message names the cause and what works in Bellows.

use std::path::Path;

use crate::executable::{bellows, bellows_with_stdin};
use crate::mock_controller::MockController;

const KUBERNETES: &str = "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: shop}\nspec:\n  replicas: 3\n  template:\n    spec:\n      \
                          containers:\n      - image: nginx:1.27\n        ports: [{containerPort: 80}]\n";

#[test]
fn files_of_other_tools() {
    let web = |line: &str| format!("name: web\nimage: web\n{line}\n");
    let cases = [
        (KUBERNETES.to_owned(), "Kubernetes manifest (Deployment shop)", "replicas: 3, ports: [80]}"),
        ("apiVersion: v1\nkind: Service\nmetadata: {name: shop}\n".to_owned(), "Kubernetes manifest", "`routes`"),
        ("FROM alpine\nRUN true\n".to_owned(), "Dockerfile", "bellows image build"),
        (web("resources: {memory: 512m}"), "\"512m\"", "did you mean 512Mi?"),
        (web("resources: {memory: 1 GB}"), "\"1 GB\"", "did you mean 1Gi?"),
        (web("stop_grace: 30"), "found 30", "did you mean 30s?"),
        (web("volumes: [data:/data]"), "volumes[0]", "{name: data, path: /data"),
        (web("environment: {A: b}"), "unknown field \"environment\"", "use `env`"),
        (web("healthCheck: {}"), "unknown field \"healthCheck\"", "use `health`"),
        ("Name: web\nimage: web\n".to_owned(), "unknown field \"Name\"", "did you mean \"name\"?"),
        (web("resources:\n\tcpu: 1"), "tab", "spaces"),
    ];
    for (file, cause, remedy) in cases {
        let outcome = bellows_with_stdin(Path::new("/nonexistent"), &["apply", "-f", "-"], &file);
        assert_eq!(outcome.code, 2, "{file}: {outcome:?}");
        assert!(outcome.err.contains(cause) && outcome.err.contains(remedy), "{file}: {}", outcome.err);
        assert!(outcome.err.starts_with("error: stdin has a mistake"), "one message for one mistake: {}", outcome.err);
    }
}

#[test]
fn commands_of_other_tools() {
    for (words, cause, remedy) in [
        (
            &["run", "-d", "library/nginx:1.27"][..],
            "takes the name of an app",
            "{name: nginx, image: \"library/nginx:1.27\"}",
        ),
        (&["ps"], "no command \"ps\"", "`bellows apps`"),
        (&["delete", "web"], "no command \"delete\"", "`bellows rm APP`"),
        (&["secret", "delete", "a"], "no command \"secret delete\"", "has these commands: set, ls, rm"),
        (&["node", "ls"], "no command \"node ls\"", "`bellows nodes`"),
    ] {
        let outcome = bellows(Path::new("/nonexistent"), words);
        assert_eq!(outcome.code, 2, "{outcome:?}");
        assert!(outcome.err.contains(cause) && outcome.err.contains(remedy), "{outcome:?}");
        let json = bellows(Path::new("/nonexistent"), &[&["-o", "json"], words].concat());
        assert!(json.error()["message"].as_str().is_some_and(|message| message.contains(cause)), "{json:?}");
    }
    let image = bellows(Path::new("/nonexistent"), &["image", "load", "nginx:latest"]);
    assert_eq!(image.code, 5, "{image:?}");
    assert!(image.err.contains("docker save nginx:latest | bellows image load -"), "{image:?}");
}

/// Editors on Windows save UTF-16 or legacy code pages.
#[test]
fn encodings() {
    let mock = MockController::start();
    let file = mock.home.path().join("app.yaml");
    let apply = |bytes: &[u8]| {
        std::fs::write(&file, bytes).expect("a temporary file");
        mock.run(&["apply", "-f", file.to_str().expect("a temporary path is UTF-8")])
    };
    let text = "name: web\r\nimage: web\r\nenv: {A: é}\r\n";
    let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    for bytes in [
        text.as_bytes(),
        format!("\u{feff}{text}").as_bytes(),
        &[&[0xFF, 0xFE], &little[..]].concat(),
        &[&[0xFE, 0xFF], &big[..]].concat(),
    ] {
        let outcome = apply(bytes);
        assert_eq!(outcome.code, 0, "{bytes:?}: {outcome:?}");
        assert!(
            mock.requests().last().is_some_and(|request| request.contains("\"A\": \"é\"")),
            "{:?}",
            mock.requests()
        );
    }
    for unmarked in [apply(&little), apply(&big)] {
        assert!(unmarked.code == 2 && unmarked.err.contains("no byte order mark"), "{unmarked:?}");
    }
    let latin = apply(b"name: web\nimage: caf\xe9\n");
    assert_eq!(latin.code, 2, "{latin:?}");
    assert!(latin.err.contains("line 2, column 11") && latin.err.contains("iconv"), "{latin:?}");
    let binary = apply(b"\x1f\x8b\x08\0\0\0\0\0");
    assert!(binary.err.contains("is a binary file") && binary.err.contains("bellows image load"), "{binary:?}");
}

#[test]
fn a_file_can_have_thousands_of_apps() {
    let mock = MockController::start();
    let yaml: String = (0..3_000).map(|n| format!("---\nname: app-{n}\nimage: web\n")).collect();
    let outcome = bellows_with_stdin(mock.home.path(), &["apply", "-f", "-"], &yaml);
    assert_eq!((outcome.code, outcome.out.lines().count(), mock.requests().len()), (0, 3_000, 1), "{}", outcome.err);
}

#[test]
fn a_dry_run_rejects_what_no_node_can_run() {
    let mock = MockController::start();
    let apply = |cpu: &str| {
        let yaml = format!("name: web\nimage: web\nresources: {{cpu: {cpu}}}\n");
        bellows_with_stdin(mock.home.path(), &["apply", "-f", "-", "--dry-run"], &yaml)
    };
    assert_eq!(apply("4").code, 0);
    let rejected = apply("64");
    assert_eq!(rejected.code, 1, "{rejected:?}");
    assert!(
        rejected.err.contains("no node can ever run app \"web\"") && rejected.err.contains("has 4 CPU"),
        "{rejected:?}"
    );
}

/// Linux does not start a program with a longer variable.
#[test]
fn long_variables_are_rejected() {
    let yaml = |bytes: usize| format!("name: web\nimage: web\nenv: {{A: {}}}\n", "x".repeat(bytes - 2));
    let mock = MockController::start();
    let apply = |bytes| bellows_with_stdin(mock.home.path(), &["apply", "-f", "-"], &yaml(bytes));
    assert_eq!(apply(131_071).code, 0);
    let rejected = apply(131_072);
    assert_eq!(rejected.code, 2);
    assert!(rejected.err.contains("env.A: has 131072 bytes; the limit of Linux is 131071"), "{}", rejected.err);
}
