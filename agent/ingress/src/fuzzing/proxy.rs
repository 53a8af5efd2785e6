//! The PROXY protocol, compared with the crate `ppp`.

use std::net::SocketAddr;

use ppp::{HeaderResult, v1, v2};

use crate::connections::proxy_protocol;
use crate::connections::proxy_protocol::{ConnectionStart, MAX_PROXY_HEADER, ProxiedClient};

/// Takes the first bytes of a connection.
pub fn proxy_header(input: &[u8]) -> usize {
    let (length, client) = match proxy_protocol::parse(input) {
        ConnectionStart::Header { length, client } => (length, client),
        start => {
            assert!(start != ConnectionStart::Incomplete || input.len() < MAX_PROXY_HEADER, "it would wait for ever");
            // Version 1 is read more strictly than by `ppp`.
            let other = v2::Header::try_from(input).ok().filter(|header| header.len() <= MAX_PROXY_HEADER);
            assert!(other.is_none(), "{start:?}, but {other:?}");
            return 0;
        }
    };
    assert_eq!(proxy_protocol::parse(&input[..length]), ConnectionStart::Header { length, client });
    for part in 0..length {
        assert_eq!(proxy_protocol::parse(&input[..part]), ConnectionStart::Incomplete, "{part} bytes");
    }
    let ProxiedClient::Tcp(ends) = client else {
        let other = read_with_ppp(&input[..length]);
        assert!(other.is_none_or(|other| other == (length, None)), "{client:?}, but {other:?}");
        return other.into_iter().count();
    };
    assert_eq!(read_with_ppp(&input[..length]), Some((length, Some(ends))));
    let canonical = |ends: [SocketAddr; 2]| ends.map(|end| (end.ip().to_canonical(), end.port()));
    let written = read_with_ppp(&proxy_protocol::header(ends, None)).and_then(|(_, ends)| ends);
    assert_eq!(written.map(canonical), Some(canonical(ends)), "the header for the app");
    1
}

/// Returns the length of a valid header, and the TCP addresses that it announces.
fn read_with_ppp(bytes: &[u8]) -> Option<(usize, Option<[SocketAddr; 2]>)> {
    let v4 = |all: v1::IPv4| {
        [(all.source_address, all.source_port), (all.destination_address, all.destination_port)].map(SocketAddr::from)
    };
    let v6 = |all: v1::IPv6| {
        [(all.source_address, all.source_port), (all.destination_address, all.destination_port)].map(SocketAddr::from)
    };
    match HeaderResult::parse(bytes) {
        HeaderResult::V1(header) => header.ok().map(|header| match header.addresses {
            v1::Addresses::Tcp4(all) => (header.header.len(), Some(v4(all))),
            v1::Addresses::Tcp6(all) => (header.header.len(), Some(v6(all))),
            v1::Addresses::Unknown => (header.header.len(), None),
        }),
        HeaderResult::V2(header) => {
            header.ok().map(|header| match (header.command, header.protocol, header.addresses) {
                (v2::Command::Proxy, v2::Protocol::Stream, v2::Addresses::IPv4(all)) => (header.len(), Some(v4(all))),
                (v2::Command::Proxy, v2::Protocol::Stream, v2::Addresses::IPv6(all)) => (header.len(), Some(v6(all))),
                _ => (header.len(), None),
            })
        }
    }
}
