//! The list `ports`.

use bellows_proto::types::port::Protocol;
use bellows_proto::types::{AppSpec, Port};

use super::block::{Field, Problems};
use super::block_format::BlockFormat;
use super::collections::long_list;
use super::scalars::{boolean, keyword, name, port_number};
use super::value_format::ValueFormat;
use super::yaml::YamlValue;

const DEFAULT_PROTOCOL: Protocol = Protocol::Http;

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    let ports = long_list("a list, for example [8080] or `- {name: web, port: 8080, protocol: http}`", port());
    app.field("ports", ports.check(report_duplicates), |app| &mut app.ports)
        .describe("Ports on which the app listens; a replica is ready when the first one accepts connections");
}

/// Keeps the ports, so that routes to them are not reported too.
fn report_duplicates(ports: Vec<Port>, field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Vec<Port>> {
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

fn port() -> ValueFormat<Port> {
    let mut block = BlockFormat::<Port>::new("a port's number or fields, for example 8080 or {name: web, port: 8080}");
    block.field("name", name(), |port| &mut port.name).describe("Name that routes can use");
    block
        .field("port", port_number(), |port| &mut port.port)
        .required("8080")
        .describe("Port on which the app listens in its replica");
    block
        .field("protocol", protocol(), |port| &mut port.protocol)
        .default(DEFAULT_PROTOCOL.into())
        .describe("Protocol of the port [default: {}]");
    block
        .field("proxy_protocol", boolean(), |port| &mut port.proxy_protocol)
        .describe("Whether TCP connections begin with a PROXY protocol v2 header [default: false]");
    let number = port_number()
        .convert(|port| Port { port, protocol: DEFAULT_PROTOCOL.into(), ..Port::default() }, |port| port.port);
    block
        .build()
        .named("PortFields", "A port")
        .or_short(|value| matches!(value, YamlValue::Plain(_)), number)
        .named("Port", "A port's number or its fields")
}

fn protocol() -> ValueFormat<i32> {
    keyword(&[("http", Protocol::Http.into()), ("http2", Protocol::Http2.into()), ("tcp", Protocol::Tcp.into())]).named(
        "Protocol",
        "`http` is HTTP/1.1, `http2` is HTTP/2 without TLS as used by gRPC servers, `tcp` is any other protocol",
    )
}
