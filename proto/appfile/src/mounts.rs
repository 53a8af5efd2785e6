//! `files`, `secrets`, `volumes`, `host_folders` and `tmpfs`.

use std::io::Read;

use bellows_proto::types::{FileMount, HostFolder, Mounts, SecretMount, TmpfsMount, VolumeMount};
use bellows_types::app::mounts::{SECRET_SIGNALS, is_file_name, is_mount_path};

use super::block::{Block, Field, Problems};
use super::container::user;
use super::scalars::{boolean, keyword, list, name, non_empty_text, size, text};
use super::yaml::YamlValue;
use super::{defaults, limits};

/// An app has at most 256 KiB with its files.
const MAX_FILE_BYTES: usize = 250 << 10;

pub fn mounts(block: &mut Block<'_>, problems: &mut Problems<'_>) -> Option<Mounts> {
    let mounts = Mounts {
        files: block.optional("files", problems, list("a list of files", file)).unwrap_or_default(),
        secrets: block
            .optional("secrets", problems, list("a list, for example [db-password]", secret))
            .unwrap_or_default(),
        volumes: block.optional("volumes", problems, list("a list of volumes", volume)).unwrap_or_default(),
        host_folders: block
            .optional("host_folders", problems, list("a list of folders", host_folder))
            .unwrap_or_default(),
        tmpfs: block.optional("tmpfs", problems, list("a list of folders", tmpfs)).unwrap_or_default(),
    };
    (mounts != Mounts::default()).then_some(mounts)
}

fn file(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<FileMount> {
    let mut block =
        Block::open(field, "fields, for example {path: /etc/nginx/nginx.conf, from: nginx.conf}", problems)?;
    let path = block.required("path", "/etc/app.conf", problems, path);
    let content = block.optional("content", problems, text).or(block.optional("from", problems, read_file));
    let (mode, owner) = (
        block.optional("mode", problems, mode).unwrap_or(0o444),
        block.optional("owner", problems, user).unwrap_or_default(),
    );
    if block.has("content") == block.has("from") {
        field.reject::<()>(problems, "needs exactly one of `content` and `from`");
    }
    block.finish(problems);
    Some(FileMount { path: path?, content: content?, mode, owner })
}

fn read_file(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let (path, mut bytes) = (problems.folder().join(non_empty_text(field, problems)?), Vec::new());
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

fn secret(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<SecretMount> {
    const MODE: u32 = 0o400;
    if !matches!(field.node.value, YamlValue::Map(_)) {
        return name(field, problems).map(|name| SecretMount {
            file: name.clone(),
            name,
            mode: MODE,
            ..SecretMount::default()
        });
    }
    let mut block = Block::open(field, "fields", problems)?;
    let (name, env) = (
        block.required("name", "db-password", problems, name).unwrap_or_default(),
        block.optional("env", problems, non_empty_text),
    );
    let file_name = |field: &Field<'_>, problems: &mut Problems<'_>| {
        Some(non_empty_text(field, problems)?)
            .filter(|name| is_file_name(name))
            .or_else(|| field.expected(problems, "a file name in /run/secrets, for example tls.key"))
    };
    let signal = |field: &Field<'_>, problems: &mut Problems<'_>| {
        keyword(field, &SECRET_SIGNALS.map(|signal| (signal, signal)), problems)
    };
    let secret = SecretMount {
        file: block.optional("file", problems, file_name).or(env.is_none().then(|| name.clone())).unwrap_or_default(),
        mode: block.optional("mode", problems, mode).unwrap_or(MODE),
        owner: block.optional("owner", problems, user).unwrap_or_default(),
        signal: block.optional("signal", problems, signal).unwrap_or_default().to_owned(),
        env: env.unwrap_or_default(),
        name,
        version: 0,
    };
    if let Some(other) =
        ["file", "mode", "owner", "signal"].into_iter().find(|other| block.has("env") && block.has(other))
    {
        field.reject::<()>(
            problems,
            format!("`{other}` is for files, but `env` makes it a variable; remove one of them"),
        );
    }
    block.finish(problems);
    Some(secret)
}

fn volume(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<VolumeMount> {
    let mut block = Block::open(field, "fields, for example {name: data, path: /data, size: 10Gi}", problems)?;
    let (name, path) =
        (block.required("name", "data", problems, name), block.required("path", "/data", problems, path));
    let size_bytes = block.required("size", "10Gi", problems, size(&limits::VOLUME_BYTES));
    let shared = block.optional("shared", problems, boolean).unwrap_or(false);
    block.finish(problems);
    Some(VolumeMount { name: name?, path: path?, size_bytes: size_bytes?, shared })
}

fn host_folder(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<HostFolder> {
    let mut block = Block::open(field, "fields, for example {source: /srv/media, path: /media}", problems)?;
    let (source, path) =
        (block.required("source", "/srv/media", problems, path), block.required("path", "/media", problems, path));
    let writable = block.optional("writable", problems, boolean).unwrap_or(false);
    block.finish(problems);
    Some(HostFolder { source: source?, path: path?, writable })
}

fn tmpfs(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<TmpfsMount> {
    let mut block = Block::open(field, "fields, for example {path: /tmp, size: 64Mi}", problems)?;
    let path = block.required("path", "/tmp", problems, path);
    let size_bytes = block.optional("size", problems, size(&limits::SHM_BYTES)).unwrap_or(defaults::SCRATCH_BYTES);
    block.finish(problems);
    Some(TmpfsMount { path: path?, size_bytes })
}

fn path(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    Some(text(field, problems)?).filter(|path| is_mount_path(path)).or_else(|| {
        field.expected(problems, "an absolute path without `.`, `..` and a final slash, for example /srv/data")
    })
}

/// The digits are octal, with or without quotes.
fn mode(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<u32> {
    let mode = u32::from_str_radix(text(field, problems)?.trim_start_matches("0o"), 8);
    mode.ok()
        .filter(|mode| *mode <= 0o777)
        .or_else(|| field.expected(problems, "octal permissions, for example \"0644\""))
}

#[allow(dead_code, reason = "only the derived schema is used")]
pub mod schema {
    use schemars::JsonSchema;

    use super::super::container::schema::UserSchema;
    use super::super::schema::{NAME, Optional, ScalarSchema, SizeSchema};

    const PATH: &str = r"^(/(?!\.\.?(/|$))[^/]{1,255})+$";
    const FILE: &str = r"^(?!\.\.?$|\s+$)[^/]{1,255}$";

    /// A read-only text file; a change is a new revision
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields, rename = "File", extend("oneOf" = [{"required": ["content"]}, {"required": ["from"]}]))]
    pub struct FileSchema {
        /// Path in the replica
        #[schemars(regex(pattern = PATH))]
        path: String,
        /// Its text
        #[schemars(default)]
        content: Optional<ScalarSchema>,
        /// File with its text, relative to the app file
        #[schemars(regex(pattern = r"\S"), default)]
        from: Optional<String>,
        /// Octal permissions [default: 0444]
        #[schemars(default)]
        mode: Optional<ScalarSchema>,
        /// Owner of the file [default: the app's user]
        #[schemars(default)]
        owner: Optional<UserSchema>,
    }

    /// A secret's name or fields
    #[derive(JsonSchema)]
    #[schemars(untagged, rename = "Secret")]
    pub enum SecretSchema {
        Name(#[schemars(regex(pattern = NAME))] String),
        Fields(SecretFieldsSchema),
    }

    /// A secret
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields, rename = "SecretFields", extend("dependentSchemas" = {"env": {"maxProperties": 2}}))]
    pub struct SecretFieldsSchema {
        /// Name from `bellows secret set`
        #[schemars(regex(pattern = NAME))]
        name: String,
        /// Name of its file in /run/secrets [default: `name`]
        #[schemars(regex(pattern = FILE), default)]
        file: Optional<String>,
        /// Makes it this variable instead of a file
        #[schemars(regex(pattern = r"\S"), default)]
        env: Optional<String>,
        /// Octal permissions [default: 0400]
        #[schemars(default)]
        mode: Optional<ScalarSchema>,
        /// HUP, USR1, USR2, WINCH or none: a change replaces the file and sends this [default: it replaces the replicas]
        #[schemars(regex(pattern = "^(HUP|USR1|USR2|WINCH|none)$"), default)]
        signal: Optional<String>,
        /// Owner of the file [default: the app's user]
        #[schemars(default)]
        owner: Optional<UserSchema>,
    }

    /// Storage on one node that outlives replicas
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields, rename = "Volume")]
    pub struct VolumeSchema {
        /// Name within the tenant
        #[schemars(regex(pattern = NAME))]
        name: String,
        /// Path in the replica
        #[schemars(regex(pattern = PATH))]
        path: String,
        /// Size, reserved on the disk; it can grow, but never shrinks
        size: SizeSchema,
        /// Whether several replicas of the app may use it at once [default: false]
        #[schemars(default)]
        shared: Optional<bool>,
    }

    /// A folder of the node; `bellows settings` must allow it
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields, rename = "HostFolder")]
    pub struct HostFolderSchema {
        /// Path on the node
        #[schemars(regex(pattern = PATH))]
        source: String,
        /// Path in the replica
        #[schemars(regex(pattern = PATH))]
        path: String,
        /// Whether replicas may change it [default: false]
        #[schemars(default)]
        writable: Optional<bool>,
    }

    /// An empty folder that counts as the replica's memory
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields, rename = "Tmpfs")]
    pub struct TmpfsSchema {
        /// Path in the replica
        #[schemars(regex(pattern = PATH))]
        path: String,
        /// Size limit [default: 64Mi]
        #[schemars(default)]
        size: Optional<SizeSchema>,
    }
}
