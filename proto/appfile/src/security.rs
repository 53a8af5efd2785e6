//! `allow`, `egress` and the block `security`. Capabilities and system calls have the kernel's names in lower case.

use bellows_proto::types::{AppSpec, Confinement, EgressRule};
use bellows_runtime::names;
use bellows_types::app::access::{is_caller, parse_range};

use super::block::{Block, Field, Problems, closest};
use super::limits;
use super::scalars::{boolean, integer_32, list, non_empty_text};
use super::yaml::{YamlValue, shorten};

pub fn security(block: &mut Block<'_>, spec: &mut AppSpec, problems: &mut Problems<'_>) {
    (spec.egress, spec.egress_to) = block.optional("egress", problems, egress).unwrap_or_default();
    spec.allow = block.optional("allow", problems, list("a list, for example [shop/api]", caller)).unwrap_or_default();
    spec.security = block.optional("security", problems, confinement);
}

fn caller(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    Some(non_empty_text(field, problems)?)
        .filter(|text| is_caller(text))
        .or_else(|| field.expected(problems, "TENANT/APP or TENANT/*"))
}

fn egress(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<(bool, Vec<EgressRule>)> {
    match field.node.value {
        YamlValue::Plain(_) => Some((boolean(field, problems)?, Vec::new())),
        _ => Some((false, list("true or false, or a list of destinations", egress_rule)(field, problems)?)),
    }
}

fn egress_rule(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<EgressRule> {
    let mut block = Block::open(field, "fields, for example {to: 192.0.2.0/24, ports: [443]}", problems)?;
    let to = block.required("to", "192.0.2.0/24", problems, |field, problems| {
        Some(non_empty_text(field, problems)?)
            .filter(|to| parse_range(to).is_some())
            .or_else(|| field.expected(problems, "an IPv4 address or range, for example 192.0.2.0/24"))
    });
    let ports = block
        .optional("ports", problems, list("a list, for example [443]", integer_32(&limits::PORT)))
        .unwrap_or_default();
    block.finish(problems);
    Some(EgressRule { to: to?, ports })
}

fn confinement(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Confinement> {
    let mut block = Block::open(field, "fields, for example {drop_capabilities: [net_raw]}", problems)?;
    let mut read = |name, expected, known: Vec<&str>, kind| {
        let item = |field: &Field<'_>, problems: &mut Problems<'_>| one_of(field, &known, kind, problems);
        block.optional(name, problems, list(expected, item)).unwrap_or_default()
    };
    let confinement = Confinement {
        drop_capabilities: read(
            "drop_capabilities",
            "a list, for example [net_raw]",
            names::capabilities().collect(),
            "a capability that replicas have",
        ),
        deny_calls: read(
            "deny_calls",
            "a list of system calls, for example [ptrace]",
            names::syscalls().collect(),
            "a system call that can be denied",
        ),
        add_capabilities: read(
            "add_capabilities",
            "a list, for example [sys_ptrace]",
            names::grantable_capabilities().collect(),
            "a capability that can be added",
        ),
        add_calls: read(
            "add_calls",
            "a list, for example [io_uring_setup]",
            names::grantable_syscalls().collect(),
            "a system call that can be added",
        ),
    };
    block.finish(problems);
    Some(confinement)
}

fn one_of(field: &Field<'_>, known: &[&str], kind: &str, problems: &mut Problems<'_>) -> Option<String> {
    let name = non_empty_text(field, problems)?;
    if known.contains(&name.as_str()) {
        return Some(name);
    }
    let suggestion = closest(&name, known).map_or(String::new(), |known| format!("; did you mean \"{known}\"?"));
    field.reject(problems, format!("\"{}\" is not {kind}{suggestion}", shorten(&name)))
}

#[allow(dead_code, reason = "only the derived schema is used")]
pub mod schema {
    use bellows_runtime::names;
    use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

    use super::super::schema::Optional;

    /// Capabilities and system calls to remove from replicas or to add
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    #[schemars(rename = "Security")]
    pub struct SecuritySchema {
        /// Capabilities to remove
        #[schemars(default)]
        drop_capabilities: Optional<Vec<Capability>>,
        /// System calls to deny; they fail with EPERM
        #[schemars(default)]
        deny_calls: Optional<Vec<SystemCall>>,
        /// Capabilities to add; the controller must allow them with --allow-capability
        #[schemars(default)]
        add_capabilities: Optional<Vec<AdditionalCapability>>,
        /// System calls to allow; the controller must allow them with --allow-call
        #[schemars(default)]
        add_calls: Optional<Vec<AdditionalSystemCall>>,
    }

    /// TENANT/APP, or `*` as the app for all of the tenant
    #[derive(JsonSchema)]
    #[schemars(rename = "Caller")]
    pub struct CallerSchema(#[schemars(regex(pattern = r"^[a-z0-9][a-z0-9-]*/([a-z0-9][a-z0-9-]*|\*)$"))] String);

    /// All destinations, none, or a list
    #[derive(JsonSchema)]
    #[schemars(untagged, rename = "Egress")]
    pub enum EgressSchema {
        All(bool),
        Some(Vec<DestinationSchema>),
    }

    /// Addresses outside the cluster
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields, rename = "Destination")]
    pub struct DestinationSchema {
        /// IPv4 address or range
        #[schemars(regex(pattern = r"^([0-9]{1,3}\.){3}[0-9]{1,3}(/[0-9]{1,2})?$"))]
        to: String,
        /// TCP and UDP ports [default: all traffic]
        #[schemars(default)]
        ports: Optional<Vec<std::num::NonZeroU16>>,
    }

    /// Defines a schema that accepts the names of an iterator.
    macro_rules! name_schema {
        ($name:ident, $names:path, $description:literal) => {
            struct $name;

            impl JsonSchema for $name {
                fn schema_name() -> std::borrow::Cow<'static, str> {
                    stringify!($name).into()
                }
                fn json_schema(_: &mut SchemaGenerator) -> Schema {
                    let names: Vec<&str> = $names().collect();
                    json_schema!({ "description": $description, "type": "string", "enum": names })
                }
            }
        };
    }

    name_schema!(Capability, names::capabilities, "A capability that replicas have");
    name_schema!(SystemCall, names::syscalls, "A system call that can be denied");
    name_schema!(AdditionalCapability, names::grantable_capabilities, "A capability that can be added");
    name_schema!(AdditionalSystemCall, names::grantable_syscalls, "A system call that can be added");
}
