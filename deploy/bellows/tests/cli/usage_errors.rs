//! Invalid command lines and files.

use std::path::Path;

use crate::executable::{bellows, bellows_with_stdin};

#[test]
fn invalid_command_lines() {
    let cases: &[&[&str]] = &[
        &[],
        &["aps"],
        &["scale", "web"],
        &["scale", "web", "-4"],
        &["scale", "web", "lots"],
        &["scale", "web", "5", "--timeout", "3s"],
        &["scale", "web", "5", "--wait", "--timeout", "soon"],
        &["apply"],
        &["apply", "-f", "a.yaml", "--dry-run", "--wait"],
        &["apps", "--output", "xml"],
        &["drain", "n1", "--deadline", "5"],
        &["token", "--valid", "0s"],
        &["sim", "chaos", "--seeds", "5"],
        &["sim", "chaos", "--seeds", "5..5"],
        &["image"],
        &["agent", "--controller", "10.0.0.5:7400", "--cpu", "2"],
        &["agent", "--controller", "10.0.0.5"],
        &["agent"],
        &["scale", "web", "99999999999999999999"],
        &["controller", "--listen", "somewhere"],
        &["dev", "--nodes", "0"],
        &["dev", "--range", "10.0.0.0/8"],
    ];
    let mut output = String::new();
    for words in cases {
        let outcome = bellows(Path::new("/nonexistent"), words);
        assert_eq!((outcome.code, outcome.out.as_str()), (2, ""), "{words:?}");
        let first: Vec<&str> = outcome.err.lines().take(3).collect();
        output.push_str(&format!("$ bellows {}\n{}\n\n", words.join(" "), first.join("\n").trim_end()));
    }
    insta::assert_snapshot!(output);
}

#[test]
fn invalid_command_lines_with_json_output() {
    for words in [&["apps", "--output=json", "--nonsense"][..], &["-o", "json", "scale", "web", "lots"]] {
        let outcome = bellows(Path::new("/nonexistent"), words);
        let error = outcome.error();
        assert_eq!(
            (outcome.code, error["kind"].as_str(), error["exit_code"].as_i64()),
            (2, Some("usage"), Some(2)),
            "{words:?}"
        );
    }
}

#[test]
fn mistakes_are_reported_with_their_position() {
    let yaml = "name: web\nimage: web\nreplica: 3\nresources: {memory: lots}\n";
    let table = bellows_with_stdin(Path::new("/nonexistent"), &["apply", "-f", "-"], yaml);
    insta::assert_snapshot!(table.full_output(), @r#"
    exit code 2
    --- stdout
    --- stderr
    error: stdin has 2 mistakes; nothing was sent
      stdin:3:1: unknown field "replica"; did you mean "replicas"?
      stdin:4:21: resources.memory: expected a size from 1Mi to 64Ti, for example 64Mi, found "lots"
     hint: `bellows apply --help` shows a complete app file, `bellows schema` describes all fields
    "#);
    let json = bellows_with_stdin(Path::new("/nonexistent"), &["apply", "-f", "-", "-o", "json"], yaml);
    let error = json.error();
    assert_eq!(json.code, 2);
    let problem = &error["problems"][1];
    assert_eq!((problem["line"].as_u64(), problem["column"].as_u64()), (Some(4), Some(21)));
    assert_eq!((problem["file"].as_str(), problem["field"].as_str()), (Some("stdin"), Some("resources.memory")));
}

#[test]
fn unreadable_files() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let home = folder.path();
    let write = |name: &str, bytes: &[u8]| std::fs::write(home.join(name), bytes).expect("a temporary file");
    std::fs::create_dir(home.join("empty")).expect("a temporary folder");
    write("latin1.yaml", b"name: caf\xe9\n");
    write("large.yaml", &vec![b'#'; (4 << 20) + 1]);
    let apply =
        |name: &str| bellows(home, &["apply", "-f", home.join(name).to_str().expect("a temporary path is UTF-8")]);
    for (name, code, text) in [
        ("missing.yaml", 5, "No such file"),
        ("latin1.yaml", 2, "line 1, column 10 has the byte 0xe9"),
        ("large.yaml", 2, "at most 4194304 bytes"),
        ("empty", 2, "has no .yaml"),
    ] {
        let outcome = apply(name);
        assert_eq!(outcome.code, code, "{outcome:?}");
        assert!(outcome.err.contains(text) && outcome.err.contains("hint: "), "{outcome:?}");
    }
}

#[test]
fn missing_and_damaged_credentials() {
    let home = tempfile::tempdir().expect("a temporary folder");
    let missing = bellows(home.path(), &["apps", "--credential", "/nonexistent/credential.json", "-o", "json"]);
    assert_eq!((missing.code, missing.error()["kind"].as_str()), (5, Some("not_found")));
    let file = home.path().join("credential.json");
    std::fs::write(&file, "{}").expect("a temporary file");
    let damaged = bellows(home.path(), &["apps", "--credential", file.to_str().expect("a temporary path is UTF-8")]);
    assert_eq!(damaged.code, 2, "{damaged:?}");
    assert!(damaged.err.contains("is not a credential"), "{damaged:?}");
}
