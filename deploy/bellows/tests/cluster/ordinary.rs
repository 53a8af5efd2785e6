//! Common servers start and serve from an app file without `resources`. Their images are made of this machine's installations.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_image::build::{Content, FileSpec};

use super::support::cli::text;
use super::support::machine;
use super::*;

const GET: &[u8] = b"GET / HTTP/1.0\r\n\r\n";

#[test]
fn nginx_serves() {
    machine(&["nginx"]);
    let command = format!("command: [{}]", installed("nginx").display());
    check(images::nginx, &command, 80, GET, "Welcome to nginx");
}

#[test]
fn redis_serves() {
    machine(&["redis-server"]);
    let redis = installed("redis-server");
    let command = format!("command: [{}, --protected-mode, 'no']", redis.display());
    check(image_of(&[&redis], &[]), &command, 6379, b"PING\r\nQUIT\r\n", "+PONG");
}

#[test]
fn node_serves() {
    machine(&["node"]);
    let node = installed("node");
    // Debian's build loads some built-in modules from files.
    let modules = ["acorn", "acorn-walk", "cjs-module-lexer", "undici", "minimatch"]
        .map(|name| Path::new("/usr/share/nodejs").join(name));
    let paths: Vec<&Path> = modules.iter().chain([&node]).map(PathBuf::as_path).collect();
    let script = [("/app.js", "require('http').createServer((_, response) => response.end('from node')).listen(8000)")];
    check(image_of(&paths, &script), &format!("command: [{}, /app.js]", node.display()), 8000, GET, "from node");
}

#[test]
fn a_jvm_serves() {
    const SOURCE: &str = r#"class App { public static void main(String[] arguments) throws Exception {
        var server = com.sun.net.httpserver.HttpServer.create(new java.net.InetSocketAddress(8000), 0);
        server.createContext("/", call -> { call.sendResponseHeaders(200, 9); call.getResponseBody().write("from java".getBytes()); call.close(); });
        server.start(); } }"#;
    machine(&["java"]);
    let java = installed("java").canonicalize().expect("it is installed");
    let home = java.ancestors().nth(2).expect("it is in bin");
    let image = image_of(&[&java, &home.join("lib"), &home.join("conf")], &[("/App.java", SOURCE)]);
    check(image, &format!("command: [{}, /App.java]", java.display()), 8000, GET, "from java");
}

#[test]
fn postgres_serves() {
    /// Start-up message, a query, and the end of the session.
    const SESSION: &[u8] = b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0Q\0\0\0\x15select 1111*1111\0X\0\0\0\x04";
    machine(&["pg_createcluster"]);
    let home = super::images::postgres_home();
    let files = ["bin/initdb", "bin/postgres", "lib/plpgsql.so", "lib/dict_snowball.so"].map(|file| home.join(file));
    let mut paths: Vec<&Path> = files.iter().map(PathBuf::as_path).collect();
    paths.extend(["/bin/sh", "/usr/share/postgresql", "/usr/share/zoneinfo/UTC", "/usr/bin/locale"].map(Path::new));
    let script =
        "initdb -A trust && echo host all all all trust >>$PGDATA/pg_hba.conf && exec postgres -h 0.0.0.0 -k /tmp";
    let fields = format!(
        "user: postgres\nenv: {{PGDATA: /tmp/data, PATH: '{}/bin:/usr/bin'}}\ncommand: [/bin/sh, -c, '{script}']",
        home.display()
    );
    check(
        image_of(&paths, &[("/etc/passwd", "postgres:x:999:999::/tmp:/bin/sh\n")]),
        &fields,
        5432,
        SESSION,
        "1234321",
    );
}

fn check(image: impl FnOnce(&Path) -> PathBuf, fields: &str, port: u16, request: &[u8], expected: &str) {
    let [state, work] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary folder"));
    let dev = DevCluster::start(state.path(), &["--nodes", "1"]);
    dev.cli.json(&["image", "load", &image(work.path()).to_string_lossy(), "--name", "server"]);
    dev.cli.apply(&format!("name: server\nimage: server\nports: [{port}]\n{fields}\n"), &["--wait", "--timeout", "2m"]);
    let server = address(&dev.cli.replicas("server")[0], port);
    // PostgreSQL listens before it accepts sessions.
    eventually(|| match exchange(server, request) {
        Ok(response) if response.contains(expected) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(dev.cli.replicas("server")[0]["attempt"], 1);
    BusyboxCluster { dev, state }.end();
}

fn exchange(server: SocketAddr, request: &[u8]) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(request)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(text(&response))
}

fn installed(name: &str) -> PathBuf {
    bellows_testkit::needs::program(name)
}

/// Returns a builder of an image with these files and folders of this machine, their libraries, and some texts.
pub fn image_of(paths: &[&Path], texts: &[(&str, &str)]) -> impl FnOnce(&Path) -> PathBuf + use<> {
    let mut found = BTreeSet::new();
    paths.iter().for_each(|path| collect(path, &mut found));
    let mut files: Vec<_> = found
        .into_iter()
        .map(|path| FileSpec { path: path.clone(), mode: 0o755, content: Content::File(path) })
        .collect();
    files.extend(texts.iter().map(|(path, text)| FileSpec {
        path: path.into(),
        mode: 0o644,
        content: Content::Bytes((*text).into()),
    }));
    files.push(FileSpec { path: "/tmp".into(), mode: 0o1777, content: Content::Folder });
    move |folder| images::layout(folder, &files)
}

fn collect(path: &Path, found: &mut BTreeSet<PathBuf>) {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().for_each(|entry| collect(&entry.path(), found));
    }
    let mut magic = [0; 4];
    let Ok(mut file) = fs::File::open(path) else { return };
    found.insert(path.to_owned());
    if file.read_exact(&mut magic).is_ok() && magic == *b"\x7fELF" {
        let libraries = text(&Command::new("ldd").arg(path).output().expect("ldd is installed").stdout);
        let is_path = |word: &&str| word.starts_with('/') && !word.contains("/.");
        found.extend(libraries.split_whitespace().filter(is_path).map(PathBuf::from));
    }
}
