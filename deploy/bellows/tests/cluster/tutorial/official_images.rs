//! Images of this machine's programs that start as Docker's official ones do: same paths, variables and change of user.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::ordinary::image_of;
use crate::support::images::postgres_home;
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
[ -s $PGDATA/PG_VERSION ] || $as initdb --no-sync --pwfile "$POSTGRES_PASSWORD_FILE"
echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf
exec $as postgres -h '*' -k /tmp
"#;

pub fn push_all(registry: &TestRegistry) {
    let paths = |list: &str| list.split(' ').map(|file| postgres_home().join(file)).collect();
    let nginx = [("/etc/nginx/nginx.conf", NGINX), ("/var/lib/nginx/empty", "")];
    push(registry, "nginx:1.27", paths("/usr/sbin/nginx"), &nginx, "nginx");
    push(registry, "redis:7", paths("/usr/bin/redis-server"), &[], "redis-server --protected-mode no");
    let postgres = paths(
        "bin/initdb bin/postgres bin/pg_isready lib/plpgsql.so lib/dict_snowball.so /bin/chown /usr/bin/setpriv \
        /usr/share/postgresql /usr/share/zoneinfo/UTC /usr/bin/locale",
    );
    push(registry, "postgres:17", postgres, &[("/start", POSTGRES)], "sh /start");
    // The test has no network, so pip must find its packages installed.
    let driver = format!("{PYTHON_PACKAGES}/psycopg2_binary-2.dist-info/METADATA");
    let pip = [
        ("/etc/pip.conf", "[install]\nno-index = yes\nno-deps = yes\nbreak-system-packages = yes\n"),
        (&driver, "Metadata-Version: 2.1\nName: psycopg2-binary\nVersion: 2\n"),
    ];
    push(registry, "python:3.13-slim", python_files(), &pip, "python3");
}

fn python_files() -> Vec<PathBuf> {
    let python = fs::canonicalize("/usr/bin/python3").expect("it is installed");
    let library = Path::new("/usr/lib").join(python.file_name().expect("a file"));
    let folders = [library, PYTHON_PACKAGES.into(), Path::new(PYTHON_PACKAGES).join("django")];
    let entries = folders.iter().flat_map(|folder| fs::read_dir(folder).expect("it is installed").flatten());
    let is_needed =
        |name: &str| !name.starts_with("config-") && !name.ends_with(".pth") && !["django", "contrib"].contains(&name);
    let modules = entries.filter(|entry| is_needed(&entry.file_name().to_string_lossy())).map(|entry| entry.path());
    let others = "/usr/bin/python3 /usr/bin/pip /usr/bin/gunicorn /usr/share/zoneinfo";
    modules.chain(others.split(' ').map(PathBuf::from)).collect()
}

fn push(registry: &TestRegistry, name: &str, paths: Vec<PathBuf>, texts: &[(&str, &str)], command: &str) {
    let work = tempfile::tempdir().expect("a temporary folder");
    let paths: Vec<&Path> = paths.iter().map(PathBuf::as_path).chain([Path::new("/bin/sh")]).collect();
    let image = format!("{}:latest", image_of(&paths, &[texts, &ACCOUNTS].concat())(work.path()).display());
    let path = format!("--config.env=PATH=/usr/sbin:/usr/bin:/bin:{}/bin", postgres_home().display());
    super::succeed(
        Command::new("umoci")
            .args(["config", "--image", &image, &path])
            .args(command.split(' ').map(|word| format!("--config.cmd={word}"))),
    );
    let ends = [format!("oci:{image}"), format!("docker://{}/{name}", registry.host)];
    super::succeed(Command::new("skopeo").args(["--insecure-policy", "copy", "--dest-tls-verify=false"]).args(ends));
}
