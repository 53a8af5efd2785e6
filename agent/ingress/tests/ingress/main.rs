//! Tests of the ingress with real sockets. Its replicas are servers on loopback addresses, so the tests need no root.

#[macro_use]
extern crate bellows_testkit;

mod body_limit;
mod clients;
mod ends;
mod faults;
mod http1;
mod http10;
mod http2;
mod links;
mod proxies;
mod rfc;
mod sessions;
mod smuggling;
mod standby;
mod support;
mod tcp;
mod tls;

bellows_testkit::main!();
