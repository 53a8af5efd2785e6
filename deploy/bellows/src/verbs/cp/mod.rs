//! `bellows cp`.

mod archive;

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use bellows_proto::operator::copy_request::Body;
use bellows_proto::operator::{CopyBegin, CopyRequest, CopyResponse};
use bellows_proto::types::input::Part;
use bellows_proto::types::{Copy, End, Input};
use bellows_types::ReplicaId;
use clap::Args;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::exec::replica;
use crate::connection::{self, Connection};
use crate::failure::Failure;
use crate::globals::Globals;

const AFTER: &str = "\
Examples:
  bellows cp config.yaml web:/etc/app/            into a folder of the app's first ready replica
  bellows cp ./site 1-2-57:/srv/site              a folder, under this name; into /srv/site/ if that exists
  bellows cp ./site/. web:/srv/site               the contents of a folder
  bellows cp 1-2-57:/var/log/app.log .            out of a replica
  bellows cp 1-2-57:/srv/site ./backup

Files keep their modes, and links stay links. Files copied into a replica belong to the app's user and count towards \
`resources.scratch`. The destination changes only when the whole copy has arrived. For a local file with a colon in its name, \
write ./a:b.";

/// Messages queued for the network.
const MAX_QUEUED: usize = 16;
/// How long to wait for the reason when the other side has stopped reading.
const ERROR_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes of one message. The controller rejects larger ones.
const CHUNK_BYTES: usize = 32 << 10;

/// Copy files and folders into or out of a running replica
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct CpArgs {
    /// Source: a local path or REPLICA|APP:PATH
    #[arg(value_name = "SRC")]
    from: String,
    /// Destination: a local path or REPLICA|APP:PATH
    #[arg(value_name = "DST")]
    to: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum CopyPath {
    Local(PathBuf),
    InReplica { subject: String, path: String },
}

impl CopyPath {
    /// Parses `SUBJECT:PATH`, where the subject is a replica id or an app name. Everything else is a local path.
    pub(super) fn parse(text: &str) -> Self {
        let is_subject =
            |subject: &str| subject.parse::<ReplicaId>().is_ok() || bellows_types::app::bounds::is_name(subject);
        match text.split_once(':') {
            Some((subject, path)) if is_subject(subject) => {
                let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
                Self::InReplica { subject: subject.to_owned(), path }
            }
            _ => Self::Local(text.into()),
        }
    }
}

pub async fn run(arguments: CpArgs, globals: &Globals) -> Result<(), Failure> {
    // As with cp, `FOLDER/.` means what is in the folder.
    let is_contents = arguments.from == "." || arguments.from.trim_end_matches('/').ends_with("/.");
    match (CopyPath::parse(&arguments.from), CopyPath::parse(&arguments.to)) {
        (CopyPath::Local(from), CopyPath::InReplica { subject, path }) => {
            archive::check_source(&from)?;
            let copy = match is_contents {
                true => Copy { path: format!("{}/.", path.trim_end_matches('/')), into: true, folder: false },
                false => Copy { path: without_trailing_slash(&path), into: true, folder: path.ends_with('/') },
            };
            let (sender, responses) = start(&subject, copy, globals).await?;
            upload(from, sender, responses).await
        }
        (CopyPath::InReplica { subject, path }, CopyPath::Local(to)) => {
            let destination = archive::Destination::new(&to)?;
            let destination = if is_contents { destination.for_contents() } else { destination };
            read_archive(&subject, &path, globals, move |archive| destination.unpack(archive)).await
        }
        (CopyPath::Local(_), CopyPath::Local(_)) => {
            Err(Failure::usage("both paths are local; write one of them as REPLICA:/PATH or APP:/PATH"))
        }
        (CopyPath::InReplica { .. }, CopyPath::InReplica { .. }) => {
            Err(Failure::usage("both paths are in replicas; copy to a local path first"))
        }
    }
}

/// Passes a file or folder of a replica to `read` as a tar archive.
pub(super) async fn read_archive<T: Send + 'static>(
    subject: &str,
    path: &str,
    globals: &Globals,
    read: impl FnOnce(ChunkReader) -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let copy = Copy { path: without_trailing_slash(path), into: false, folder: false };
    // Dropping the sender would end the request.
    let (_sender, responses) = start(subject, copy, globals).await?;
    download(read, responses).await
}

fn without_trailing_slash(path: &str) -> String {
    let trimmed = path.trim_end_matches('/');
    if trimmed.is_empty() { "/".to_owned() } else { trimmed.to_owned() }
}

type RequestSender = mpsc::Sender<CopyRequest>;

async fn start(
    subject: &str,
    copy: Copy,
    globals: &Globals,
) -> Result<(RequestSender, Streaming<CopyResponse>), Failure> {
    let mut connection = Connection::open(globals)?;
    let replica = replica(&mut connection, subject, globals).await?;
    let (sender, requests) = mpsc::channel(MAX_QUEUED);
    let begin = CopyBegin { replica: Some(replica), copy: Some(copy) };
    sender
        .try_send(CopyRequest { body: Some(Body::Begin(begin)) })
        .map_err(|_| Failure::failed("cannot send the request"))?;
    let responses = connection.call_once(async |client| client.copy(ReceiverStream::new(requests)).await).await?;
    Ok((sender, responses))
}

async fn upload(from: PathBuf, sender: RequestSender, mut responses: Streaming<CopyResponse>) -> Result<(), Failure> {
    let writer = ChunkWriter { sender, chunk: Vec::new() };
    let mut packing = tokio::task::spawn_blocking(move || archive::pack(&from, writer));
    let completed = async {
        while let Some(_empty) = responses.message().await.map_err(|status| connection::failure(&status))? {}
        Ok::<_, Failure>(())
    };
    tokio::pin!(completed);
    let packed = tokio::select! {
        completed = &mut completed => return completed,
        packed = &mut packing => packed.map_err(|_| Failure::failed("the thread that reads the files panicked"))?,
    };
    match packed {
        Ok(()) => completed.await,
        // Sending usually fails because the request was rejected: return that reason.
        Err(failure) => {
            Err(tokio::time::timeout(ERROR_TIMEOUT, completed).await.ok().and_then(Result::err).unwrap_or(failure))
        }
    }
}

async fn download<T: Send + 'static>(
    read: impl FnOnce(ChunkReader) -> Result<T, Failure> + Send + 'static,
    mut responses: Streaming<CopyResponse>,
) -> Result<T, Failure> {
    let (chunks, receiver) = mpsc::channel(MAX_QUEUED);
    let reader = ChunkReader { chunks: receiver, chunk: Vec::new(), position: 0 };
    let unpacking = tokio::task::spawn_blocking(move || read(reader));
    let receiving = async {
        while let Some(CopyResponse { data }) =
            responses.message().await.map_err(|status| connection::failure(&status))?
        {
            if chunks.send(Ok(data)).await.is_err() {
                break; // Unpacking failed and returns the reason.
            }
        }
        Ok::<_, Failure>(())
    };
    let received = receiving.await;
    if received.is_err() {
        // Without this error, the incomplete archive would look complete.
        let error = io::Error::new(io::ErrorKind::ConnectionAborted, "the connection was lost");
        let _ = chunks.send(Err(error)).await;
    }
    drop(chunks);
    let unpacked = unpacking.await.map_err(|_| Failure::failed("the thread that writes the files panicked"))?;
    received.and(unpacked)
}

/// Splits an archive into messages.
struct ChunkWriter {
    sender: RequestSender,
    chunk: Vec<u8>,
}

impl ChunkWriter {
    fn send(&self, part: Part) -> io::Result<()> {
        let request = CopyRequest { body: Some(Body::Input(Input { part: Some(part) })) };
        self.sender.blocking_send(request).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Marks the archive as complete.
    fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        self.send(Part::End(End {}))
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..length]);
        if self.chunk.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::take(&mut self.chunk);
        self.send(Part::Data(chunk))
    }
}

/// Joins messages into one stream.
pub(super) struct ChunkReader {
    chunks: mpsc::Receiver<io::Result<Vec<u8>>>,
    chunk: Vec<u8>,
    position: usize,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.position == self.chunk.len() {
            match self.chunks.blocking_recv() {
                Some(chunk) => (self.chunk, self.position) = (chunk?, 0),
                None => return Ok(0),
            }
        }
        let length = buffer.len().min(self.chunk.len() - self.position);
        buffer[..length].copy_from_slice(&self.chunk[self.position..self.position + length]);
        self.position += length;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_paths_and_paths_in_replicas_are_distinguished() {
        let inside =
            |subject: &str, path: &str| CopyPath::InReplica { subject: subject.to_owned(), path: path.to_owned() };
        assert_eq!(CopyPath::parse("web:/srv"), inside("web", "/srv"));
        assert_eq!(CopyPath::parse("1-2-57:srv/x"), inside("1-2-57", "/srv/x"));
        for local in ["./web:/srv", "/a:b", "a", "A:b", "../x"] {
            assert_eq!(CopyPath::parse(local), CopyPath::Local(local.into()));
        }
        assert_eq!((&without_trailing_slash("/srv//")[..], &without_trailing_slash("/")[..]), ("/srv", "/"));
    }
}
