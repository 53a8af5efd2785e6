//! Builds images from programs that Debian has installed: with `umoci` where it is available, otherwise with the
//! runtime's own builder.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_image::build::{BuildConfig, Content, FileSpec, executable_with_libraries};
use bellows_image::{Digest, Store};
use bellows_testkit::needs;

/// Creates an OCI layout with busybox and links for its tools.
pub fn busybox(folder: &Path) -> PathBuf {
    layout(folder, &busybox_files())
}

/// The same with a shell script at `/bin/run`.
pub fn busybox_with_script(folder: &Path, commands: &str) -> PathBuf {
    let content = Content::Bytes(format!("#!/bin/sh\n{commands}\n").into_bytes());
    let mut files = busybox_files();
    files.push(FileSpec { path: "/bin/run".into(), mode: 0o755, content });
    layout(folder, &files)
}

/// The same with `VOLUME /www`, in which `index.html` has this text. Needs umoci.
pub fn busybox_with_volume(folder: &Path, page: &str) -> PathBuf {
    let mut files = busybox_files();
    files.last_mut().expect("the page").content = Content::Bytes(page.into());
    std::fs::create_dir_all(folder).expect("writable");
    let layout = layout(folder, &files);
    let image = format!("{}:latest", layout.display());
    let configured = Command::new("umoci").args(["config", "--image", &image, "--config.volume", "/www"]).status();
    assert!(configured.expect("umoci is installed").success());
    layout
}

fn busybox_files() -> Vec<FileSpec> {
    let program = needs::program("busybox");
    let mut files = executable_with_libraries(&program).expect("busybox is an executable");
    files[0].path = "/bin/busybox".into();
    let tools =
        ["sh", "sleep", "httpd", "echo", "cat", "true", "false", "dd", "hostname", "tail", "mkdir", "tr", "wget"];
    let link = |tool: &str| FileSpec {
        path: Path::new("/bin").join(tool),
        mode: 0o777,
        content: Content::Link("busybox".into()),
    };
    files.extend(tools.map(link));
    files.push(FileSpec {
        path: "/www/index.html".into(),
        mode: 0o644,
        content: Content::Bytes(b"busybox serves\n".to_vec()),
    });
    files
}

/// Creates an OCI layout with Debian's nginx: program, libraries and welcome page.
pub fn nginx(folder: &Path) -> PathBuf {
    const CONFIG: &str = "daemon off; worker_processes 1; pid /tmp/pid; error_log stderr; user root;\n\
        events { worker_connections 64; }\n\
        http { access_log off; client_body_temp_path /tmp/b; proxy_temp_path /tmp/p; fastcgi_temp_path /tmp/f;\n\
        uwsgi_temp_path /tmp/u; scgi_temp_path /tmp/s; server { listen 80; root /usr/share/nginx/html; } }\n";
    let program = needs::program("nginx");
    let mut files = executable_with_libraries(&program).expect("nginx is an executable");
    let bytes =
        |path: &str, text: &str| FileSpec { path: path.into(), mode: 0o644, content: Content::Bytes(text.into()) };
    files.push(bytes("/etc/nginx/nginx.conf", CONFIG));
    files.push(bytes("/etc/passwd", "root:x:0:0::/:/bin/false\n"));
    files.push(bytes("/etc/group", "root:x:0:\n"));
    let page = "/usr/share/nginx/html/index.html";
    files.push(FileSpec { path: page.into(), mode: 0o644, content: Content::File(page.into()) });
    files.extend(["/tmp", "/var/log/nginx"].map(|path| FileSpec {
        path: path.into(),
        mode: 0o755,
        content: Content::Folder,
    }));
    layout(folder, &files)
}

pub fn layout(folder: &Path, files: &[FileSpec]) -> PathBuf {
    let layout = folder.join("layout");
    if needs::is_installed("umoci") {
        println!("image built by umoci");
        by_umoci(folder, &layout, files);
    } else {
        println!("image built by bellows, because umoci is not installed");
        by_us(&layout, files);
    }
    layout
}

fn by_umoci(folder: &Path, layout: &Path, files: &[FileSpec]) {
    let image = format!("{}:latest", layout.display());
    let bundle = folder.join("bundle");
    let umoci = |arguments: &[&str]| {
        let output = Command::new("umoci").args(arguments).output().expect("umoci was found");
        assert!(output.status.success(), "umoci {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr));
    };
    let (layout, bundle_name) = (layout.display().to_string(), bundle.display().to_string());
    umoci(&["init", "--layout", &layout]);
    umoci(&["new", "--image", &image]);
    umoci(&["unpack", "--image", &image, &bundle_name]);
    files.iter().for_each(|file| place(&bundle.join("rootfs"), file));
    umoci(&["repack", "--image", &image, &bundle_name]);
}

fn place(root: &Path, file: &FileSpec) {
    let path = root.join(file.path.strip_prefix("/").expect("paths in images are absolute"));
    let done = std::fs::create_dir_all(path.parent().expect("below the root")).and_then(|()| match &file.content {
        Content::Bytes(bytes) => std::fs::write(&path, bytes)
            .and_then(|()| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(file.mode))),
        Content::File(from) => std::fs::copy(from, &path).map(drop),
        Content::Folder => std::fs::create_dir_all(&path)
            .and_then(|()| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(file.mode))),
        Content::Link(to) => std::os::unix::fs::symlink(to, &path),
    });
    done.unwrap_or_else(|e| panic!("cannot write {}: {e}", path.display()));
}

fn by_us(layout: &Path, files: &[FileSpec]) {
    let store = Store::open(layout).expect("an empty folder");
    let digest = store.build("image", files, &BuildConfig::default()).expect("these files are an image");
    std::fs::write(layout.join("oci-layout"), "{\"imageLayoutVersion\":\"1.0.0\"}").expect("writable");
    std::fs::write(layout.join("index.json"), index(&digest, &store)).expect("writable");
}

fn index(digest: &Digest, store: &Store) -> String {
    let size = store.blob_bytes(digest).expect("just built");
    let manifest = serde_json::json!({
        "mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": digest.to_string(), "size": size,
    });
    serde_json::json!({"schemaVersion": 2, "manifests": [manifest]}).to_string()
}

/// The store can read the layouts of both builders.
#[test]
fn the_store_reads_all_layouts() {
    super::machine(&["umoci"]);
    let files = [FileSpec { path: "/hello".into(), mode: 0o644, content: Content::Bytes(b"hello".to_vec()) }];
    let folder = tempfile::tempdir().expect("a temporary folder");
    let layouts = ["umoci", "bellows"].map(|name| (name, folder.path().join(name)));
    for (name, layout) in &layouts {
        match *name {
            "umoci" => by_umoci(folder.path(), layout, &files),
            _ => by_us(layout, &files),
        }
        let store = Store::open(folder.path().join("store")).expect("an empty folder");
        let loaded = store.load(layout, Some(name), store.limits()).unwrap_or_else(|e| panic!("{name}: {e}"));
        let image = store.unpack(&loaded.digest).unwrap_or_else(|e| panic!("{name}: {e}"));
        assert_eq!(std::fs::read(image.root.join("hello")).expect("unpacked"), b"hello", "{name}");
    }
}

/// Returns the folder of the newest PostgreSQL server.
pub fn postgres_home() -> PathBuf {
    let homes = std::fs::read_dir("/usr/lib/postgresql").expect("it is installed").flatten().map(|entry| entry.path());
    homes.filter(|home| home.join("bin/initdb").exists()).max().expect("a server is installed")
}

/// Returns this machine's Python with its standard library, without the files for compiling extensions.
pub fn python_files() -> Vec<PathBuf> {
    let python = std::fs::canonicalize("/usr/bin/python3").expect("it is installed");
    let library = std::fs::read_dir(Path::new("/usr/lib").join(python.file_name().expect("a file")));
    let entries = library.expect("it is installed").flatten();
    let modules = entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with("config-"));
    modules.map(|entry| entry.path()).chain(["/usr/bin/python3".into()]).collect()
}
