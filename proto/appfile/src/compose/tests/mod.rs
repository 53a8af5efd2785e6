mod refusals;
mod translations;

use super::*;

/// The files beside each Compose file of these tests.
const FILES: [(&str, &str); 11] = [
    ("flask/instance/app.db", ""),
    (".env", "\u{feff}MAX=7\r\nTOKEN=hunter2\r\n"),
    ("password.txt", "hunter2\r\n"),
    ("broken.env", "A=1\nB='hunter2\n"),
    ("conf/site.conf", "# server web:1;\nupstream app { server web:8000; }\nproxy_pass http://app;\n"),
    ("fpm.conf", "upstream php { server web:9000; }\nfastcgi_pass php;\n"),
    ("app/Dockerfile", "FROM python AS dev\nEXPOSE 5000\nFROM dev AS final\nCOPY --chown=app . .\n"),
    ("app/main.py", ""),
    ("empty/.gitkeep", ""),
    ("pg/PG_VERSION", "17"),
    ("loop.yaml", "include: [loop.yaml, loop.yaml]"),
];

/// Also checks that the printed app file means the same, and that no text has a secret's value.
fn translate_files(folder: &Path, paths: &[PathBuf]) -> Result<ComposeProject, Vec<Problem>> {
    let read =
        |path: &PathBuf| ComposeFile { path: path.clone(), text: std::fs::read_to_string(path).expect("a file") };
    let options =
        ComposeOptions { working_folder: folder.to_owned(), tenant: "default".to_owned(), ..ComposeOptions::default() };
    let result = translate(&paths.iter().map(read).collect::<Vec<_>>(), &options);
    if let Ok(project) = &result {
        let parsed = crate::parse_declared(&folder.join("apps.yaml").to_string_lossy(), &project.app_file, "default");
        assert_eq!(parsed.as_ref(), Ok(&project.apps), "{}", project.app_file);
    }
    assert!(!report(&result).contains("hunter2"), "{}", report(&result));
    result
}

fn translate_text(text: &str) -> Result<ComposeProject, Vec<Problem>> {
    let root = tempfile::tempdir().expect("a folder");
    let folder = root.path().join("shop");
    let large = "x".repeat(300_000);
    for (path, content) in FILES.into_iter().chain([
        ("compose.yaml", text),
        ("big/src/a.js", &large),
        ("big/models/a", &large),
        ("big/Dockerfile", "FROM node\nCOPY . ."),
        ("big/.dockerignore", "models/"),
    ]) {
        std::fs::create_dir_all(folder.join(path).parent().expect("in a folder")).expect("writable");
        std::fs::write(folder.join(path), content).expect("writable");
    }
    translate_files(&folder, &usual_files_in(&folder))
}

fn report(result: &Result<ComposeProject, Vec<Problem>>) -> String {
    let lines = |all: &[Problem]| {
        all.iter().map(|one| format!("{}:{}: {}\n", one.file, one.line, one.message)).collect::<String>()
    };
    result.as_ref().map_or_else(|problems| lines(problems), |project| lines(&project.notes) + &project.app_file)
}

/// A case has the lines that follow `image` in the service `web`, from line 4, and parts of the report. `!` negates a part.
fn check(is_accepted: bool, cases: &[(&str, &[&str])]) {
    let mut failures = Vec::new();
    for (lines, parts) in cases {
        let result = translate_text(&format!("services:\n  web:\n    image: web\n    {lines}\n"));
        let report = report(&result);
        let holds = |part: &&str| report.contains(part.trim_start_matches('!')) != part.starts_with('!');
        if result.is_ok() != is_accepted || !parts.iter().all(holds) {
            failures.push(format!("{lines}\nexpected {parts:?}, found\n{report}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// `recorded.yaml` is the output of `docker compose config`, version 5.5.1, in that folder with an empty environment.
#[test]
fn files_mean_the_same_as_what_docker_makes_of_them() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/compose/tests/sample");
    let [ours, dockers] = [usual_files_in(&folder), vec![folder.join("recorded.yaml")]].map(|files| {
        let apps = translate_files(&folder, &files).expect("valid").apps;
        apps.iter().map(DeclaredApp::to_app_file).collect::<std::collections::BTreeSet<_>>()
    });
    assert_eq!(ours.len(), 4);
    assert_eq!(ours, dockers);
}
