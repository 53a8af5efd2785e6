//! The shipped providers with the real `aws` and `hcloud`, and the start-up script on test hosts.
//!
//! The clouds are mocks on the loopback address, in a network namespace without a route out.

mod ec2;
mod hetzner;
mod host;
mod programs;
mod script;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::eventually;
use crate::guides::guide;
use crate::guides::page::block;
use crate::support::cli::{BELLOWS, BackgroundProcess, Cli, field, text};
use crate::support::cluster_processes::ClusterProcess;
use crate::support::dev_cluster::first_line;

/// The address that each test's network namespace has.
const CONTROLLER_HOST: &str = "203.0.113.1";
const ARM_POOL: (&str, &str) = ("BELLOWS_POOL_ARCHITECTURE", "arm64");
const PROGRAMS: [&str; 6] = ["curl", "ip", "nsenter", "python3", "setpriv", "unshare"];

/// All that the providers get. It has no `HOME`, like the controller's unit.
const ENVIRONMENT: [(&str, &str); 8] = [
    ("PATH", "/usr/sbin:/usr/bin:/sbin:/bin"),
    ("AWS_EC2_METADATA_DISABLED", "true"),
    ("AWS_ACCESS_KEY_ID", "testing"),
    ("AWS_SECRET_ACCESS_KEY", "testing"),
    ("AWS_CONFIG_FILE", "/dev/null"),
    ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
    ("HCLOUD_ENDPOINT", "http://127.0.0.1:5001"),
    ("HCLOUD_TOKEN", "tttttttttttttttttttttttttttttttttttttttttttttttttttttttttttttttt"),
];

/// The limits of the controller's unit that affect providers: read-only folders, no capabilities, and no memory that is both writable and
/// executable (`PR_SET_MDWE`). One capability stays, because the checkout may belong to another user.
const SANDBOX: &str = r#"for folder in /usr /etc /run /root; do mount --bind -o ro $folder $folder; done
exec setpriv --no-new-privs --bounding-set=-all,+dac_read_search \
    python3 -c 'import ctypes, os, sys; ctypes.CDLL(None).prctl(65, 1, 0, 0, 0); os.execv(sys.argv[1], sys.argv[1:])' "$@""#;

fn own_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/cloud").join(name)
}

/// Returns the pool file below a heading of the guide, with one server and the providers of this checkout.
fn pool_of_guide(heading: &str) -> String {
    let providers = Path::new(env!("CARGO_MANIFEST_DIR")).join("../providers");
    let pool =
        block(&guide("cloud"), heading, "yaml").replace("/usr/share/bellows/providers", &providers.to_string_lossy());
    pool.replace("max: 20", &format!("min: 1\nmax: 1\narchitecture: {}", bellows_types::Architecture::CURRENT))
}

/// One of `mocks.py`, on port 5001.
struct CloudMock {
    _process: BackgroundProcess,
    folder: tempfile::TempDir,
}

impl CloudMock {
    fn start(mut python: Command, kind: &str, servers: &[Value]) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        fs::write(folder.path().join("servers"), Value::from(servers).to_string()).expect("writable");
        python.arg(own_file("mocks.py")).args([kind, "5001"]).arg(folder.path()).env("no_proxy", "*");
        let mut process = BackgroundProcess::start(python.stdout(Stdio::piped()));
        first_line(&mut process.0).expect("the mock starts");
        Self { _process: process, folder }
    }

    fn write(&self, name: &str, content: &Value) {
        let new = self.folder.path().join("written");
        fs::write(&new, content.to_string())
            .and_then(|()| fs::rename(new, self.folder.path().join(name)))
            .expect("writable");
    }

    /// Returns the fields of all requests with this action.
    fn requests(&self, action: &str) -> Vec<Value> {
        let log = fs::read_to_string(self.folder.path().join("requests")).unwrap_or_default();
        let complete = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let all = complete.map(|line| serde_json::from_str::<Value>(line).expect("each line is JSON"));
        all.filter(|request| request["action"] == action).map(|request| request["fields"].clone()).collect()
    }

    fn user_data(&self, key: &str) -> Option<String> {
        fs::read_to_string(self.folder.path().join(format!("{key}.sh"))).ok()
    }
}

struct CloudController {
    process: ClusterProcess,
    cli: Cli,
    folder: tempfile::TempDir,
}

impl CloudController {
    fn start(port: u16, pools: &str, more: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (state, file) = (folder.path().join("state"), folder.path().join("pools.yaml"));
        let mut words: Vec<OsString> = vec!["--ignore-environment".into()];
        words.extend(ENVIRONMENT.map(|(name, value)| format!("{name}={value}").into()));
        words.extend(
            ["unshare", "--mount", "sh", "-ec", SANDBOX, "sh", BELLOWS, "controller", "--output=json"]
                .map(OsString::from),
        );
        words.extend([format!("--listen={CONTROLLER_HOST}:{port}").into(), "--dashboard=127.0.0.1:0".into()]);
        words.extend(["--state".into(), state.into()]);
        words.extend(more.iter().map(OsString::from));
        if !pools.is_empty() {
            fs::write(&file, pools).expect("writable");
            words.extend(["--pools".into(), file.into()]);
        }
        let (process, ready) =
            ClusterProcess::start_with(Path::new("env"), "controller", words, folder.path().join("log"));
        Self { process, cli: Cli::new(Path::new(&field(&ready, "credential"))), folder }
    }

    /// Waits until the first pool has rented a server, and returns its key and its user data.
    fn first_server(&self, cloud: &CloudMock) -> (String, String) {
        eventually(|| {
            let pool = self.cli.rows(&["pool", "ls"]).remove(0);
            let key = pool["servers"][0]["key"].as_str().unwrap_or_default();
            Ok((key.to_owned(), cloud.user_data(key).ok_or_else(|| pool.to_string())?))
        })
    }

    /// Waits until the only node is ready, and returns it.
    fn only_node(&self) -> Value {
        eventually(|| match &self.cli.rows(&["nodes"])[..] {
            [node] if node["ready"] == true => Ok(node.clone()),
            nodes => Err(format!("{nodes:?}")),
        })
    }
}

/// Calls a provider as a controller does.
struct ProviderCaller {
    words: Vec<String>,
    state: tempfile::TempDir,
}

impl ProviderCaller {
    fn new(pool: &str) -> Self {
        let words = bellows_appfile::parse_pools("pools", pool).expect("the pool is valid").remove(0).provider;
        Self { words, state: tempfile::tempdir().expect("a temporary folder") }
    }

    fn call(&self, arguments: &[&str], variables: &[(&str, &str)]) -> Output {
        let mut command = Command::new(&self.words[0]);
        command.args(&self.words[1..]).args(arguments).env_clear().envs(ENVIRONMENT);
        command.env("BELLOWS_STATE_FOLDER", self.state.path()).envs([
            ("BELLOWS_CLUSTER", "shop"),
            ("BELLOWS_POOL", "burst"),
            ("BELLOWS_POOL_SPOT", "false"),
            ("BELLOWS_POOL_ARCHITECTURE", "amd64"),
            ("BELLOWS_POOL_CONTROLLERS", "203.0.113.1:7400"),
            ("BELLOWS_ARCHITECTURES", "amd64"),
            ("BELLOWS_STARTUP_SCRIPT", "#!/bin/sh\n"),
        ]);
        command.envs(variables.iter().copied()).output().expect("the provider is executable")
    }

    /// Returns the lines that a successful call prints, sorted.
    fn succeeds(&self, arguments: &[&str], variables: &[(&str, &str)]) -> Vec<String> {
        let output = self.call(arguments, variables);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        let mut lines: Vec<String> = text(&output.stdout).lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    fn fails(&self, arguments: &[&str], variables: &[(&str, &str)], message: &str) {
        let output = self.call(arguments, variables);
        assert!(!output.status.success() && output.stdout.is_empty(), "{arguments:?}: {output:?}");
        assert!(text(&output.stderr).contains(message), "{arguments:?}: {output:?}");
    }
}
