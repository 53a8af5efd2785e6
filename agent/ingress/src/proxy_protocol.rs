//! The header of HAProxy's PROXY protocol, version 2, which tells a TCP server who its client is.

use std::net::{IpAddr, SocketAddr};

use super::callers::CallerIdentity;

/// The signature, version 2, and the command PROXY.
const START: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21";
const TCP_IPV4: u8 = 0x11;
const TCP_IPV6: u8 = 0x21;
/// The first type that is reserved for applications. Its value is `TENANT/APP`.
const CALLER: u8 = 0xE0;

pub(super) fn header([client, server]: [SocketAddr; 2], caller: Option<&CallerIdentity>) -> Vec<u8> {
    let octets = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let with_length = |kind: u8, value: &[u8]| [&[kind][..], &(value.len() as u16).to_be_bytes(), value].concat();
    let name = caller.map(|caller| with_length(CALLER, format!("{}/{}", caller.tenant, caller.name).as_bytes()));
    let ports = [client.port(), server.port()].map(u16::to_be_bytes).concat();
    let family = if client.ip().to_canonical().is_ipv4() { TCP_IPV4 } else { TCP_IPV6 };
    [START, &with_length(family, &[octets(client), octets(server), ports, name.unwrap_or_default()].concat())].concat()
}
