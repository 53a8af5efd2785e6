//! The dashboard in a browser, and who may change something through it.

use std::process::Command;

use super::operators::declare_apps_in_trouble;
use super::support::cli::{BELLOWS, field, text};
use super::support::http::curl;
use super::support::local_cluster::Local;
use super::support::machine;
use super::{load_busybox, sleeper, with_busybox};

#[test]
fn every_view_and_action_works_in_chromium() {
    machine(&["busybox", "python3", "chromedriver"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    declare_apps_in_trouble(&cluster.dev.cli);
    let output = Command::new("python3")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/browser.py"))
        .env("BELLOWS", BELLOWS)
        .env("BELLOWS_CREDENTIAL", field(&cluster.dev.ready, "credential"))
        .env("DASHBOARD", field(&cluster.dev.ready, "dashboard"))
        .env("ARTEFACTS", env!("CARGO_TARGET_TMPDIR"))
        .output()
        .expect("python3 is installed");
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    cluster.end();
}

#[test]
fn changes_from_another_machine_need_tls_a_session_and_its_form() {
    machine(&["busybox", "nft", "curl"]);
    let cluster = Local::up(&["--agents", "1"]);
    let cli = &cluster.cli;
    load_busybox(cli);
    cli.apply(&(sleeper("web", 1) + "env: {KEY: private-value}"), &["--wait"]);
    let authority = authority_file(&field(&cluster.up, "credential"));
    let request =
        |arguments: &[&str]| curl(&[&["-i", "--cacert", &authority.path().to_string_lossy()], arguments].concat());
    let is_forbidden = |response: String| assert!(response.starts_with("HTTP/1.1 403"), "{response}");
    let new_link = || cli.rows(&["dashboard"])[0].as_str().expect("a link").to_owned();
    is_forbidden(request(&[&new_link().replace("https:", "http:")]));

    let link = new_link();
    let (origin, login) = (between(&link, "", "/login"), request(&[&link]));
    assert!(login.contains("HttpOnly; SameSite=Lax; Secure"), "{login}");
    is_forbidden(request(&[&link]));
    let (cookie, app) = (between(&login, "set-cookie: ", ";"), format!("{origin}/app?name=default/web"));
    let (public, private) = (request(&[&app]), request(&["-b", cookie, &app]));
    assert!(public.contains("1 of 1") && !public.contains("private-value") && private.contains("private-value"));

    let token = between(&private, "name=\"token\" value=\"", "\"");
    let post = |url: &str, cookie, token| {
        request(&["-b", cookie, "-d", &format!("action=scale&name=default/web&number=2&token={token}"), url])
    };
    let action = format!("{origin}/action");
    is_forbidden(post(&action, "other=1", token));
    is_forbidden(post(&action, cookie, ""));
    is_forbidden(post(&action.replace("https:", "http:"), cookie, token));
    assert_eq!(cli.rows(&["apps"])[0]["wanted"], 1);
    assert!(post(&action, cookie, token).contains("Accepted"));
    assert_eq!(cli.rows(&["apps"])[0]["wanted"], 2);
    let form = format!("action=override&name=default/web&number=1&for=0s&token={token}");
    assert!(request(&["-b", cookie, "-d", &form, &action]).contains("from 1 s to 31 days"));
    post(&format!("{origin}/logout"), cookie, token);
    is_forbidden(post(&action, cookie, token));
    cluster.down();
}

fn authority_file(credential: &str) -> tempfile::NamedTempFile {
    let credential = bellows_controller::Credential::load(credential.as_ref()).expect("a credential");
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), credential.authority_pem).expect("writable");
    file
}

pub fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    found.unwrap_or_else(|| panic!("nothing between {start} and {end} in {text}")).0
}
