//! `secrets`, `volumes`, `host_folders`, `tmpfs` and `disposable`.

use bellows_proto::types::{AppSpec, HostFolder, Mounts, OnConflict, OnNewImage, SecretMount, TmpfsMount, VolumeMount};
use bellows_types::app::bounds;
use bellows_types::app::mounts::{DEFAULT_VOLUME_BYTES, SECRET_SIGNALS, is_file_name, is_secret_template};
use serde_json::json;

use super::block::{Block, Problems};
use super::block_format::BlockFormat;
use super::collections::{list, long_list};
use super::container::user;
use super::files::{OWNER, PATH, mode, path};
use super::scalars::{NOT_BLANK, boolean, expect, keyword, name, non_empty_text, size, text};
use super::value_format::ValueFormat;
use super::yaml::YamlValue;

const SECRET_MODE: u32 = 0o400;

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    app.field("secrets", long_list("a list, for example [db-password]", secret()), |app| &mut mounts(app).secrets)
        .describe("Secrets, as files in /run/secrets or as variables");
    app.field("volumes", long_list("a list of volumes", volume()), |app| &mut mounts(app).volumes)
        .describe("Storage that outlives replicas");
    app.field("host_folders", long_list("a list of folders", host_folder()), |app| &mut mounts(app).host_folders)
        .describe("Folders of the node");
    app.field("tmpfs", long_list("a list of folders", tmpfs()), |app| &mut mounts(app).tmpfs)
        .describe("Empty folders in memory");
    app.field("disposable", long_list("a list of folders, for example [/var/cache/app]", path()), |app| {
        &mut app.disposable
    })
    .describe("Folders whose files may be lost with a replica. A `VOLUME` of the image within them gets no volume");
    app.rule(|app, _, _| app.mounts = app.mounts.take().filter(|all| *all != Mounts::default()));
}

fn mounts(app: &mut AppSpec) -> &mut Mounts {
    app.mounts.get_or_insert_default()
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
    let template = text(r"\{secret(:url)?\}")
        .only(is_secret_template, "has no place for the secret; add {secret} or {secret:url}");
    block
        .field("template", template, |secret| &mut secret.template)
        .describe("Value of `env`, in which `{secret}` stands for the secret, or `{secret:url}` within a URL");
    block.rule(file_or_variable);
    block.print_order(|_| vec!["file", "env", "owner", "signal", "mode"]);

    let only_name = name().convert(
        |name| SecretMount { file: name.clone(), name, mode: SECRET_MODE, ..SecretMount::default() },
        |secret| secret.name.clone(),
    );
    block
        .build()
        .with_schema(json!({ "dependentSchemas": {
            "env": { "propertyNames": { "enum": ["name", "env", "template"] } },
            "template": { "required": ["env"] },
        } }))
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
    } else if block.has("template") {
        block.reject::<()>(problems, "`template` is the value of a variable; name that with `env`");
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
        .default(DEFAULT_VOLUME_BYTES)
        .describe("Size, reserved on the disk; it can grow, but never shrinks [default: {}]");
    block
        .field("shared", boolean(), |volume| &mut volume.shared)
        .describe("Whether several programs may use it at once, on its node. That damages the files of a database [default: false]");
    block
        .field("read_only", boolean(), |volume| &mut volume.read_only)
        .describe("Keeps this app from changing it [default: false]");
    block
        .field("copy", boolean().convert(|copy| !copy, |no_copy| !no_copy), |volume| &mut volume.no_copy)
        .describe("Whether an empty volume gets the files that the image has at `path` [default: true]");
    block
        .field("owner", user(), |volume| &mut volume.owner)
        .describe("User who gets the volume while it is empty [default: a user who can write there]");
    let choices = [("keep", OnNewImage::Unspecified), ("stop", OnNewImage::Stop), ("update", OnNewImage::Update)];
    block
        .field("on_new_image", keyword(&choices.map(|(word, choice)| (word, i32::from(choice)))), |volume| &mut volume.on_new_image)
        .default(0)
        .describe("If a new image has other files at `path`: `keep` those of the volume, `stop` the rollout, or `update` the volume [default: {}]");
    let choices = [("stop", OnConflict::Unspecified), ("keep", OnConflict::Keep), ("replace", OnConflict::Replace)];
    block
        .field("on_conflict", keyword(&choices.map(|(word, choice)| (word, i32::from(choice)))), |volume| &mut volume.on_conflict)
        .default(0)
        .describe("If a folder that it follows changes a file that the app has written: `stop` the rollout, `keep` the app's version, or `replace` it [default: {}]");
    block
        .field("gitignore", list("a list of patterns, for example [/uploads/]", non_empty_text(NOT_BLANK)), |volume| {
            &mut volume.gitignore
        })
        .describe("Patterns as in `.gitignore`, of files that stay when a folder that it follows lacks them");
    block.field("tracked", boolean(), |volume| &mut volume.tracked).describe(
        "Git has the other files of a folder that it follows, so deleting one is no conflict [default: false]",
    );
    block.field("checkout", non_empty_text(NOT_BLANK), |volume| &mut volume.checkout).describe(
        "Names this copy of a folder that it follows. Deleting a file of `gitignore` from the same copy is a conflict",
    );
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
