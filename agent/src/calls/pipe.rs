//! Asynchronous access to one end of a pipe or a terminal.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use tokio::io::unix::AsyncFd;

/// Bytes read at a time, and so the largest data message.
const CHUNK_BYTES: usize = 16 << 10;

pub(crate) struct AsyncPipe(AsyncFd<OwnedFd>);

impl AsyncPipe {
    /// Sets the descriptor to non-blocking mode.
    pub(crate) fn new(fd: OwnedFd) -> io::Result<Self> {
        let flags = OFlag::from_bits_retain(fcntl(&fd, FcntlArg::F_GETFL)?);
        fcntl(&fd, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
        Ok(Self(registered(fd)?))
    }

    /// Returns an empty chunk at the end.
    pub(crate) async fn read(&self) -> io::Result<Vec<u8>> {
        loop {
            let mut ready = self.0.readable().await?;
            if let Ok(read) = ready.try_io(|fd| read(fd.get_ref())) {
                return read;
            }
        }
    }

    /// Returns an empty chunk if nothing can be read now, or at the end.
    pub(crate) fn read_now(&self) -> io::Result<Vec<u8>> {
        match read(self.0.get_ref()) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Vec::new()),
            other => other,
        }
    }

    pub(crate) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let mut ready = self.0.writable().await?;
            let write = |fd: &AsyncFd<OwnedFd>| Ok(nix::unistd::write(fd.get_ref(), bytes)?);
            if let Ok(written) = ready.try_io(write) {
                bytes = bytes.get(written?..).unwrap_or_default();
            }
        }
        Ok(())
    }
}

#[allow(
    deprecated,
    reason = "the replacement is unsafe; this descriptor lives as long as the registration that owns it"
)]
pub(crate) fn registered<T: AsRawFd>(fd: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::new(fd)
}

/// Reads one chunk. A terminal returns EIO once no process has it open, which is its end.
fn read(fd: &impl AsFd) -> io::Result<Vec<u8>> {
    let mut chunk = vec![0; CHUNK_BYTES];
    match nix::unistd::read(fd, &mut chunk) {
        Ok(length) => chunk.truncate(length),
        Err(Errno::EIO) => chunk.clear(),
        Err(errno) => return Err(errno.into()),
    }
    Ok(chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn more_than_a_pipe_holds_is_transferred() {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let (reader, writer) =
            (AsyncPipe::new(reader.into()).expect("a reader"), AsyncPipe::new(writer.into()).expect("a writer"));
        assert_eq!(reader.read_now().expect("readable"), b"");
        let sent = vec![b'x'; 1 << 20];
        let bytes = sent.clone();
        let write = tokio::spawn(async move { writer.write_all(&bytes).await });
        let mut received = Vec::new();
        loop {
            match reader.read().await.expect("readable") {
                chunk if chunk.is_empty() => break,
                chunk => received.extend(chunk),
            }
        }
        assert_eq!(received, sent);
        write.await.expect("no panic").expect("written");
    }
}
