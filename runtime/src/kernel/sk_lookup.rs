//! A BPF `sk_lookup` program (Linux 5.9) that gives all TCP connections and DNS questions for an address range to two sockets.
//!
//! It also gives them the questions to Docker's name server, and refuses connections to the ports in a second map.

use std::cell::Cell;
use std::ffi::CString;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use super::bpf::{AND, COPY, EXIT, JUMP_IF, LOAD_WORD, MOVE, bpf, bpf_open, instruction, load_program};

const MAP_CREATE: i32 = 0;
const MAP_UPDATE_ELEM: i32 = 2;
const MAP_DELETE_ELEM: i32 = 3;
const OBJ_PIN: i32 = 6;
const OBJ_GET: i32 = 7;
const OBJ_GET_INFO_BY_FD: i32 = 15;
const LINK_CREATE: i32 = 28;
const MAP_TYPE_HASH: u32 = 1;
const NO_PREALLOC: u32 = 1;
const MAP_TYPE_SOCKMAP: u32 = 15;
const PROG_TYPE_SK_LOOKUP: u32 = 30;
const ATTACH_SK_LOOKUP: u32 = 36;

/// Many configurations of nginx and HAProxy name this address.
pub const DOCKER_NAME_SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The kernel needs 16 bytes for each, also while the map is empty.
const MAX_REFUSED: u32 = 16_384;

/// Returns a map for [`set_refused`]. All programs of a node share one.
pub fn create_refused_map() -> io::Result<OwnedFd> {
    bpf_open(MAP_CREATE, &[MAP_TYPE_HASH, 8, 1, MAX_REFUSED, NO_PREALLOC])
}

/// Port 0 stands for all ports of the address.
pub fn set_refused(map: &OwnedFd, target: SocketAddrV4, is_refused: bool) -> io::Result<()> {
    let key = pair(u32::from(*target.ip()).to_be(), target.port().into());
    let value = 1_u8;
    match is_refused {
        true => bpf(MAP_UPDATE_ELEM, &[pair(number(map), 0), &raw const key as u64, &raw const value as u64]),
        false => bpf(MAP_DELETE_ELEM, &[pair(number(map), 0), &raw const key as u64]),
    }
    .map(drop)
}

/// Returns the map for [`set_sockets`], and the link that keeps the program attached.
pub fn attach(namespace: BorrowedFd<'_>, refused: &OwnedFd, first: u32, mask: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    // Type, size of a key, size of a value, entries.
    let map = bpf_open(MAP_CREATE, &[MAP_TYPE_SOCKMAP, 4, 8, 2])?;
    let program = load_program(
        PROG_TYPE_SK_LOOKUP,
        ATTACH_SK_LOOKUP,
        *b"bellows_calls\0\0\0",
        &program(number(&map), number(refused), first, mask),
    )?;
    Ok((map, bpf_open(LINK_CREATE, &[number(&program), number(&namespace), ATTACH_SK_LOOKUP])?))
}

/// Sets the TCP listener and the UDP socket. The kernel removes a socket from the map when it is closed.
pub fn set_sockets(map: &OwnedFd, sockets: [BorrowedFd<'_>; 2]) -> io::Result<()> {
    (0_u32..).zip(sockets).try_for_each(|(key, socket)| {
        let value = u64::from(number(&socket));
        bpf(MAP_UPDATE_ELEM, &[pair(number(map), 0), &raw const key as u64, &raw const value as u64]).map(drop)
    })
}

pub fn pin(link: &OwnedFd, path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_encoded_bytes())?;
    bpf(OBJ_PIN, &[path.as_ptr() as u64, pair(number(link), 0)]).map(drop)
}

pub fn open_pinned(path: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(path.as_os_str().as_encoded_bytes())?;
    bpf_open(OBJ_GET, &(path.as_ptr() as u64))
}

/// Returns a link's id and the inode of its network namespace, which is 0 after the namespace has ended.
pub fn id_and_namespace(link: &OwnedFd) -> io::Result<(u32, u32)> {
    // The start of `struct bpf_link_info`. The kernel writes to both values.
    let mut info = [0_u32; 6];
    bpf(OBJ_GET_INFO_BY_FD, &Cell::new([pair(number(link), size_of_val(&info) as u32), &raw mut info as u64]))?;
    Ok((info[1], info[4]))
}

fn number(fd: &impl AsRawFd) -> u32 {
    fd.as_raw_fd().cast_unsigned()
}

/// Two consecutive 32-bit fields of `union bpf_attr`.
fn pair(first: u32, second: u32) -> u64 {
    let (low, high) = if cfg!(target_endian = "little") { (first, second) } else { (second, first) };
    u64::from(high) << 32 | u64::from(low)
}

const COPY_64: u8 = 0xbf;
const JUMP: u8 = 0x05;
const JUMP_IF_32: u8 = 0x16;
const JUMP_IF_NOT_32: u8 = 0x56;
const STORE_WORD: u8 = 0x63;
const CALL: u8 = 0x85;

/// The offset of a jump counts from the next instruction.
fn program(sockets: u32, refused: u32, first: u32, mask: u32) -> Vec<u64> {
    let select_address = [
        instruction(COPY_64, 6, 1, 0, 0),
        instruction(LOAD_WORD, 8, 6, 40, 0), // local_ip4
        instruction(LOAD_WORD, 9, 6, 60, 0), // local_port
        instruction(COPY, 2, 8, 0, 0),
        instruction(AND, 2, 0, 0, mask.to_be()),
        instruction(JUMP_IF_32, 2, 0, 4, first.to_be()), // in the range: go on below
        instruction(JUMP_IF_NOT_32, 8, 0, 1, u32::from(DOCKER_NAME_SERVER).to_be()),
        instruction(JUMP_IF, 9, 0, 2, 53), // Docker's name server: go on below
        instruction(MOVE, 0, 0, 0, 1),     // pass
        instruction(EXIT, 0, 0, 0, 0),
    ];
    let refuse = [instruction(MOVE, 0, 0, 0, 0), instruction(EXIT, 0, 0, 0, 0)];
    let refuse_if_listed = [
        &[instruction(STORE_WORD, 10, 8, -8, 0), instruction(STORE_WORD, 10, 9, -4, 0)][..],
        &look_up(refused),
        &[instruction(JUMP_IF, 0, 0, 2, 0)],
        &refuse,
    ]
    .concat();
    // With the port, then with port 0. That is also the key of the listener.
    let tcp = [&refuse_if_listed[..], &[instruction(MOVE, 9, 0, 0, 0)], &refuse_if_listed].concat();
    let udp = [
        instruction(LOAD_WORD, 2, 6, 12, 0), // protocol
        instruction(JUMP_IF, 2, 0, 5, libc::IPPROTO_TCP as u32),
        instruction(JUMP_IF, 9, 0, 2, 53),
        refuse[0],
        refuse[1],
        instruction(MOVE, 9, 0, 0, 1), // the key of the UDP socket
        instruction(JUMP, 0, 0, tcp.len() as i16, 0),
    ];
    let assign = [
        instruction(JUMP_IF, 0, 0, 9, 0), // no socket: refuse
        instruction(COPY_64, 7, 0, 0, 0),
        instruction(COPY_64, 1, 6, 0, 0),
        instruction(COPY_64, 2, 7, 0, 0),
        instruction(MOVE, 3, 0, 0, 0),
        instruction(CALL, 0, 0, 0, 124), // bpf_sk_assign
        instruction(COPY_64, 1, 7, 0, 0),
        instruction(CALL, 0, 0, 0, 86), // bpf_sk_release
        instruction(MOVE, 0, 0, 0, 1),  // pass
        instruction(EXIT, 0, 0, 0, 0),
    ];
    [&select_address[..], &udp, &tcp, &[instruction(STORE_WORD, 10, 9, -8, 0)], &look_up(sockets), &assign, &refuse]
        .concat()
}

/// Looks up the key that lies 8 bytes below the top of the stack.
fn look_up(map: u32) -> [u64; 5] {
    const LOAD_64: u8 = 0x18;
    const ADD_64: u8 = 0x07;
    [
        instruction(LOAD_64, 1, 1, 0, map),
        0,
        instruction(COPY_64, 2, 10, 0, 0),
        instruction(ADD_64, 2, 0, 0, (-8_i32).cast_unsigned()),
        instruction(CALL, 0, 0, 0, 1), // bpf_map_lookup_elem
    ]
}
