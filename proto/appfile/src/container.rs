//! The options of a replica's container, such as `user`, `hostname` and `ulimits`.

use std::collections::BTreeMap;

use bellows_linux::is_container_sysctl;
use bellows_proto::types::{AppSpec, ContainerOptions, Ulimit};
use bellows_types::app::bounds;
use bellows_types::app::container::{STOP_SIGNALS, is_host_address};
use bellows_types::app::names::is_alias;
use serde_json::json;

use super::block_format::BlockFormat;
use super::collections::{MAX_ITEMS, TextMap};
use super::print;
use super::scalars::{boolean, keyword, non_empty_text, scalar_schema, size, text};
use super::value_format::ValueFormat;
use super::yaml::{YamlValue, shorten};

pub const PRINT_ORDER: &str = "user workdir hostname extra_hosts read_only init shm_size ulimits sysctls";
const ULIMITS: &str = "Resource limits of the processes, by their names";
const SYSCTLS: &str = "Kernel settings of the app's own network and IPC namespace";

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    app.field("user", user(), |app| &mut options(app).user).describe("User that runs the app [default: the image's]");
    app.field("workdir", absolute_path(), |app| &mut options(app).working_dir)
        .describe("Working directory [default: the image's]");
    app.field("hostname", hostname(), |app| &mut options(app).hostname)
        .describe("Host name of all replicas [default: the id of each replica]");
    app.field("extra_hosts", extra_hosts(), |app| &mut options(app).extra_hosts)
        .describe("Entries of /etc/hosts: an IP address for each name, or `self` for the replica's own");
    app.field("stop_signal", keyword(&STOP_SIGNALS.map(|name| (name, name.to_owned()))), |app| {
        &mut options(app).stop_signal
    })
    .describe("Signal that asks the app to exit [default: the image's, or TERM]");
    app.field("read_only", boolean(), |app| &mut options(app).read_only)
        .describe("Makes the file system read-only, except /dev/shm [default: false]");
    app.field("init", boolean().convert(|init| !init, |no_init| !no_init), |app| &mut options(app).no_init)
        .describe("Whether an init of Bellows is process 1; `false` makes it the app [default: true]");
    app.field("shm_size", size(bounds::SHM_BYTES, "64Mi"), |app| &mut options(app).shm_bytes).describe(
        "Size of /dev/shm, which counts as memory [default: `resources.scratch`, or 64Mi if that is on disk]",
    );
    app.field("ulimits", ulimits(), |app| &mut options(app).ulimits).describe(ULIMITS);
    app.field("sysctls", sysctls(), |app| &mut options(app).sysctls).describe(SYSCTLS);
    app.rule(|app, _, _| app.container = app.container.take().filter(|all| *all != ContainerOptions::default()));
}

fn options(app: &mut AppSpec) -> &mut ContainerOptions {
    app.container.get_or_insert_default()
}

pub fn user() -> ValueFormat<String> {
    let is_user = |user: &str| {
        user.splitn(2, ':').all(|part| !part.is_empty() && !part.contains(|c: char| c.is_whitespace() || c == ':'))
    };
    text(r"^[^\s:]+(:[^\s:]+)?$")
        .only(is_user, "is not a user; use for example www-data, 1000 or 1000:1000")
        .map_schema(scalar_schema)
        .named("UserSchema", "A user of the image by name or id, with an optional group after a colon")
}

fn absolute_path() -> ValueFormat<String> {
    non_empty_text("^/").only(|path| path.starts_with('/'), "is not an absolute path, for example /srv")
}

fn hostname() -> ValueFormat<String> {
    let is_hostname = |name: &str| {
        name.len() <= 63 && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-'))
    };
    non_empty_text("^[A-Za-z0-9.-]{1,63}$")
        .only(is_hostname, "is not a host name; use 1 to 63 letters, digits, dashes and dots")
}

fn ulimits() -> ValueFormat<Vec<Ulimit>> {
    let mut block = BlockFormat::<Vec<Ulimit>>::new("names and limits, for example `nofile: 65536`");
    for (name, _) in bellows_linux::ULIMITS {
        let get = move |all: &Vec<Ulimit>| all.iter().find(|limit| limit.name == name).cloned();
        let set = move |all: &mut Vec<Ulimit>, limit| all.push(Ulimit { name: name.to_owned(), ..limit });
        block.mapped_field(name, ulimit(), get, set).describe("");
    }
    // Clients of the API can set any names in any order. The printed file shows them as they are stored.
    let one = ulimit();
    let as_stored = move |all: &Vec<Ulimit>, _| {
        print::block(print::ONE_LINE, all.iter().map(|limit| (&limit.name, one.print(limit))))
    };
    block.build().map_printed(as_stored).named("Ulimits", ULIMITS)
}

/// Leaves the name empty.
fn ulimit() -> ValueFormat<Ulimit> {
    let mut block = BlockFormat::<Ulimit>::new("a number");
    block
        .field("soft", ulimit_value(), |limit| &mut limit.soft)
        .required("1024")
        .describe("Limit that applies; a process can raise it up to `hard`");
    block.field("hard", ulimit_value(), |limit| &mut limit.hard).required("65536").describe("Highest value for `soft`");
    let each = block.build().named("EachLimit", "").check(|limit, field, problems| match limit.soft > limit.hard {
        true => field.reject(problems, "soft is more than hard"),
        false => Some(limit),
    });
    let both =
        ulimit_value().convert(|both| Ulimit { soft: both, hard: both, ..Ulimit::default() }, |limit| limit.soft);
    each.or_short(|value| !matches!(value, YamlValue::Map(_)), both)
        .named("Ulimit", "One number for both limits, or each limit; -1 means no limit")
}

/// As in `docker run --ulimit`, -1 stands for no limit. It is stored as `u64::MAX`.
fn ulimit_value() -> ValueFormat<u64> {
    /// The largest number that every JSON parser reads exactly.
    const MAX: u64 = (1 << 53) - 1;
    ValueFormat::new(
        |field, problems| {
            let limit = match &field.node.value {
                YamlValue::Plain(text) if text == "-1" => Some(u64::MAX),
                YamlValue::Plain(text) => text.replace('_', "").parse().ok().filter(|limit| *limit <= MAX),
                _ => None,
            };
            limit.or_else(|| field.expected(problems, "a whole number, or -1 for no limit"))
        },
        |limit| limit.cast_signed().to_string(),
        json!({ "type": "integer", "format": "int64", "minimum": -1, "maximum": MAX }),
    )
}

fn extra_hosts() -> ValueFormat<BTreeMap<String, String>> {
    let map = TextMap {
        expected: "names and addresses, for example `mail: 192.0.2.1`",
        check_name: |name| (!is_alias(name)).then(|| format!("\"{}\" is not a host name in lower case", shorten(name))),
        limits_length: false,
    };
    let address =
        json!({ "type": "string", "pattern": r"^(self|[0-9]+(\.[0-9]+){3}|[0-9a-fA-F]*(:[0-9a-fA-F.]*){2,8})$" });
    map.sorted().check(|hosts, field, problems| match hosts.values().find(|address| !is_host_address(address)) {
Some(address) => field.reject(problems, format!("\"{}\" is neither an IP address nor `self`", shorten(address))),
None => Some(hosts),
}).with_schema(json!({ "maxProperties": MAX_ITEMS, "propertyNames": { "pattern": super::ports::ALIAS_PATTERN }, "additionalProperties": address }))
}

fn sysctls() -> ValueFormat<BTreeMap<String, String>> {
    const KNOWN: &str = "net.*, kernel.shm*, kernel.msg*, kernel.sem and fs.mqueue.*";
    const PATTERN: &str = r"^((net|fs\.mqueue)(\.[^./]+)+|kernel\.sem|kernel\.(shm|msg)[^./]*(\.[^./]+)*)$";
    let map = TextMap {
        expected: "names and values, for example `net.core.somaxconn: 1024`",
        check_name: |name| {
            (!is_container_sysctl(name))
                .then(|| format!("\"{}\" cannot be set for an app; only {KNOWN} can", shorten(name)))
        },
        limits_length: false,
    };
    map.sorted()
        .with_schema(json!({ "maxProperties": MAX_ITEMS, "propertyNames": { "pattern": PATTERN } }))
        .named("Sysctls", SYSCTLS)
}
