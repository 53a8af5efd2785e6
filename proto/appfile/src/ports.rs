//! The list `ports`.

use bellows_proto::types::Port;
use bellows_proto::types::port::Protocol;

use super::block::{Block, Field, Problems};
use super::scalars::{boolean, integer_32, keyword, list, name};
use super::yaml::YamlValue;
use super::{defaults, limits};

const PROTOCOLS: &[(&str, Protocol)] = &[("http", Protocol::Http), ("http2", Protocol::Http2), ("tcp", Protocol::Tcp)];

pub fn ports(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Vec<Port>> {
    let expected = "a list, for example [8080] or `- {name: web, port: 8080, protocol: http}`";
    let ports = list(expected, port)(field, problems)?;
    for (index, port) in ports.iter().enumerate() {
        let earlier = &ports[..index];
        if earlier.iter().any(|other| other.port == port.port) {
            field.reject::<()>(problems, format!("port {} occurs twice", port.port));
        }
        if !port.name.is_empty() && earlier.iter().any(|other| other.name == port.name) {
            field.reject::<()>(problems, format!("two ports have the name \"{}\"", port.name));
        }
    }
    Some(ports)
}

/// Reads a port's number or its fields.
fn port(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Port> {
    if matches!(field.node.value, YamlValue::Plain(_)) {
        let port = integer_32(&limits::PORT)(field, problems)?;
        return Some(Port { name: String::new(), port, protocol: defaults::PROTOCOL.into(), proxy_protocol: false });
    }
    let expected = "a port's number or fields, for example 8080 or {name: web, port: 8080}";
    let mut block = Block::open(field, expected, problems)?;
    let name = block.optional("name", problems, name).unwrap_or_default();
    let port = block.required("port", "8080", problems, integer_32(&limits::PORT));
    let protocol = block
        .optional("protocol", problems, |field, problems| keyword(field, PROTOCOLS, problems))
        .unwrap_or(defaults::PROTOCOL);
    let proxy_protocol = block.optional("proxy_protocol", problems, boolean).unwrap_or(false);
    block.finish(problems);
    Some(Port { name, port: port?, protocol: protocol.into(), proxy_protocol })
}

#[allow(dead_code, reason = "only the derived schema is used")]
pub mod schema {
    use schemars::JsonSchema;

    use super::super::schema::{NAME, Optional};

    /// A port's number or its fields
    #[derive(JsonSchema)]
    #[schemars(untagged)]
    #[schemars(rename = "Port")]
    pub enum PortSchema {
        Number(#[schemars(range(min = 1, max = 65_535))] u16),
        Fields(PortFields),
    }

    /// A port
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    pub struct PortFields {
        /// Name that routes can use
        #[schemars(regex(pattern = NAME))]
        #[schemars(default)]
        name: Optional<String>,
        /// Port on which the app listens in its replica
        #[schemars(range(min = 1, max = 65_535))]
        port: u16,
        /// Protocol of the port [default: http]
        #[schemars(default)]
        protocol: Optional<Protocol>,
        /// Whether TCP connections begin with a PROXY protocol v2 header [default: false]
        #[schemars(default)]
        proxy_protocol: Optional<bool>,
    }

    /// `http` is HTTP/1.1, `http2` is HTTP/2 without TLS as used by gRPC servers, `tcp` is any other protocol
    #[derive(JsonSchema)]
    #[schemars(rename_all = "snake_case")]
    enum Protocol {
        Http,
        Http2,
        Tcp,
    }
}
