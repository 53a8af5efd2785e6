//! The header of HAProxy's PROXY protocol, which tells a TCP server who its client is. The ingress writes version 2, and reads both versions.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::calls::callers::CallerIdentity;

const V1_SIGNATURE: &[u8] = b"PROXY ";
/// Includes the line end.
const V1_MAX_SIZE: usize = 107;

const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The version and the command.
const V2_LOCAL: u8 = 0x20;
const V2_PROXY: u8 = 0x21;
const TCP_IPV4: u8 = 0x11;
const TCP_IPV6: u8 = 0x21;
/// The first type that is reserved for applications. Its value is `TENANT/APP`.
const CALLER: u8 = 0xE0;

/// Largest header that is read. Senders are meant to stay within 536 bytes, but extensions such as certificates exceed that.
pub(crate) const MAX_PROXY_HEADER: usize = 4096;

pub(crate) fn header([client, server]: [SocketAddr; 2], caller: Option<&CallerIdentity>) -> Vec<u8> {
    let as_ipv6 = |address| match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    let (family, addresses) = match (client.ip().to_canonical(), server.ip().to_canonical()) {
        (IpAddr::V4(client), IpAddr::V4(server)) => (TCP_IPV4, [client.octets(), server.octets()].concat()),
        (client, server) => (TCP_IPV6, [as_ipv6(client).octets(), as_ipv6(server).octets()].concat()),
    };
    let with_length = |kind: u8, value: &[u8]| [&[kind][..], &(value.len() as u16).to_be_bytes(), value].concat();
    let name = caller.map(|caller| with_length(CALLER, format!("{}/{}", caller.tenant, caller.name).as_bytes()));
    let ports = [client.port(), server.port()].map(u16::to_be_bytes).concat();
    [V2_SIGNATURE, &[V2_PROXY], &with_length(family, &[addresses, ports, name.unwrap_or_default()].concat())].concat()
}

/// Whose connection a header announces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProxiedClient {
    /// The proxy's own, for example for a health check.
    Local,
    /// That of a client without a TCP address.
    Unknown,
    /// The client's address, and the one that it connected to.
    Tcp([SocketAddr; 2]),
}

/// What a connection starts with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionStart {
    /// More bytes are needed to tell.
    Incomplete,
    OtherProtocol,
    Invalid,
    Header {
        length: usize,
        client: ProxiedClient,
    },
}

pub(crate) fn parse(bytes: &[u8]) -> ConnectionStart {
    if bytes.starts_with(V2_SIGNATURE) {
        parse_v2(bytes)
    } else if bytes.starts_with(V1_SIGNATURE) {
        parse_v1(bytes)
    } else if V2_SIGNATURE.starts_with(bytes) || V1_SIGNATURE.starts_with(bytes) {
        ConnectionStart::Incomplete
    } else {
        ConnectionStart::OtherProtocol
    }
}

fn parse_v1(bytes: &[u8]) -> ConnectionStart {
    let Some(end) = memchr::memchr(b'\n', &bytes[..bytes.len().min(V1_MAX_SIZE)]) else {
        return if bytes.len() < V1_MAX_SIZE { ConnectionStart::Incomplete } else { ConnectionStart::Invalid };
    };
    let client = bytes[V1_SIGNATURE.len()..end].strip_suffix(b"\r").and_then(v1_client);
    client.map_or(ConnectionStart::Invalid, |client| ConnectionStart::Header { length: end + 1, client })
}

fn v1_client(line: &[u8]) -> Option<ProxiedClient> {
    let words: Vec<&str> = std::str::from_utf8(line).ok()?.split(' ').collect();
    let (family, client, server, client_port, server_port) = match words[..] {
        ["UNKNOWN", ..] if !line.contains(&b'\r') => return Some(ProxiedClient::Unknown),
        [family, client, server, client_port, server_port] => (family, client, server, client_port, server_port),
        _ => return None,
    };
    let address = |address: &str, port: &str| {
        let address = match family {
            "TCP4" => IpAddr::V4(address.parse().ok()?),
            "TCP6" => IpAddr::V6(address.parse().ok()?),
            _ => return None,
        };
        // The protocol allows neither a sign nor leading zeros.
        let port = port.parse::<u16>().ok().filter(|number| number.to_string() == port)?;
        Some(SocketAddr::new(address, port))
    };
    Some(ProxiedClient::Tcp([address(client, client_port)?, address(server, server_port)?]))
}

fn parse_v2(bytes: &[u8]) -> ConnectionStart {
    let Some((&[command, family, high, low], rest)) = bytes[V2_SIGNATURE.len()..].split_first_chunk() else {
        return ConnectionStart::Incomplete;
    };
    let content_length = usize::from(u16::from_be_bytes([high, low]));
    let length = bytes.len() - rest.len() + content_length;
    if !matches!(command, V2_LOCAL | V2_PROXY) || length > MAX_PROXY_HEADER {
        return ConnectionStart::Invalid;
    }
    let Some(content) = rest.get(..content_length) else { return ConnectionStart::Incomplete };
    let client = match (command, family) {
        (V2_LOCAL, _) => Some(ProxiedClient::Local),
        (_, TCP_IPV4) => v2_client::<4, Ipv4Addr>(content),
        (_, TCP_IPV6) => v2_client::<16, Ipv6Addr>(content),
        // The other families and transports that the protocol defines: unspecified, UDP and Unix sockets.
        _ if family >> 4 <= 3 && family & 0xF <= 2 => Some(ProxiedClient::Unknown),
        _ => None,
    };
    client.map_or(ConnectionStart::Invalid, |client| ConnectionStart::Header { length, client })
}

/// Ignores the extensions that follow the addresses, so that no sender can name a calling app.
fn v2_client<const SIZE: usize, A: From<[u8; SIZE]> + Into<IpAddr>>(content: &[u8]) -> Option<ProxiedClient> {
    let (client, rest) = content.split_first_chunk::<SIZE>()?;
    let (server, rest) = rest.split_first_chunk::<SIZE>()?;
    let (client_port, rest) = rest.split_first_chunk()?;
    let server_port = rest.first_chunk()?;
    let address =
        |octets: &[u8; SIZE], port: &[u8; 2]| SocketAddr::new(A::from(*octets).into(), u16::from_be_bytes(*port));
    Some(ProxiedClient::Tcp([address(client, client_port), address(server, server_port)]))
}
