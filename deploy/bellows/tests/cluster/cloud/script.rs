//! `bellows token --script`, and the downloads from controllers.

use sha2::{Digest, Sha256};

use super::host::NewServer;
use super::*;
use crate::support::machine;

/// The other architecture than this machine's: its name, what `uname -m` prints, and its number in ELF headers.
const OTHER: (&str, &str, u8) =
    if cfg!(target_arch = "aarch64") { ("amd64", "x86_64", 62) } else { ("arm64", "aarch64", 183) };

fn new_script(controller: &CloudController) -> String {
    field(&controller.cli.json(&["token", "--script"]), "script")
}

#[test]
fn a_script_works_after_its_leader_has_failed() {
    machine(&PROGRAMS);
    let mut first = CloudController::start(7400, "", &[]);
    let join = |port| {
        let token = field(&first.cli.json(&["token", "--controller"]), "token");
        CloudController::start(port, "", &["--join", &format!("{CONTROLLER_HOST}:7400"), "--token", &token])
    };
    let others = [join(7401), join(7402)];
    let name = format!("t{}", std::process::id());
    let printed =
        first.cli.command_for_tables(&["token", "--script", "--", "--name", &name, "--label", "zone=a"]).output();
    let script = text(&printed.expect("the executable was built").stdout);
    first.process.kill();

    let server = NewServer::boot(1);
    server.join(&script);
    let node = eventually(|| {
        let listed = others[0].cli.run(&["nodes"]);
        listed.status.success().then(|| others[0].only_node()).ok_or_else(|| text(&listed.stderr))
    });
    assert_eq!([field(&node, "node"), field(&node["labels"], "zone")], [name.as_str(), "a"]);
}

#[test]
fn a_script_runs_only_the_executable_that_it_names() {
    machine(&PROGRAMS);
    let (name, machine, elf_machine) = OTHER;
    let controller = CloudController::start(7400, "", &[]);
    let server = NewServer::boot(1);
    server.replace_program("uname", "echo riscv64");
    server.cannot_join(&new_script(&controller), "and not on riscv64");
    server.replace_program("uname", &format!("echo {machine}"));
    let path = controller.folder.path().join(format!("state/executables/bellows-{name}"));
    server.cannot_join(&new_script(&controller), &format!("copy Bellows for {name} to {}", path.display()));

    // An ELF header whose section headers are at byte 64.
    let mut executable = [&b"\x7fELF\x02\x01"[..], &[0; 122]].concat();
    (executable[40], executable[58], executable[60]) = (64, 64, 1);
    fs::create_dir(path.parent().expect("it is in a folder")).expect("writable");
    let install = |content: &[u8]| {
        fs::write(&path, content).expect("writable");
        new_script(&controller)
    };
    server.cannot_join(&install(b"an archive"), "it is not a Linux executable");
    server.cannot_join(&install(&executable), "it is built for another architecture");
    executable[18] = elf_machine;
    server.cannot_join(&install(&executable[..100]), "it is incomplete");
    server.cannot_join(
        &install(&[&executable[..], b"0.4.0 (client only)"].concat()),
        &format!("it is the client-only build, which has no agent; replace it with the full executable for {name}"),
    );

    // This file is no real program, so the script stops at the step after its check.
    let script = install(&executable);
    assert!(script.contains(&hex::encode(Sha256::digest(&executable))));
    server.replace_program(
        "chmod",
        "[ \"$2\" = /usr/local/sbin/curl ] && exec /bin/chmod \"$@\"; cp \"$2\" /run/checked; exit 1",
    );
    assert!(!server.run_script(&script).status.success());
    assert_eq!(fs::read(server.path("/run/checked")).expect("it was downloaded"), executable);

    executable.push(0);
    let newer = install(&executable);
    server.cannot_join(&script, "does not have that executable");
    let revoked = controller.cli.json(&["token", "--script"]);
    controller.cli.json(&["token", "rm", &field(&revoked, "id")]);
    server.cannot_join(&field(&revoked, "script"), "is wrong or has expired, or was revoked");
    server.cannot_join(&newer.replace("token='bellows1.", "token='"), "the join token is missing");
    server.replace_program(
        "curl",
        "/usr/bin/curl \"$@\" && for file in /var/lib/bellows/download.*/bellows; do echo >>$file; done",
    );
    server.cannot_join(&newer, "does not have the SHA-256");
}

/// Installs a program as the executable for the other architecture, and returns the script's line for that architecture.
fn line_for_installed(program: &Path) -> String {
    let (name, machine, elf_machine) = OTHER;
    let controller = CloudController::start(7400, "", &[]);
    let folder = controller.folder.path().join("state/executables");
    let mut executable = fs::read(program).expect("it was built");
    executable[18] = elf_machine;
    fs::create_dir(&folder)
        .and_then(|()| fs::write(folder.join(format!("bellows-{name}")), executable))
        .expect("writable");
    let script = new_script(&controller);
    script.lines().find(|line| line.starts_with(&format!("{machine}) "))).expect("the script has it").to_owned()
}

#[test]
fn the_full_executable_is_offered_although_it_knows_the_marker_of_clients() {
    machine(&PROGRAMS);
    let line = line_for_installed(Path::new(BELLOWS));
    assert!(line.contains(") sha256="), "{line}");
}

#[test(slow)]
fn a_real_client_only_build_is_not_offered() {
    let client = crate::client::executable();
    machine(&PROGRAMS);
    let line = line_for_installed(&client);
    assert!(line.contains("it is the client-only build"), "{line}");
}

#[test]
fn slow_downloads_are_limited_and_do_not_hold_up_the_controller() {
    machine(&PROGRAMS);
    let controller = CloudController::start(7400, "", &[]);
    let created = controller.cli.json(&["token", "--script"]);
    let script = field(&created, "script");
    let own = script.lines().find_map(|line| line.strip_prefix(&format!("{}) sha256=", std::env::consts::ARCH)));
    let url = format!("https://{CONTROLLER_HOST}:7400/executables/sha256/{:.64}", own.expect("the script has it"));
    let curl = |output: &Path, more: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--insecure", "--noproxy", "*", "--oauth2-bearer", &field(&created, "token"), &url]);
        curl.arg("--output").arg(output).args(more).stdout(Stdio::piped());
        curl
    };
    let status = || {
        let mut first_bytes = curl(Path::new("/dev/null"), &["--max-filesize", "1000", "--write-out", "%{http_code}"]);
        text(&first_bytes.output().expect("it is installed").stdout)
    };

    // A client that reads slowly can miss a ping and lose its connection, so each round starts all of them anew.
    eventually(|| {
        let files: Vec<_> = (0..8).map(|_| tempfile::NamedTempFile::new().expect("a temporary file")).collect();
        let start =
            |file: &tempfile::NamedTempFile| BackgroundProcess::start(&mut curl(file.path(), &["--limit-rate", "4M"]));
        let mut downloads: Vec<_> = files.iter().map(start).collect();
        for (file, download) in files.iter().zip(&mut downloads) {
            let mut has_begun =
                || fs::metadata(file).is_ok_and(|file| file.len() > 0) || matches!(download.0.try_wait(), Ok(Some(_)));
            eventually(|| has_begun().then_some(()).ok_or_else(String::new));
        }
        let found = status();
        controller.cli.json(&["status"]);
        if found == "503" { Ok(()) } else { Err(found) }
    });
    eventually(|| Some(status()).filter(|found| found == "200").ok_or_else(|| "no slot was freed".to_owned()));
}

#[test]
fn flags_that_an_agent_would_refuse_are_refused_early() {
    machine(&PROGRAMS);
    let controller = CloudController::start(7400, "", &[]);
    let output = controller.cli.command_for_tables(&["token", "--script", "--", "--label", "a='b"]).output();
    assert!(text(&output.expect("the executable was built").stderr).contains("without spaces, quotes"));
    controller.cli.fails(&["token", "--script", "--", "--ingres-port", "80"], "--ingres-port");

    let file = controller.folder.path().join("pools.yaml");
    fs::write(
        &file,
        "{name: burst, size: {cpu: 1, memory: 1Gi}, max: 1, provider: [none], agent_flags: [--lable=a=b]}",
    )
    .expect("writable");
    let state = controller.folder.path().join("other");
    let arguments = ["controller", "--state", &state.to_string_lossy(), "--pools", &file.to_string_lossy()];
    controller.cli.fails(&arguments, "agent_flags of pool burst");
}
