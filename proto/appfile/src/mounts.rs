//! `files`, `secrets`, `volumes`, `host_folders` and `tmpfs`.

use std::io::Read;

use bellows_proto::types::{AppSpec, FileMount, HostFolder, Mounts, SecretMount, TmpfsMount, VolumeMount};
use bellows_types::app::bounds;
use bellows_types::app::mounts::{SECRET_SIGNALS, is_file_name, is_mount_path};
use serde_json::json;

use super::block::{Block, Field, Problems};
use super::block_format::BlockFormat;
use super::collections::long_list;
use super::container::user;
use super::scalars::{NOT_BLANK, boolean, expect, keyword, name, non_empty_text, read_text, scalar, size, text};
use super::value_format::ValueFormat;
use super::yaml::YamlValue;
use super::{print, schema};

/// An app has at most 256 KiB with its files.
const MAX_FILE_BYTES: usize = 250 << 10;
const SECRET_MODE: u32 = 0o400;
const PATH: &str = "Path in the replica";
const OWNER: &str = "Owner of the file [default: the app's user]";

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    app.field("files", long_list("a list of files", file()), |app| &mut mounts(app).files)
        .describe("Configuration files");
    app.field("secrets", long_list("a list, for example [db-password]", secret()), |app| &mut mounts(app).secrets)
        .describe("Secrets, as files in /run/secrets or as variables");
    app.field("volumes", long_list("a list of volumes", volume()), |app| &mut mounts(app).volumes)
        .describe("Storage that outlives replicas");
    app.field("host_folders", long_list("a list of folders", host_folder()), |app| &mut mounts(app).host_folders)
        .describe("Folders of the node");
    app.field("tmpfs", long_list("a list of folders", tmpfs()), |app| &mut mounts(app).tmpfs)
        .describe("Empty folders in memory");
    app.rule(|app, _, _| app.mounts = app.mounts.take().filter(|all| *all != Mounts::default()));
}

fn mounts(app: &mut AppSpec) -> &mut Mounts {
    app.mounts.get_or_insert_default()
}

fn file() -> ValueFormat<FileMount> {
    const SOURCES: [&str; 2] = ["content", "from"];
    let mut block =
        BlockFormat::<FileMount>::new("fields, for example {path: /etc/nginx/nginx.conf, from: nginx.conf}");
    block.field("path", path(), |file| &mut file.path).required("/etc/app.conf").describe(PATH);
    block
        .field("content", scalar().map_printed(|text, _| print::text_lines(text)), |file| &mut file.content)
        .default(String::new())
        .describe("Its text");
    // The spec has only the text, which is printed as `content`.
    block
        .mapped_field("from", non_empty_text(NOT_BLANK).check(read_file), |_| None, |file, text| file.content = text)
        .describe("File with its text, relative to the app file");
    block.field("mode", mode(), |file| &mut file.mode).default(0o444).describe("Octal permissions [default: {}]");
    block.field("owner", user(), |file| &mut file.owner).describe(OWNER);
    block.rule(|_, block, problems| {
        if block.count(&SOURCES) != 1 {
            block.reject::<()>(problems, "needs exactly one of `content` and `from`");
        }
    });
    block.print_style(print::ITEM_LINES);
    block.print_order(|_| vec!["mode", "owner", "content"]);
    block
        .build()
        .with_schema(json!({ "oneOf": schema::each_required(&SOURCES) }))
        .named("File", "A read-only text file; a change is a new revision")
}

fn read_file(path: String, field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let (path, mut bytes) = (problems.folder().join(path), Vec::new());
    let read = std::fs::File::open(&path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    let problem = match read.map(|length| (length, String::from_utf8(bytes))) {
        Ok((..=MAX_FILE_BYTES, Ok(text))) if !text.contains('\0') => return Some(text),
        Ok((..=MAX_FILE_BYTES, _)) => {
            "it is not UTF-8 text; convert it, or put it into the image or a secret".to_owned()
        }
        Ok(_) => "it is larger than 250 KiB; put it into the image".to_owned(),
        Err(error) => format!("{error}; the path is relative to the app file"),
    };
    field.reject(problems, format!("cannot read {}: {problem}", path.display()))
}

fn secret() -> ValueFormat<SecretMount> {
    let file_name = non_empty_text(r"^(?!\.\.?$|\s+$)[^/]{1,255}$")
        .check(expect(is_file_name, "a file name in /run/secrets, for example tls.key"));
    let mut block = BlockFormat::<SecretMount>::new("fields");
    block
        .field("name", name(), |secret| &mut secret.name)
        .required("db-password")
        .describe("Name from `bellows secret set`");
    block
        .field("env", non_empty_text(NOT_BLANK), |secret| &mut secret.env)
        .describe("Makes it this variable instead of a file");
    block
        .field("file", file_name, |secret| &mut secret.file)
        .describe("Name of its file in /run/secrets [default: `name`]");
    block
        .mapped_field(
            "mode",
            mode(),
            |secret| secret.env.is_empty().then_some(secret.mode),
            |secret, mode| secret.mode = mode,
        )
        .default(SECRET_MODE)
        .describe("Octal permissions [default: {}]");
    block.field("owner", user(), |secret| &mut secret.owner).describe(OWNER);
    block.field("signal", signal(), |secret| &mut secret.signal).describe(
        "HUP, USR1, USR2, WINCH or none: a change replaces the file and sends this [default: it replaces the replicas]",
    );
    block.rule(file_or_variable);
    block.print_order(|_| vec!["file", "env", "owner", "signal", "mode"]);

    let only_name = name().convert(
        |name| SecretMount { file: name.clone(), name, mode: SECRET_MODE, ..SecretMount::default() },
        |secret| secret.name.clone(),
    );
    block
        .build()
        .with_schema(json!({ "dependentSchemas": { "env": { "maxProperties": 2 } } }))
        .named("SecretFields", "A secret")
        .or_short(|value| !matches!(value, YamlValue::Map(_)), only_name)
        .map_printed(|secret, fields| format!("{fields} # version {}", secret.version))
        .named("Secret", "A secret's name or fields")
}

fn file_or_variable(secret: &mut SecretMount, block: &Block<'_>, problems: &mut Problems<'_>) {
    if block.has("env") {
        if let Some(other) = ["file", "mode", "owner", "signal"].into_iter().find(|other| block.has(other)) {
            let message = format!("`{other}` is for files, but `env` makes it a variable; remove one of them");
            block.reject::<()>(problems, message);
        }
    } else if secret.file.is_empty() {
        secret.file.clone_from(&secret.name);
    }
}

fn signal() -> ValueFormat<String> {
    keyword(&SECRET_SIGNALS.map(|signal| (signal, signal.to_owned())))
        .map_schema(|_| json!({ "type": "string", "pattern": format!("^({})$", SECRET_SIGNALS.join("|")) }))
}

fn volume() -> ValueFormat<VolumeMount> {
    let mut block = BlockFormat::<VolumeMount>::new("fields, for example {name: data, path: /data, size: 10Gi}");
    block.field("name", name(), |volume| &mut volume.name).required("data").describe("Name within the tenant");
    block.field("path", path(), |volume| &mut volume.path).required("/data").describe(PATH);
    block
        .field("size", size(bounds::VOLUME_BYTES, "10Gi"), |volume| &mut volume.size_bytes)
        .required("10Gi")
        .describe("Size, reserved on the disk; it can grow, but never shrinks");
    block
        .field("shared", boolean(), |volume| &mut volume.shared)
        .describe("Whether several replicas of the app may use it at once [default: false]");
    block.build().named("Volume", "Storage on one node that outlives replicas")
}

fn host_folder() -> ValueFormat<HostFolder> {
    let mut block = BlockFormat::<HostFolder>::new("fields, for example {source: /srv/media, path: /media}");
    block.field("source", path(), |folder| &mut folder.source).required("/srv/media").describe("Path on the node");
    block.field("path", path(), |folder| &mut folder.path).required("/media").describe(PATH);
    block
        .field("writable", boolean(), |folder| &mut folder.writable)
        .describe("Whether replicas may change it [default: false]");
    block.build().named("HostFolder", "A folder of the node; `bellows settings` must allow it")
}

fn tmpfs() -> ValueFormat<TmpfsMount> {
    let mut block = BlockFormat::<TmpfsMount>::new("fields, for example {path: /tmp, size: 64Mi}");
    block.field("path", path(), |tmpfs| &mut tmpfs.path).required("/tmp").describe(PATH);
    block
        .field("size", size(bounds::SHM_BYTES, "64Mi"), |tmpfs| &mut tmpfs.size_bytes)
        .default(64 << 20)
        .describe("Size limit [default: {}]");
    block.build().named("Tmpfs", "An empty folder that counts as the replica's memory")
}

fn path() -> ValueFormat<String> {
    text(r"^(/(?!\.\.?(/|$))[^/]{1,255})+$")
        .check(expect(is_mount_path, "an absolute path without `.`, `..` and a final slash, for example /srv/data"))
}

/// The digits are octal, with or without quotes.
fn mode() -> ValueFormat<u32> {
    ValueFormat::new(
        |field, problems| {
            let mode = u32::from_str_radix(read_text(field, problems)?.trim_start_matches("0o"), 8);
            mode.ok()
                .filter(|mode| *mode <= 0o777)
                .or_else(|| field.expected(problems, "octal permissions, for example \"0644\""))
        },
        |mode| format!("\"{mode:04o}\""),
        scalar().schema(),
    )
}
