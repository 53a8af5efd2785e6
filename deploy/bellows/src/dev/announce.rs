//! What `dev` prints when the cluster is ready: a JSON line or text.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use bellows_types::shell::shell_word;
use serde::Serialize;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

#[derive(Debug, Serialize)]
pub struct DevReady {
    /// Always true, so that a script can wait for this line.
    pub ready: bool,
    pub pid: u32,
    pub state: PathBuf,
    pub credential: PathBuf,
    pub controller: SocketAddr,
    pub dashboard: String,
    /// Where each node accepts requests to apps with `routes`.
    pub ingress: Vec<String>,
    pub nodes: Vec<String>,
    /// URL of the demo app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub demo: Option<String>,
    pub commands: Vec<SuggestedCommand>,
}

#[derive(Debug, Serialize, PartialEq, Eq)]
pub struct SuggestedCommand {
    pub command: String,
    pub does: String,
}

/// What the suggested commands can use on this machine.
#[derive(Debug)]
pub struct Programs {
    /// How a shell starts this executable. After `cargo run` it is not in the `PATH`.
    bellows: String,
    has_curl: bool,
}

impl Programs {
    /// `search_path` has the format of `PATH`.
    pub fn find(executable: &Path, search_path: &OsStr) -> Self {
        let find = |name| std::env::split_paths(search_path).find_map(|folder| folder.join(name).canonicalize().ok());
        let is_installed = find("bellows").is_some_and(|found| found == executable);
        let bellows = if is_installed { "bellows".to_owned() } else { shell_word(&executable.to_string_lossy()) };
        Self { bellows, has_curl: find("curl").is_some() }
    }
}

pub fn commands(demo: Option<SocketAddr>, programs: &Programs) -> Vec<SuggestedCommand> {
    let command = |command: &str, does: &str| SuggestedCommand {
        command: match command.strip_prefix("bellows ") {
            Some(arguments) => format!("{} {arguments}", programs.bellows),
            None => command.to_owned(),
        },
        does: does.to_owned(),
    };
    let get = if programs.has_curl { "curl" } else { "bellows demo-app --get" };
    match demo {
        Some(address) => vec![
            command(&format!("{get} http://{address}/"), "the request starts a replica, which answers it"),
            command(
                &format!("bellows demo-burst {address}"),
                "send requests for 20 s, and watch the app grow and return to zero",
            ),
            command("bellows explain demo", "why the app has this many replicas"),
        ],
        None => vec![
            command("bellows nodes", "list the nodes and their load"),
            command("bellows image load ./image.tar --name web", "load an OCI image from a folder or an archive"),
            command("bellows apply -f web.yaml --wait", "create an app (`bellows apply --help` shows an app file)"),
        ],
    }
}

pub fn print(ready: &DevReady, globals: &Globals, export: bool) -> Result<(), Failure> {
    if globals.json() { output::json_line(ready) } else { text(ready, export).lines().try_for_each(output::line) }
}

fn text(ready: &DevReady, export: bool) -> String {
    let mut text = format!(
        "The cluster is ready: {} nodes on this machine. Ctrl-C stops everything.\n\n  dashboard  {}\n  apps       {} (open while an app has `routes`)\n  state      {}\n",
        ready.nodes.len(),
        ready.dashboard,
        ready.ingress.first().map_or("", String::as_str),
        ready.state.display(),
    );
    if let Some(demo) = &ready.demo {
        text.push_str(&format!("  demo       {demo} (no replica runs until a request arrives)\n"));
    }
    text.push_str("\nTry in another terminal, as root (`sudo -i`):\n\n");
    if export {
        text.push_str(&format!("  export BELLOWS_CREDENTIAL={}\n\n", ready.credential.display()));
    }
    for SuggestedCommand { command, does } in &ready.commands {
        text.push_str(&format!("  {command}\n      {does}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn demo() -> Option<SocketAddr> {
        Some(([127, 0, 0, 1], 8080).into())
    }

    fn installed() -> Programs {
        Programs { bellows: "bellows".to_owned(), has_curl: true }
    }

    fn ready(demo: Option<SocketAddr>) -> DevReady {
        DevReady {
            ready: true,
            pid: 7,
            state: "/state".into(),
            credential: "/state/credential.json".into(),
            controller: SocketAddr::from(([127, 0, 0, 1], 7400)),
            dashboard: "http://127.0.0.1:7480/".to_owned(),
            ingress: vec!["http://127.0.0.1:8080".to_owned()],
            nodes: vec!["node-1".to_owned()],
            demo: demo.map(|address| format!("http://{address}")),
            commands: commands(demo, &installed()),
        }
    }

    #[test]
    fn the_text_has_folder_dashboard_and_commands() {
        let message = text(&ready(demo()), true);
        for part in [
            "/state",
            "http://127.0.0.1:7480/",
            "curl http://127.0.0.1:8080/",
            "bellows demo-burst 127.0.0.1:8080",
            "export BELLOWS_CREDENTIAL=",
        ] {
            assert!(message.contains(part), "{part} is missing: {message}");
        }
        assert!(!text(&ready(None), false).contains("export"));
    }

    #[test]
    fn both_variants_have_three_commands() {
        assert_eq!((commands(None, &installed()).len(), commands(demo(), &installed()).len()), (3, 3));
    }

    #[test]
    fn commands_use_only_programs_that_a_shell_finds() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let bin = folder.path().canonicalize().expect("it exists");
        let first_and_last = |executable: &Path| {
            let commands = commands(demo(), &Programs::find(executable, bin.as_os_str()));
            [commands[0].command.clone(), commands[2].command.clone()]
        };
        let built = Path::new("/src/bellows");
        assert_eq!(
            first_and_last(built),
            ["/src/bellows demo-app --get http://127.0.0.1:8080/", "/src/bellows explain demo"]
        );
        for name in ["bellows", "curl"] {
            std::fs::write(bin.join(name), "").expect("a file");
        }
        assert_eq!(first_and_last(&bin.join("bellows")), ["curl http://127.0.0.1:8080/", "bellows explain demo"]);
        assert_eq!(first_and_last(Path::new("/Jo's src/bellows"))[1], r"'/Jo'\''s src/bellows' explain demo");
    }
}
