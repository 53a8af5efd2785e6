//! Separates tests that run at the same time.

use std::fs::{File, OpenOptions, TryLockError};
use std::net::Ipv4Addr;
use std::sync::{Once, OnceLock};

use netlink_packet_core::{Emitable, NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{LinkFlags, LinkMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::Socket;
use nix::libc::NETLINK_ROUTE;
use nix::sched::{CloneFlags, unshare};

use crate::needs;

/// How many values [`machine_wide_number`] has.
pub const NUMBERS: u32 = 16;

/// The loopback link has this index in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// A host needs an address outside of 127.0.0.0/8 as the source of its connections to containers. This one is reserved for documentation.
const HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);

/// Moves the test into a new network namespace that has only the loopback link. Later calls do nothing.
///
/// Call it on the test's own thread. Threads and processes that it starts afterwards are in that namespace too. The namespace ends with the last
/// of them, together with its links, routes and firewall rules.
#[track_caller]
pub fn own_network() {
    static ENTERED: Once = Once::new();
    needs::root();
    ENTERED.call_once(|| {
        unshare(CloneFlags::CLONE_NEWNET).expect("root can create a network namespace");
        configure(loopback_up());
        configure(host_address());
    });
}

/// Returns the names of the links in the calling thread's network namespace. `/sys/class/net` shows those of the namespace that mounted it.
pub fn link_names() -> Vec<String> {
    let links = nix::net::if_::if_nameindex().expect("links can be listed");
    links.iter().map(|link| link.name().to_string_lossy().into_owned()).collect()
}

fn loopback_up() -> RouteNetlinkMessage {
    let mut link = LinkMessage::default();
    link.header.index = LOOPBACK_INDEX;
    link.header.flags = LinkFlags::Up;
    link.header.change_mask = LinkFlags::Up;
    RouteNetlinkMessage::SetLink(link)
}

fn host_address() -> RouteNetlinkMessage {
    let mut address = AddressMessage::default();
    address.header.family = AddressFamily::Inet;
    address.header.index = LOOPBACK_INDEX;
    address.header.prefix_len = 32;
    address.attributes.push(AddressAttribute::Local(HOST_ADDRESS.into()));
    RouteNetlinkMessage::NewAddress(address)
}

fn configure(change: RouteNetlinkMessage) {
    let mut request = NetlinkMessage::from(change);
    request.header.flags = NLM_F_REQUEST | NLM_F_ACK;
    let mut bytes = Vec::new();
    request.emit(&mut bytes).expect("the request can be encoded");
    let socket = Socket::new(NETLINK_ROUTE).expect("a netlink socket");
    socket.send(&bytes, 0).expect("the kernel takes the request");
    let (bytes, _) = socket.recv_from_full().expect("the kernel answers");
    let answer = NetlinkMessage::<RouteNetlinkMessage>::deserialize(&bytes).expect("a netlink message");
    assert!(matches!(&answer.payload, NetlinkPayload::Error(ack) if ack.is_ack()), "{request:?}: {answer:?}");
}

/// Returns a number below [`NUMBERS`] that no other running test has, for what no namespace separates, such as ranges of user ids. Waits while all
/// are taken.
pub fn machine_wide_number() -> u32 {
    static HELD: OnceLock<(u32, File)> = OnceLock::new();
    let (number, _) = HELD.get_or_init(|| {
        let first = std::process::id() % NUMBERS;
        let mut numbers = (first..first + NUMBERS).map(|number| number % NUMBERS);
        numbers.find_map(|number| Some((number, try_lock(number)?))).unwrap_or_else(|| {
            let file = lock_file(first);
            file.lock().expect("files can be locked");
            (first, file)
        })
    });
    *number
}

fn try_lock(number: u32) -> Option<File> {
    let file = lock_file(number);
    match file.try_lock() {
        Ok(()) => Some(file),
        Err(TryLockError::WouldBlock) => None,
        Err(TryLockError::Error(error)) => panic!("cannot lock {file:?}: {error}"),
    }
}

pub(crate) fn lock_file(name: impl std::fmt::Display) -> File {
    let path = std::env::temp_dir().join(format!("bellows-test-{name}.lock"));
    let file = OpenOptions::new().create(true).append(true).open(&path);
    file.unwrap_or_else(|error| panic!("cannot open {}: {error}", path.display()))
}
