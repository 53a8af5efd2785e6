//! Images made by umoci, and a real registry that skopeo fills.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bellows_cli::failure::Failure;
use bellows_image::build::executable_with_libraries;

use crate::cluster_processes::free_port;
use crate::test_cluster::within;

/// Every image has this program.
pub const SLEEP: &str = "/bin/sleep";

pub type LayerBuilder = tar::Builder<BufWriter<File>>;

pub fn execute(command: &mut Command) -> Result<(), Failure> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| Failure::failed(format!("cannot run {command:?}: {error}")))?;
    match output.status.success() {
        true => Ok(()),
        false => {
            Err(Failure::failed(format!("{command:?} failed: {}", String::from_utf8_lossy(&output.stderr).trim())))
        }
    }
}

/// Creates an OCI layout whose image has the tag `1` and one gzip layer.
pub fn create_layout(layout: &Path, fill: impl FnOnce(&mut LayerBuilder) -> io::Result<()>) -> Result<(), Failure> {
    let sleep = executable_with_libraries(Path::new(SLEEP)).map_err(|error| Failure::from_error(&error))?;
    execute(Command::new("umoci").args(["init", "--layout"]).arg(layout))?;
    execute(Command::new("umoci").args(["new", "--image", &tagged(layout)]))?;
    add_layer(layout, "1", |layer| {
        sleep.iter().try_for_each(|file| append(layer, &file.path))?;
        fill(layer)
    })
}

/// Stores the image with the tag `1` and one more layer under `tag`.
pub fn add_layer(
    layout: &Path,
    tag: &str,
    fill: impl FnOnce(&mut LayerBuilder) -> io::Result<()>,
) -> Result<(), Failure> {
    let archive = layout.with_extension("tar");
    let mut layer = tar::Builder::new(BufWriter::new(File::create(&archive)?));
    fill(&mut layer)?;
    layer.into_inner()?.into_inner().map_err(io::Error::from)?;
    execute(Command::new("umoci").args(["raw", "add-layer", "--tag", tag, "--image", &tagged(layout)]).arg(&archive))?;
    Ok(fs::remove_file(archive)?)
}

pub fn tagged(layout: &Path) -> String {
    format!("{}:1", layout.display())
}

/// Adds the files of this machine's Debian packages, the base system first, until they have `bytes`.
pub fn add_debian(layer: &mut LayerBuilder, bytes: u64) -> io::Result<()> {
    let listed = Command::new("dpkg-query").args(["-W", "-f", "${Priority} ${binary:Package}\n"]).output()?.stdout;
    let listed = String::from_utf8_lossy(&listed);
    let mut packages: Vec<_> = listed.lines().filter_map(|line| line.split_once(' ')).collect();
    packages.sort_by_key(|(priority, _)| ["required", "important", "standard"].map(|base| *priority != base));
    let sleep = executable_with_libraries(Path::new(SLEEP)).map_err(io::Error::other)?;
    let (mut added, mut total): (BTreeSet<PathBuf>, u64) = (sleep.into_iter().map(|file| file.path).collect(), 0);
    for (_, package) in packages {
        let files = fs::read_to_string(format!("/var/lib/dpkg/info/{package}.list"))?;
        // The configuration of this machine stays out.
        for path in files.lines().map(Path::new).filter(|path| !path.starts_with("/etc")) {
            if let Ok(metadata) = path.symlink_metadata()
                && metadata.is_file()
                && added.insert(path.to_owned())
            {
                append(layer, path)?;
                total += metadata.len();
            }
            if total >= bytes {
                return Ok(());
            }
        }
    }
    Err(io::Error::other(format!("this machine's packages have only {total} bytes; lower --size")))
}

/// Adds files that do not compress.
pub fn add_noise(layer: &mut LayerBuilder, bytes: u64) -> io::Result<()> {
    // Much larger than gzip's window, so the same content can be repeated.
    let mut content = vec![0_u8; 4 << 20];
    rand::fill(&mut content[..]);
    (0..bytes.div_ceil(content.len() as u64)).try_for_each(|number| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        layer.append_data(&mut header, format!("noise-{number}"), &content[..])
    })
}

fn append(layer: &mut LayerBuilder, path: &Path) -> io::Result<()> {
    layer.append_path_with_name(path, path.strip_prefix("/").unwrap_or(path))
}

/// A `docker-registry` on the loopback address, stopped when dropped.
pub struct LocalRegistry {
    pub host: String,
    child: Child,
}

impl LocalRegistry {
    pub async fn start(folder: &Path) -> Result<Self, Failure> {
        let (host, file) = (format!("127.0.0.1:{}", free_port()?), folder.join("registry.yml"));
        let storage = serde_json::json!({ "filesystem": { "rootdirectory": folder.join("registry") } });
        fs::write(&file, format!("version: 0.1\nstorage: {storage}\nhttp: {{addr: '{host}'}}\n"))?;
        let child = Command::new("docker-registry")
            .arg("serve")
            .arg(file)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let registry = Self { host, child };
        let listens = async {
            while tokio::net::TcpStream::connect(&registry.host).await.is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Ok(())
        };
        within(Duration::from_secs(30), "the registry to listen", listens).await.map(|()| registry)
    }

    /// Returns the image's name.
    pub fn push(&self, layout: &Path, repository: &str) -> Result<String, Failure> {
        let name = format!("{}/{repository}:1", self.host);
        let places = [format!("oci:{}", tagged(layout)), format!("docker://{name}")];
        execute(Command::new("skopeo").args(["--insecure-policy", "copy", "--dest-tls-verify=false"]).args(places))
            .map(|()| name)
    }
}

impl Drop for LocalRegistry {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("warning: cannot stop the registry: {error}");
        }
    }
}
