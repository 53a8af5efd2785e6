//! Images of this machine's programs that start as Docker's official ones do: same paths, variables and change of user.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::succeed;
use crate::ordinary::image_of;
use crate::support::cli::Cli;
use crate::support::images::{self, postgres_home};
use crate::support::registry::TestRegistry;

pub const PYTHON_PACKAGES: &str = "/usr/lib/python3/dist-packages";
const ACCOUNTS: [(&str, &str); 2] = [
    ("/etc/passwd", "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n"),
    ("/etc/group", "root:x:0:\npostgres:x:999:\nnogroup:x:65534:\n"),
];
const NGINX: &str =
    "daemon off; pid /tmp/pid; error_log stderr; events {} http { access_log off; include /etc/nginx/conf.d/*.conf; }";
const POSTGRES: &str = r#"set -e
export PGDATA=/var/lib/postgresql/data
as="setpriv --reuid 999 --regid 999 --clear-groups"
chown -R postgres $PGDATA
echo "$POSTGRES_PASSWORD" >/tmp/password
[ -s $PGDATA/PG_VERSION ] || $as initdb --no-sync --pwfile "${POSTGRES_PASSWORD_FILE:-/tmp/password}"
echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf
exec $as postgres -h '*' -k /tmp
"#;

/// An OCI layout that stands in for an image of Docker Hub.
pub struct OfficialImage {
    name: &'static str,
    layout: PathBuf,
    _folder: tempfile::TempDir,
}

impl OfficialImage {
    fn new(name: &'static str, paths: Vec<PathBuf>, texts: &[(&str, &str)], command: &str) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let paths: Vec<&Path> = paths.iter().map(PathBuf::as_path).chain([Path::new("/bin/sh")]).collect();
        let layout = image_of(&paths, &[texts, &ACCOUNTS].concat())(folder.path());
        let path = format!("--config.env=PATH=/usr/sbin:/usr/bin:/bin:{}/bin", postgres_home().display());
        succeed(
            Command::new("umoci")
                .args(["config", "--image", &format!("{}:latest", layout.display()), &path])
                .args(command.split(' ').map(|word| format!("--config.cmd={word}"))),
        );
        Self { name, layout, _folder: folder }
    }

    /// Gives the image to a cluster, which then does not ask Docker Hub for it.
    pub fn load(&self, cli: &Cli) {
        cli.json(&["image", "load", &self.layout.to_string_lossy(), "--name", self.name]);
    }

    /// Returns the command that copies the image to skopeo's `destination`, followed by the image's name.
    pub fn copy_to(&self, destination: &str) -> Command {
        let mut command = Command::new("skopeo");
        command.args(["--insecure-policy", "copy", "--dest-tls-verify=false"]);
        command.args([format!("oci:{}:latest", self.layout.display()), format!("{destination}/{}", self.name)]);
        command
    }
}

pub fn push_all(registry: &TestRegistry) {
    for image in [nginx(), redis(), postgres(), python(|_| true)] {
        succeed(&mut image.copy_to(&format!("docker://{}", registry.host)));
    }
}

pub fn busybox() -> OfficialImage {
    let folder = tempfile::tempdir().expect("a temporary folder");
    OfficialImage { name: "busybox", layout: images::busybox(folder.path()), _folder: folder }
}

pub fn nginx() -> OfficialImage {
    let texts = [
        ("/etc/nginx/nginx.conf", NGINX),
        ("/etc/nginx/conf.d/default.conf", "server { listen 80; root /usr/share/nginx/html; }"),
        ("/usr/share/nginx/html/index.html", "<title>Welcome to nginx!</title>\n"),
        ("/var/lib/nginx/empty", ""),
    ];
    OfficialImage::new("nginx:1.27", vec!["/usr/sbin/nginx".into()], &texts, "nginx")
}

fn redis() -> OfficialImage {
    OfficialImage::new("redis:7", vec!["/usr/bin/redis-server".into()], &[], "redis-server --protected-mode no")
}

pub fn postgres() -> OfficialImage {
    let files = "bin/initdb bin/postgres bin/pg_isready lib/plpgsql.so lib/dict_snowball.so /bin/chown /usr/bin/setpriv \
        /usr/share/postgresql /usr/share/zoneinfo/UTC /usr/bin/locale";
    let paths = files.split(' ').map(|file| postgres_home().join(file)).collect();
    OfficialImage::new("postgres:17", paths, &[("/start", POSTGRES)], "sh /start")
}

/// Returns Python with those of this machine's packages that `is_wanted` accepts.
pub fn python(is_wanted: fn(&str) -> bool) -> OfficialImage {
    // The test has no network, so pip must find its packages installed.
    let driver = format!("{PYTHON_PACKAGES}/psycopg2_binary-2.dist-info/METADATA");
    let pip = [
        ("/etc/pip.conf", "[install]\nno-index = yes\nno-deps = yes\nbreak-system-packages = yes\n"),
        (&driver, "Metadata-Version: 2.1\nName: psycopg2-binary\nVersion: 2\n"),
    ];
    OfficialImage::new("python:3.13-slim", python_with_packages(is_wanted), &pip, "python3")
}

fn python_with_packages(is_wanted: fn(&str) -> bool) -> Vec<PathBuf> {
    let entries = |folder: &Path, is_kept: &dyn Fn(&str) -> bool| -> Vec<PathBuf> {
        let all = fs::read_dir(folder).expect("it is installed").flatten();
        all.filter(|entry| is_kept(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
    };
    let packages = Path::new(PYTHON_PACKAGES);
    [
        images::python_files(),
        entries(packages, &|name| is_wanted(name) && name != "django" && !name.ends_with(".pth")),
        // Most of Django's files are in `contrib`, which no example uses.
        entries(&packages.join("django"), &|name| is_wanted("django") && name != "contrib"),
        ["/usr/bin/pip", "/usr/bin/gunicorn", "/usr/share/zoneinfo"].map(PathBuf::from).into(),
    ]
    .concat()
}
