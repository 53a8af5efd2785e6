//! Messages with descriptors on a Unix stream socket. A frame has the length of its message, the number of its descriptors, and the message.

use std::io::{self, IoSlice, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, PoisonError};

use prost::Message;
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};

const HEADER_BYTES: usize = 8;
/// Twice what a leader may send to an agent.
const MAX_MESSAGE_BYTES: usize = 128 << 20;
const MAX_DESCRIPTORS: usize = crate::connections::ports::MAX_SOCKETS;

/// Several threads may send, and one may receive.
#[derive(Debug)]
pub struct MessageSocket {
    socket: UnixStream,
    sending: Mutex<()>,
}

#[derive(Debug)]
pub struct Received<M> {
    pub message: M,
    pub descriptors: Vec<OwnedFd>,
    /// This process could not open all descriptors, and has kept none.
    pub has_lost_descriptors: bool,
}

impl MessageSocket {
    pub fn new(socket: impl Into<UnixStream>) -> Self {
        Self { socket: socket.into(), sending: Mutex::new(()) }
    }

    pub fn socket(&self) -> &UnixStream {
        &self.socket
    }

    /// Closes the socket when it fails, because a part of the frame may have been sent.
    pub fn send(&self, message: &impl Message, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let length = message.encoded_len();
        if length > MAX_MESSAGE_BYTES || descriptors.len() > MAX_DESCRIPTORS {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the message is too large"));
        }
        let mut frame = Vec::with_capacity(HEADER_BYTES + length);
        frame.extend([length, descriptors.len()].into_iter().flat_map(|number| (number as u32).to_be_bytes()));
        message.encode(&mut frame)?;
        let _one_at_a_time = self.sending.lock().unwrap_or_else(PoisonError::into_inner);
        self.send_frame(&frame, descriptors).inspect_err(|_| self.close())
    }

    fn send_frame(&self, mut frame: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(descriptors));
        }
        while !frame.is_empty() {
            let send = || rustix::net::sendmsg(&self.socket, &[IoSlice::new(frame)], &mut control, SendFlags::NOSIGNAL);
            frame = &frame[retry_on_intr(send)?..];
            control.clear();
        }
        Ok(())
    }

    /// Returns `None` when the other side has closed the socket.
    pub fn receive<M: Message + Default>(&self) -> io::Result<Option<Received<M>>> {
        let mut header = [0; HEADER_BYTES];
        let (count, mut descriptors) = match self.receive_start(&mut header) {
            Ok((0, _)) => return Ok(None),
            // It has left messages unread.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            result => result?,
        };
        (&self.socket).read_exact(&mut header[count..])?;
        let header = u64::from_be_bytes(header);
        let length = (header >> 32) as usize;
        if length > MAX_MESSAGE_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a message has {length} bytes")));
        }
        let mut body = vec![0; length];
        (&self.socket).read_exact(&mut body)?;
        let has_lost_descriptors = descriptors.len() != header as u32 as usize;
        if has_lost_descriptors {
            tracing::error!("cannot receive sockets: this process has too many open files; raise its limit");
            descriptors.clear();
        }
        Ok(Some(Received { message: M::decode(&body[..])?, descriptors, has_lost_descriptors }))
    }

    /// The descriptors arrive with the first byte of their frame.
    fn receive_start(&self, header: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC;
        let receive = || rustix::net::recvmsg(&self.socket, &mut [IoSliceMut::new(header)], &mut control, flags);
        let count = retry_on_intr(receive)?.bytes;
        let rights = |message| if let RecvAncillaryMessage::ScmRights(fds) = message { Some(fds) } else { None };
        Ok((count, control.drain().filter_map(rights).flatten().collect()))
    }

    /// Wakes threads that send or receive.
    pub fn close(&self) {
        if let Err(error) = self.socket.shutdown(Shutdown::Both) {
            tracing::debug!(%error, "a socket between agent and ingress was closed already");
        }
    }
}

impl AsFd for MessageSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use bellows_proto::ingress::Certificate;

    use super::*;

    fn pair() -> (MessageSocket, MessageSocket) {
        let (one, other) = UnixStream::pair().expect("a pair of sockets");
        (MessageSocket::new(one), MessageSocket::new(other))
    }

    #[test]
    fn descriptors_stay_with_their_messages_whatever_their_size() {
        let (sender, receiver) = pair();
        let cases = [(0, 0), (0, 2), (5 << 20, 1), (10, 0), (10, MAX_DESCRIPTORS)];
        let send = std::thread::spawn(move || {
            for (bytes, count) in cases {
                let message = Certificate { chain: "x".repeat(bytes), ..Certificate::default() };
                sender.send(&message, &vec![std::io::stderr().as_fd(); count]).expect("sent");
            }
        });
        for case in cases {
            let received = receiver.receive::<Certificate>().expect("valid").expect("a message");
            assert_eq!((received.message.chain.len(), received.descriptors.len()), case);
        }
        send.join().expect("no panic");
        assert!(receiver.receive::<Certificate>().expect("a clean end").is_none());
    }

    #[test]
    fn an_oversized_frame_is_refused_at_once() {
        let (sender, receiver) = pair();
        sender.socket().write_all(&[0xff; HEADER_BYTES]).expect("sent");
        assert_eq!(receiver.receive::<Certificate>().expect_err("too large").kind(), io::ErrorKind::InvalidData);
    }
}
