//! Runs Debian's `docker-registry` on the loopback address, and fills it with skopeo.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command};

use super::cli::text;
use super::cluster_processes::free_port;
use super::images;
use crate::names::LOCAL_NAME;
use crate::{TIMEOUT, eventually};

pub const TOOLS: [&str; 4] = ["docker-registry", "skopeo", "umoci", "busybox"];
pub const USER: &str = "deploy";
pub const PASSWORD: &str = "correct-horse";
/// Printed by `htpasswd -nbB`.
const HTPASSWD: &str = "deploy:$2y$05$oisvP7wiu3ILBMK5PgfsTuS9dHbhATlagBJX4aKFyavPkjVELjgea\n";

/// Stops when dropped.
pub struct TestRegistry {
    pub host: String,
    child: Child,
    folder: tempfile::TempDir,
}

impl TestRegistry {
    pub fn plain() -> Self {
        Self::start("")
    }

    /// With TLS from a private authority, and a password.
    pub fn private() -> Self {
        Self::start("  tls: {certificate: server.pem, key: key.pem}\nauth: {htpasswd: {realm: test, path: htpasswd}}")
    }

    /// A pull-through cache.
    pub fn mirror_of(origin: &Self) -> Self {
        Self::start(&format!("proxy: {{remoteurl: 'http://{}'}}", origin.host))
    }

    fn start(more: &str) -> Self {
        let (folder, host) = (tempfile::tempdir().expect("a temporary folder"), format!("127.0.0.1:{}", free_port()));
        let config = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {}/data}}}}\nhttp:\n  addr: {host}\n{more}\n",
            folder.path().display()
        );
        for (name, content) in certificates()
            .expect("valid names")
            .into_iter()
            .chain([("config.yml", config), ("htpasswd", HTPASSWD.to_owned())])
        {
            fs::write(folder.path().join(name), content).expect("writable");
        }
        let [log, errors] =
            ["access.log", "errors.log"].map(|name| File::create(folder.path().join(name)).expect("writable"));
        let child = Command::new("docker-registry")
            .args(["serve", "config.yml"])
            .current_dir(&folder)
            .stdout(log)
            .stderr(errors)
            .spawn();
        let registry = Self { host, child: child.expect("it is installed"), folder };
        eventually(|| {
            TcpStream::connect_timeout(&registry.host.parse().expect("an address"), TIMEOUT)
                .map_err(|error| error.to_string())
        });
        registry
    }

    pub fn authority(&self) -> PathBuf {
        self.folder.path().join("ca.pem")
    }

    /// Pushes busybox with a second layer, whose file `/version` has this text. Returns the image's full name.
    pub fn push(&self, name: &str, version: &str, options: &[&str]) -> String {
        let work = tempfile::tempdir().expect("a temporary folder");
        let run = |command: &mut Command| {
            let output = command.current_dir(&work).output().expect("it is installed");
            assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
        };
        let (layout, name) =
            (format!("{}:latest", images::busybox(work.path()).display()), format!("{}/{name}", self.host));
        fs::write(work.path().join("version"), version).expect("writable");
        run(Command::new("umoci").args(["insert", "--image", &layout, "version", "/version"]));
        let copy = ["--insecure-policy", "copy", "--dest-tls-verify=false", &format!("--dest-creds={USER}:{PASSWORD}")];
        run(Command::new("skopeo")
            .args(copy)
            .args(options)
            .args([format!("oci:{layout}"), format!("docker://{name}")]));
        name
    }

    /// Counts the successful downloads of a blob.
    pub fn downloads(&self, digest: &str) -> usize {
        let log = fs::read_to_string(self.folder.path().join("access.log")).expect("readable");
        log.lines().filter(|line| line.contains("\"GET ") && line.contains(&format!("{digest} HTTP/1.1\" 200"))).count()
    }
}

impl Drop for TestRegistry {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).expect("it is our child");
    }
}

fn certificates() -> Result<[(&'static str, String); 3], rcgen::Error> {
    let mut authority = rcgen::CertificateParams::default();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    authority.distinguished_name.push(rcgen::DnType::CommonName, "test authority");
    let (authority, key) =
        (rcgen::CertifiedIssuer::self_signed(authority, rcgen::KeyPair::generate()?)?, rcgen::KeyPair::generate()?);
    let server =
        rcgen::CertificateParams::new(["127.0.0.1", "localhost", "hidden.test", LOCAL_NAME].map(str::to_owned))?
            .signed_by(&key, &authority)?;
    Ok([("ca.pem", authority.pem()), ("server.pem", server.pem()), ("key.pem", key.serialize_pem())])
}
