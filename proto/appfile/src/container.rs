//! `user`, `workdir`, `hostname`, `read_only`, `init`, `shm_size`, `ulimits` and `sysctls`.

use std::collections::BTreeMap;

use bellows_proto::types::{ContainerOptions, Ulimit};
use bellows_runtime::{ResourceLimit, is_container_sysctl};

use super::block::{Block, Field, Problems, join};
use super::limits;
use super::scalars::{boolean, check_count, map_value, non_empty_text, size, text};
use super::yaml::{YamlValue, shorten};

/// Stands for "no limit", as in `docker run --ulimit`.
const UNLIMITED: &str = "-1";
/// The largest number that every JSON parser reads exactly.
const MAX_ULIMIT: u64 = (1 << 53) - 1;

/// Returns `None` when the file sets none of these fields.
pub fn container_options(block: &mut Block<'_>, problems: &mut Problems<'_>) -> Option<ContainerOptions> {
    let options = ContainerOptions {
        user: block.optional("user", problems, user).unwrap_or_default(),
        working_dir: block.optional("workdir", problems, absolute_path).unwrap_or_default(),
        hostname: block.optional("hostname", problems, hostname).unwrap_or_default(),
        read_only: block.optional("read_only", problems, boolean).unwrap_or(false),
        no_init: !block.optional("init", problems, boolean).unwrap_or(true),
        shm_bytes: block.optional("shm_size", problems, size(&limits::SHM_BYTES)).unwrap_or(0),
        ulimits: block.optional("ulimits", problems, ulimits).unwrap_or_default(),
        sysctls: block.optional("sysctls", problems, sysctls).unwrap_or_default(),
    };
    (options != ContainerOptions::default()).then_some(options)
}

pub fn user(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let user = text(field, problems)?;
    let valid_part = |part: &str| !part.is_empty() && !part.contains(|c: char| c.is_whitespace() || c == ':');
    let (name, group) = user.split_once(':').map_or((user.as_str(), None), |(name, group)| (name, Some(group)));
    if valid_part(name) && group.is_none_or(valid_part) {
        return Some(user);
    }
    field.reject(problems, format!("\"{}\" is not a user; use for example www-data, 1000 or 1000:1000", shorten(&user)))
}

fn absolute_path(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let path = non_empty_text(field, problems)?;
    if path.starts_with('/') {
        return Some(path);
    }
    field.reject(problems, format!("\"{}\" is not an absolute path, for example /srv", shorten(&path)))
}

fn hostname(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let name = non_empty_text(field, problems)?;
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-');
    if (1..=63).contains(&name.len()) && name.bytes().all(allowed) {
        return Some(name);
    }
    let name = shorten(&name);
    field.reject(problems, format!("\"{name}\" is not a host name; use 1 to 63 letters, digits, dashes and dots"))
}

fn ulimits(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Vec<Ulimit>> {
    let mut block = Block::open(field, "names and limits, for example `nofile: 65536`", problems)?;
    let mut ulimits = Vec::new();
    for name in ResourceLimit::names() {
        let limits = block.optional(name, problems, soft_and_hard);
        ulimits.extend(limits.map(|(soft, hard)| Ulimit { name: name.to_owned(), soft, hard }));
    }
    block.finish(problems);
    Some(ulimits)
}

fn soft_and_hard(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<(u64, u64)> {
    if !matches!(field.node.value, YamlValue::Map(_)) {
        return ulimit(field, problems).map(|limit| (limit, limit));
    }
    let mut block = Block::open(field, "a number", problems)?;
    let soft = block.required("soft", "1024", problems, ulimit);
    let hard = block.required("hard", "65536", problems, ulimit);
    block.finish(problems);
    match (soft?, hard?) {
        (soft, hard) if soft > hard => field.reject(problems, "soft is more than hard"),
        limits => Some(limits),
    }
}

fn ulimit(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<u64> {
    let limit = match &field.node.value {
        YamlValue::Plain(text) if text == UNLIMITED => Some(u64::MAX),
        YamlValue::Plain(text) => text.replace('_', "").parse().ok().filter(|limit| *limit <= MAX_ULIMIT),
        _ => None,
    };
    limit.or_else(|| field.expected(problems, "a whole number, or -1 for no limit"))
}

fn sysctls(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<BTreeMap<String, String>> {
    let YamlValue::Map(entries) = &field.node.value else {
        return field.expected(problems, "names and values, for example `net.core.somaxconn: 1024`");
    };
    check_count(field, entries.len(), problems)?;
    let mut sysctls = BTreeMap::new();
    for (key, value) in entries {
        let key = Field { node: key, path: field.path.clone() };
        let Some(name) = text(&key, problems) else { continue };
        if !is_container_sysctl(&name) {
            let name = shorten(&name);
            let known = "net.*, kernel.shm*, kernel.msg*, kernel.sem and fs.mqueue.*";
            key.reject::<()>(problems, format!("\"{name}\" cannot be set for an app; only {known} can"));
        }
        let value = Field { node: value, path: join(&field.path, &name) };
        if let Some(text) = map_value(&value, problems) {
            sysctls.insert(name, text);
        }
    }
    Some(sysctls)
}

#[allow(dead_code, reason = "only the derived schema is used")]
pub mod schema {
    use std::collections::BTreeMap;

    use bellows_runtime::ResourceLimit;
    use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

    use super::super::schema::ScalarSchema;

    /// A user of the image by name or id, with an optional group after a colon
    #[derive(JsonSchema)]
    #[schemars(untagged)]
    pub enum UserSchema {
        Text(#[schemars(regex(pattern = r"^[^\s:]+(:[^\s:]+)?$"))] String),
        Number(f64),
        Boolean(bool),
    }

    /// Resource limits of the processes, by their names
    pub struct UlimitSchema;

    impl JsonSchema for UlimitSchema {
        fn schema_name() -> std::borrow::Cow<'static, str> {
            "Ulimits".into()
        }
        fn json_schema(generator: &mut SchemaGenerator) -> Schema {
            let limit = generator.subschema_for::<Ulimit>();
            let properties: BTreeMap<_, _> = ResourceLimit::names().map(|name| (name, limit.clone())).collect();
            json_schema!({
                "description": "Resource limits of the processes, by their names",
                "type": "object", "properties": properties, "additionalProperties": false
            })
        }
    }

    /// One number for both limits, or each limit; -1 means no limit
    #[derive(JsonSchema)]
    #[schemars(untagged)]
    enum Ulimit {
        Both(#[schemars(range(min = -1, max = super::MAX_ULIMIT))] i64),
        Each(EachLimit),
    }

    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    struct EachLimit {
        /// Limit that applies; a process can raise it up to `hard`
        #[schemars(range(min = -1, max = super::MAX_ULIMIT))]
        soft: i64,
        /// Highest value for `soft`
        #[schemars(range(min = -1, max = super::MAX_ULIMIT))]
        hard: i64,
    }

    /// Kernel settings of the app's own network and IPC namespace
    pub struct SysctlSchema;

    impl JsonSchema for SysctlSchema {
        fn schema_name() -> std::borrow::Cow<'static, str> {
            "Sysctls".into()
        }
        fn json_schema(generator: &mut SchemaGenerator) -> Schema {
            json_schema!({
                "description": "Kernel settings of the app's own network and IPC namespace",
                "type": "object", "maxProperties": 1_024,
                "propertyNames": {"pattern": r"^((net|fs\.mqueue)(\.[^./]+)+|kernel\.sem|kernel\.(shm|msg)[^./]*(\.[^./]+)*)$"},
                "additionalProperties": generator.subschema_for::<ScalarSchema>()
            })
        }
    }
}
