//! Requests to the kernel over netlink.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};

use netlink_packet_core::{Emitable, NLM_F_ACK, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkMessagePayload};
use netlink_sys::{Socket, SocketAddr};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, recv, sockopt};

use super::NetError;

/// A netlink socket, bound to the network namespace it was opened in. Requests are numbered, so that late answers to an abandoned request are not taken for
/// answers to the next.
pub struct Netlink {
    socket: Socket,
    next_number: AtomicU32,
}

impl std::fmt::Debug for Netlink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Netlink")
    }
}

impl Netlink {
    pub fn open(protocol: i32) -> Result<Self, NetError> {
        let open = || {
            let socket = Socket::new(protocol)?;
            socket.connect(&SocketAddr::new(0, 0))?;
            Ok(Self { socket, next_number: AtomicU32::new(1) })
        };
        open().map_err(|source| NetError::Open { protocol, source })
    }

    /// Sends all messages in one packet and waits for the last one's acknowledgement. Returns the first error. The kernel reports errors unasked.
    pub fn request<T: NetlinkMessagePayload>(&self, messages: Vec<(T, u16)>) -> io::Result<()> {
        let mut packet = Vec::new();
        let count = messages.len() as u32;
        let first = self.reserve_numbers(count);
        for (number, (message, flags)) in (0..).zip(messages) {
            let ack = if number + 1 == count { NLM_F_ACK } else { 0 };
            let header = NetlinkHeader::new(flags | NLM_F_REQUEST | ack, first.wrapping_add(number), 0);
            NetlinkMessage::new(header, message.into()).emit(&mut packet).map_err(io::Error::other)?;
            packet.resize(packet.len().next_multiple_of(4), 0);
        }
        self.socket.send(&packet, 0)?;
        let mut result = Ok(());
        loop {
            let (answer, _) = self.socket.recv_from_full()?;
            let number = number_of(&answer);
            // Answers to earlier requests have an index beyond `count`.
            let index = number.wrapping_sub(first);
            if index < count {
                result = result.and(parse_acknowledgement(&answer));
            }
            if index.wrapping_add(1) == count {
                return result;
            }
        }
    }

    /// Returns the index of a link in this socket's namespace. An ioctl is ten times as fast as a netlink request, which returns all attributes.
    pub fn index_of(&self, link: &str) -> io::Result<u32> {
        Ok(rustix::net::netdevice::name_to_index(&self.socket, link)?)
    }

    pub fn name_of(&self, link: u32) -> io::Result<String> {
        Ok(rustix::net::netdevice::index_to_name(&self.socket, link)?)
    }

    /// Sends a request and returns its answer. Sets the sequence number of all messages in the packet.
    pub fn exchange(&self, packet: &[u8]) -> io::Result<Vec<u8>> {
        let number = self.reserve_numbers(1).to_ne_bytes();
        self.socket.send(&with_number(packet, number), 0)?;
        loop {
            let (answer, _) = self.socket.recv_from_full()?;
            if answer.get(NUMBER) == Some(&number) {
                return Ok(answer);
            }
        }
    }

    /// Sends a request and returns all messages of its answer.
    pub fn dump(&self, packet: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        const DONE: u16 = 3;
        let number = self.reserve_numbers(1).to_ne_bytes();
        self.socket.send(&with_number(packet, number), 0)?;
        let mut messages = Vec::new();
        let mut answer = vec![0; DUMP_BUFFER_BYTES];
        loop {
            let (length, sent) = retry_on_intr(|| recv(&self.socket, &mut answer[..], RecvFlags::TRUNC))?;
            if sent > length {
                return Err(Errno::MSGSIZE.into());
            }
            let mut rest = &answer[..length];
            while let Some(&[a, b, c, d, kind, kind_high, ..]) = rest.get(..NUMBER.end) {
                let length = (u32::from_ne_bytes([a, b, c, d]) as usize).clamp(NUMBER.end, rest.len());
                let (message, following) = rest.split_at(length);
                rest = following.get(length.next_multiple_of(4) - length..).unwrap_or_default();
                match u16::from_ne_bytes([kind, kind_high]) {
                    _ if message[NUMBER] != number => {}
                    DONE => return status_of(message).unwrap_or(Ok(())).map(|()| messages),
                    ERROR => parse_acknowledgement(message)?,
                    _ => messages.push(message.to_vec()),
                }
            }
        }
    }

    /// Sends a packet with one message that requests an acknowledgement, and waits for it.
    pub fn acknowledged(&self, packet: &[u8]) -> io::Result<()> {
        parse_acknowledgement(&self.exchange(packet)?)
    }

    /// Sends a request for one object, and returns the answer if the kernel has that object.
    pub fn get(&self, request: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let answer = self.exchange(request)?;
        match is_status(&answer).then(|| parse_acknowledgement(&answer)).transpose() {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            other => other.map(|_| Some(answer)),
        }
    }

    /// Sends netfilter messages in one packet. One of them must request an acknowledgement. Returns the first error, with the index of its message.
    /// An error of the whole batch has the index 0.
    ///
    /// The kernel has queued all answers when `send` returns. Waiting for the acknowledgement could take forever, because some errors end the batch.
    pub fn batch(&self, messages: &[Vec<u8>]) -> Result<(), (usize, io::Error)> {
        let first = self.reserve_numbers(messages.len() as u32);
        let numbered =
            (0..).zip(messages).map(|(index, one)| with_number(one, first.wrapping_add(index).to_ne_bytes()));
        self.send_large(&numbered.collect::<Vec<_>>().concat()).map_err(|error| (0, error))?;
        let mut first_error = None;
        let mut is_acknowledged = false;
        loop {
            // An error ends with a copy of its request, which is cut off.
            let mut answer = [0; STATUS.end];
            match recv(&self.socket, &mut answer[..], RecvFlags::DONTWAIT) {
                Ok(_) => {}
                // With many errors, the kernel drops the later ones.
                Err(Errno::NOBUFS | Errno::INTR) => continue,
                Err(Errno::AGAIN) => break,
                Err(errno) => return Err((0, errno.into())),
            }
            let index = number_of(&answer).wrapping_sub(first) as usize;
            match parse_acknowledgement(&answer) {
                _ if index >= messages.len() => {}
                Ok(()) => is_acknowledged = true,
                Err(error) => first_error = first_error.or(Some((index, error))),
            }
        }
        match first_error {
            None if is_acknowledged => Ok(()),
            None => Err((0, io::Error::other("the kernel did not acknowledge the request"))),
            Some(error) => Err(error),
        }
    }

    /// The kernel rejects a packet that is larger than the socket's buffer.
    fn send_large(&self, packet: &[u8]) -> io::Result<()> {
        match self.socket.send(packet, 0) {
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {
                // Only root of the initial user namespace may exceed net.core.wmem_max.
                sockopt::set_socket_send_buffer_size_force(&self.socket, packet.len())
                    .or_else(|_| sockopt::set_socket_send_buffer_size(&self.socket, packet.len()))?;
                self.socket.send(packet, 0).map(drop)
            }
            sent => sent.map(drop),
        }
    }

    fn reserve_numbers(&self, count: u32) -> u32 {
        self.next_number.fetch_add(count, Ordering::Relaxed)
    }
}

/// Encodes an attribute with its padding.
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len();
    let mut all = [&(length as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    all.resize(length.next_multiple_of(4), 0);
    all
}

fn parse_acknowledgement(message: &[u8]) -> io::Result<()> {
    status_of(message).filter(|_| is_status(message)).unwrap_or_else(|| Err(io::ErrorKind::InvalidData.into()))
}

fn is_status(message: &[u8]) -> bool {
    message.get(4..6) == Some(&ERROR.to_ne_bytes())
}

fn status_of(message: &[u8]) -> Option<io::Result<()>> {
    let code = i32::from_ne_bytes(message.get(STATUS)?.try_into().ok()?);
    Some(if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(-code)) })
}

fn number_of(message: &[u8]) -> u32 {
    message.get(NUMBER).map_or(u32::MAX, |b| u32::from_ne_bytes([b[0], b[1], b[2], b[3]]))
}

/// The kernel fills packets up to the size of the reader's buffer, but not beyond 32 KiB. It walks its list from the start for each packet.
const DUMP_BUFFER_BYTES: usize = 64 << 10;
/// Message type of both errors and acknowledgements (error 0).
const ERROR: u16 = 2;
/// Position of the sequence number in the header.
const NUMBER: std::ops::Range<usize> = 8..12;
/// Position of the negative error number in an acknowledgement, and in the last message of a dump.
const STATUS: std::ops::Range<usize> = 16..20;

/// Sets the sequence number of all messages in a packet.
fn with_number(packet: &[u8], number: [u8; 4]) -> Vec<u8> {
    let mut all = packet.to_vec();
    let mut rest = &mut all[..];
    while let Some(field) = rest.get_mut(NUMBER) {
        field.copy_from_slice(&number);
        let length = u32::from_ne_bytes([rest[0], rest[1], rest[2], rest[3]]) as usize;
        rest = rest.get_mut(length.next_multiple_of(4).max(NUMBER.end)..).unwrap_or_default();
    }
    all
}
