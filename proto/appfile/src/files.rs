//! The items of `files`.

use std::rc::Rc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bellows_proto::types::folder_entry::Content;
use bellows_proto::types::{FileMount, Folder, FolderEntry};
use bellows_types::app::files::is_entry_path;
use bellows_types::app::mounts::is_mount_path;
use serde_json::json;

use super::block::{Block, Problems};
use super::block_format::BlockFormat;
use super::collections::{long_list, styled_list};
use super::container::user;
use super::file_sources::{self, EXECUTABLE_MODE, FILE_MODE, FileSource, MAX_BYTES, as_text, content_bytes};
use super::scalars::{NOT_BLANK, boolean, expect, non_empty_text, read_text, scalar, text};
use super::value_format::ValueFormat;
use super::{DeclaredApp, print, schema};

pub const PATH: &str = "Path in the replica";
pub const OWNER: &str = "Owner of the file [default: the app's user]";
const SOURCES: [&str; 6] = ["content", "from", "base64", "entries", "packed_file", "packed_folder"];

/// An item as it is written. The spec has only the content, so the other fields are never printed.
#[derive(Clone, Default)]
struct FileItem {
    mount: FileMount,
    from: String,
    is_binary: bool,
    is_private: bool,
    /// What `from` names.
    source: Option<FileSource>,
}

pub fn add_field(app: &mut BlockFormat<DeclaredApp>) {
    let items = |app: &DeclaredApp| {
        let files = app.spec.mounts.iter().flat_map(|mounts| &mounts.files);
        Some(files.map(|mount| FileItem { mount: mount.clone(), ..FileItem::default() }).collect::<Vec<_>>())
    };
    let format = |app: &DeclaredApp| {
        let volumes = app.spec.mounts.iter().flat_map(|mounts| &mounts.volumes);
        Rc::new(long_list("a list of files", file(volumes.map(|volume| volume.path.clone()).collect())))
    };
    app.dependent_mapped_field("files", format, move |app| items(app).filter(|all| !all.is_empty()), set_files)
        .describe("Read-only files and folders. A folder at the path of a volume is written into that volume");
}

/// The app has the content of the sources that fit into it, in their order.
fn set_files(app: &mut DeclaredApp, items: Vec<FileItem>) {
    let written = items.iter().filter(|item| item.source.is_none());
    let patterns = app.spec.mounts.iter().flat_map(|mounts| &mounts.volumes).flat_map(|volume| &volume.gitignore);
    let mut bytes: usize = written.map(|item| content_bytes(&item.mount)).chain(patterns.map(String::len)).sum();
    for FileItem { mut mount, source, is_private, .. } in items {
        if let Some(source) = source {
            if is_private || bytes + content_bytes(&mount) > MAX_BYTES {
                file_sources::leave_to_pack(&mut mount);
            }
            bytes += content_bytes(&mount);
            app.large_files.extend((!mount.packed.is_empty()).then_some(source));
        }
        app.spec.mounts.get_or_insert_default().files.push(mount);
    }
}

/// `volumes` has the paths of the app's volumes.
fn file(volumes: Vec<String>) -> ValueFormat<FileItem> {
    let mut block = BlockFormat::<FileItem>::new("fields, for example {path: /etc/nginx/nginx.conf, from: nginx.conf}");
    block.field("path", path(), |item| &mut item.mount.path).required("/etc/app.conf").describe(PATH);
    block
        .mapped_field(
            "content",
            scalar().map_printed(|text, _| print::text_lines(text)),
            |FileItem { mount, .. }| {
                (mount.data.is_empty() && mount.folder.is_none() && mount.packed.is_empty())
                    .then(|| mount.content.clone())
            },
            |item, text| item.mount.content = text,
        )
        .describe("Its text");
    block
        .field("from", non_empty_text(NOT_BLANK), |item| &mut item.from)
        .describe("File or folder to copy, relative to the app file");
    block
        .field("binary", boolean(), |item| &mut item.is_binary)
        .describe("Copies text byte for byte, also byte order marks and line ends [default: false]");
    block
        .field("private", boolean(), |item| &mut item.is_private)
        .describe("Packs a `from` of any size, so that `get` and `diff` do not show it [default: false]");
    block
        .field("mode", mode(), |item| &mut item.mount.mode)
        .default(FILE_MODE)
        .describe("Octal permissions [default: {}, or 0555 for a folder or an executable file]");
    block.field("owner", user(), |item| &mut item.mount.owner).describe(OWNER);
    block
        .mapped_field(
            "base64",
            bytes(),
            |item| Some(item.mount.data.clone()),
            |item, data| file_sources::set_bytes(&mut item.mount, data),
        )
        .omit_zero()
        .describe("Its bytes");
    block
        .mapped_field(
            "entries",
            folder(),
            |item| item.mount.folder.clone().filter(|_| item.mount.packed.is_empty()),
            |item, folder| item.mount.folder = Some(folder),
        )
        .describe("Content of a folder; each folder comes before what it contains");
    add_packed_field(&mut block, "packed_file", None);
    add_packed_field(&mut block, "packed_folder", Some(Folder::default()));
    block.rule(move |item, block, problems| complete(item, volumes.contains(&item.mount.path), block, problems));
    block.print_style(print::ITEM_LINES);
    block.print_order(|_| vec!["mode", "owner", "content"]);
    block
        .build()
        .with_schema(json!({ "oneOf": schema::each_required(&SOURCES) }))
        .named("File", "A read-only file or folder; a change is a new revision")
}

fn add_packed_field(block: &mut BlockFormat<FileItem>, name: &'static str, folder: Option<Folder>) {
    let is_folder = folder.is_some();
    let get = move |FileItem { mount, .. }: &FileItem| {
        Some(mount.packed.clone()).filter(|digest| !digest.is_empty() && mount.folder.is_some() == is_folder)
    };
    let set = move |item: &mut FileItem, digest| {
        item.mount.packed = digest;
        item.mount.folder.clone_from(&folder);
    };
    block
        .mapped_field(name, non_empty_text(NOT_BLANK), get, set)
        .describe("Digest under which `bellows apply` has stored a large `from`, as `bellows get` prints it");
}

/// Reads the source, and sets the mode that depends on it.
fn complete(
    FileItem { mount, from, is_binary, is_private, source }: &mut FileItem,
    fills_volume: bool,
    block: &Block<'_>,
    problems: &mut Problems<'_>,
) {
    if block.count(&SOURCES) != 1 {
        block.reject::<()>(problems, "needs exactly one of `content`, `from`, `base64` and `entries`");
    }
    let declared_mode = block.has("mode").then_some(mount.mode);
    if mount.folder.is_some() {
        mount.mode = declared_mode.unwrap_or(EXECUTABLE_MODE);
    }
    if from.is_empty() {
        if *is_private {
            block.reject::<()>(problems, "`private` needs `from`; for a password, use `secrets`");
        }
        return;
    }
    if problems.is_received {
        let message =
            "`from` needs the files of your machine; use `content`, `base64` or `entries`, or `bellows apply`";
        return problems.add(block.position_of("from"), &block.path_of("from"), message);
    }
    let local = FileSource {
        source: problems.folder().join(from),
        target: mount.path.clone(),
        is_binary: *is_binary,
        fills_volume,
    };
    let local = source.insert(local);
    match local.read() {
        Ok(read) => *mount = FileMount { mode: declared_mode.unwrap_or(read.mode), owner: mount.owner.clone(), ..read },
        Err(error) => {
            let message = format!("cannot read {}: {error}", local.source.display());
            problems.add(block.position_of("from"), &block.path_of("from"), message);
        }
    }
}

fn folder() -> ValueFormat<Folder> {
    styled_list(print::ITEM_LIST_LINES, "a list, for example [{path: app.conf, content: text}]", entry())
        .map_printed(|entries, printed| if entries.is_empty() { "[]".to_owned() } else { printed })
        .convert(|entries| Folder { entries }, |folder| folder.entries.clone())
}

fn entry() -> ValueFormat<FolderEntry> {
    const KINDS: [&str; 3] = ["content", "base64", "link"];
    let relative = text(r"^(?!\.\.?(/|$))[^/]{1,255}(/(?!\.\.?(/|$))[^/]{1,255})*$")
        .check(expect(is_entry_path, "a relative path without `.` and `..`, for example conf.d/app.conf"));
    let set_data = |entry: &mut FolderEntry, data| entry.content = Some(Content::Data(data));
    let mut block = BlockFormat::<FolderEntry>::new("fields, for example {path: app.conf, content: text}");
    block
        .field("path", relative, |entry| &mut entry.path)
        .required("app.conf")
        .describe("Path within the folder; an entry without content is a folder");
    block
        .field("mode", mode(), |entry| &mut entry.mode)
        .default(FILE_MODE)
        .describe("Octal permissions [default: {}, or 0555 for a folder]");
    block
        .mapped_field(
            "content",
            scalar(),
            |entry| as_text(data_of(entry)?).map(str::to_owned),
            move |entry, text| set_data(entry, text.into_bytes()),
        )
        .describe("Its text");
    block
        .mapped_field(
            "base64",
            bytes(),
            |entry| data_of(entry).filter(|data| as_text(data).is_none()).cloned(),
            set_data,
        )
        .describe("Its bytes");
    block
        .mapped_field(
            "link",
            non_empty_text(NOT_BLANK),
            |entry| if let Some(Content::Link(target)) = &entry.content { Some(target.clone()) } else { None },
            |entry, target| entry.content = Some(Content::Link(target)),
        )
        .describe("Target of a symbolic link");
    block.rule(|entry, block, problems| {
        if block.count(&KINDS) > 1 {
            block.reject::<()>(problems, "can have only one of `content`, `base64` and `link`");
        }
        if entry.content.is_none() && !block.has("mode") {
            entry.mode = EXECUTABLE_MODE;
        }
    });
    let any_kind = schema::each_required(&KINDS);
    block
        .build()
        .with_schema(json!({ "if": { "anyOf": any_kind }, "then": { "oneOf": any_kind } }))
        .named("FolderEntry", "A file, folder or link in a folder")
}

fn data_of(entry: &FolderEntry) -> Option<&Vec<u8>> {
    if let Some(Content::Data(data)) = &entry.content { Some(data) } else { None }
}

fn bytes() -> ValueFormat<Vec<u8>> {
    ValueFormat::new(
        |field, problems| {
            let text: String = read_text(field, problems)?.split_whitespace().collect();
            STANDARD.decode(text).ok().or_else(|| field.expected(problems, "bytes in Base64, for example AAEC"))
        },
        |bytes| print::text(&STANDARD.encode(bytes)),
        scalar().schema(),
    )
}

pub fn path() -> ValueFormat<String> {
    text(r"^(/(?!\.\.?(/|$))[^/]{1,255})+$")
        .check(expect(is_mount_path, "an absolute path without `.`, `..` and a final slash, for example /srv/data"))
}

/// The digits are octal, with or without quotes.
pub fn mode() -> ValueFormat<u32> {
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
