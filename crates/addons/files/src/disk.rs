//! Serves the disks of a point to an appliance, each on an NBD socket of its own.
//!
//! A minute is like a disk after a power failure, so its journals must be replayed. Those writes go to an *overlay* in
//! memory, and never reach the point. They must not reach a drive either, because the volume may be encrypted.
//!
//! A file system can hide a failed read, for example by skipping a part of a directory. The first failure is therefore
//! recorded here, and fails the request whatever the appliance says.

use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use nbd::{Errno, Export, Op, Query, ReadPiece, RefusalKind, Refused, RequestId, Server};
use os::locked;
use proto::Payload;
use proto::limits::BLOCK;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The size of the overlays of one appliance together. The largest journal that mkfs.ext4 chooses has 1 GiB, but a replay
/// writes each block only once, and the kernel begins to empty a journal long before it is full.
pub const OVERLAY_BYTES_MAX: usize = 512 << 20;
/// The connection to the point is closed after this time without a request. A snapshot cannot be deleted while it is open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a read of the point. A backup may come over a slow link.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
const RECEIVE_BUFFER: usize = 64 << 10;
/// Begins the second sector of a disk with a GUID partition table (UEFI specification, section 5.3.2).
const GPT_SIGNATURE: &[u8] = b"EFI PART";

/// Where the contents of a disk come from.
#[derive(Clone)]
pub struct Source {
    pub uri: Uri,
    pub size: u64,
    /// Names the disk in messages.
    pub label: String,
}

/// The server of one disk. Dropping it ends its thread, once the appliance has disconnected.
pub struct Disk {
    contents: Arc<Mutex<Contents>>,
    is_closed: Arc<AtomicBool>,
    socket: PathBuf,
}

struct Contents {
    source: Source,
    client: Option<Client>,
    /// The blocks that the appliance has written, by their offsets.
    overlay: BTreeMap<u64, Vec<u8>>,
    overlay_blocks_max: usize,
    failure: Option<String>,
}

impl Disk {
    /// Starts to serve `source` at `socket`, to one client at a time.
    pub fn serve(source: Source, socket: &Path, overlay_bytes_max: usize) -> io::Result<Disk> {
        // The appliance may be another user. Only the daemon and the sandbox can reach the socket's directory.
        let listener = os::files::listen(socket, 0o666)?;
        let disk = Disk {
            contents: Arc::new(Mutex::new(Contents::new(source, overlay_bytes_max / BLOCK))),
            is_closed: Arc::default(),
            socket: socket.into(),
        };

        let contents = disk.contents.clone();
        let is_closed = disk.is_closed.clone();
        std::thread::Builder::new()
            .name("disk".into())
            .spawn(move || accept(&listener, &contents, &is_closed))?;
        Ok(disk)
    }

    /// Gives the disk the contents of another point with the same size, and forgets all writes and failures.
    pub fn replace(&self, source: Source) {
        let mut contents = locked(&self.contents);
        assert_eq!(source.size, contents.source.size);
        *contents = Contents::new(source, contents.overlay_blocks_max);
    }

    /// Returns the size of the sectors with which the guest has partitioned the disk.
    pub fn sector_size(&self) -> u32 {
        let mut contents = locked(&self.contents);
        let Ok(start) = contents.read(0, 2 * BLOCK) else { return 512 };
        let has_table_at =
            |offset: usize| start.get(offset..).is_some_and(|rest| rest.starts_with(GPT_SIGNATURE));
        if has_table_at(4096) && !has_table_at(512) { 4096 } else { 512 }
    }

    /// Returns why a request of the appliance has failed, if one has.
    pub fn failure(&self) -> Option<String> {
        locked(&self.contents).failure.clone()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
        // This wakes the thread. It fails only if that has ended already.
        let _ = UnixStream::connect(&self.socket);
    }
}

impl Contents {
    fn new(source: Source, overlay_blocks_max: usize) -> Contents {
        Contents { source, client: None, overlay: BTreeMap::new(), overlay_blocks_max, failure: None }
    }

    fn fail(&mut self, cause: &str) -> Errno {
        self.failure.get_or_insert_with(|| format!("disk {} {cause}", self.source.label));
        Errno::Io
    }

    /// Reads from the point itself. The result is shorter only at the end of the disk.
    fn read_source(&mut self, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        let len = len.min(usize::try_from(self.source.size - offset).unwrap_or(usize::MAX));
        let settings = Settings {
            request_timeout: READ_TIMEOUT,
            handshake_timeout: READ_TIMEOUT,
            ..Settings::default()
        };
        let client = self.client.take().map_or_else(|| Client::connect(&self.source.uri, settings), Ok);
        let read = client.and_then(|client| self.client.insert(client).read(offset, len));
        read.map_err(|error| {
            self.client = None;
            self.fail(&format!("cannot be read at byte {offset}: {error}"))
        })
    }

    fn read(&mut self, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        let mut data = self.read_source(offset, len)?;
        let end = offset + data.len() as u64;
        for (&block_offset, block) in self.overlay.range(offset - offset % BLOCK as u64..end) {
            copy_overlap(block, block_offset, &mut data, offset);
        }
        Ok(data)
    }

    /// Writes `len` bytes at `offset`. Without `data`, they are zeroes.
    fn write(&mut self, offset: u64, len: u64, data: Option<&[u8]>) -> Result<(), Errno> {
        let end = offset + len;
        for block_offset in (offset - offset % BLOCK as u64..end).step_by(BLOCK) {
            let is_whole = offset <= block_offset && block_offset + BLOCK as u64 <= end;
            let mut block = match self.overlay.remove(&block_offset) {
                Some(block) => block,
                None if self.overlay.len() >= self.overlay_blocks_max => {
                    return Err(self.fail("has a journal whose replay needs too much memory"));
                }
                None if is_whole => vec![0; BLOCK],
                None => self.read_source(block_offset, BLOCK)?,
            };

            match data {
                Some(data) => copy_overlap(data, offset, &mut block, block_offset),
                None => {
                    let range = overlap(offset..end, block_offset, block.len());
                    block[range].fill(0);
                }
            }
            self.overlay.insert(block_offset, block);
        }
        Ok(())
    }
}

/// Returns the indices of a buffer with `len` bytes from `offset` on that lie within `range`.
fn overlap(range: std::ops::Range<u64>, offset: u64, len: usize) -> std::ops::Range<usize> {
    let index =
        |position: u64| usize::try_from(position.saturating_sub(offset)).map_or(len, |index| index.min(len));
    index(range.start)..index(range.end)
}

/// Copies the bytes that two buffers have in common, given the offset of each on the disk.
fn copy_overlap(from: &[u8], from_offset: u64, to: &mut [u8], to_offset: u64) {
    let source = overlap(to_offset..to_offset + to.len() as u64, from_offset, from.len());
    let target = overlap(from_offset..from_offset + from.len() as u64, to_offset, to.len());
    to[target].copy_from_slice(&from[source]);
}

fn accept(listener: &UnixListener, contents: &Mutex<Contents>, is_closed: &AtomicBool) {
    while let Ok((stream, _)) = listener.accept()
        && !is_closed.load(Ordering::Relaxed)
    {
        // An error only means that the appliance has gone.
        let _ = serve_connection(stream, contents);
        locked(contents).client = None;
    }
}

fn serve_connection(mut stream: UnixStream, contents: &Mutex<Contents>) -> io::Result<()> {
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    let mut server = Server::new();
    let mut input = vec![0; RECEIVE_BUFFER];
    let mut unread = 0..0;
    let mut output = Vec::new();
    loop {
        // One request at a time bounds the memory, and leaves the drives' queues to the guests.
        loop {
            server.write_output(&mut output);
            stream.write_all(&output)?;
            output.clear();
            let Some(query) = server.poll() else { break };
            respond(&mut server, query, &mut locked(contents));
        }
        if server.finished().is_some() {
            return Ok(());
        }

        if unread.is_empty() {
            match stream.read(&mut input) {
                Ok(0) => return Ok(()),
                Ok(len) => unread = 0..len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => locked(contents).client = None,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        unread.start += server.receive(&input[unread.clone()]);
    }
}

fn respond(server: &mut Server, query: Query, contents: &mut Contents) {
    match query {
        Query::List => {
            let message = "this socket has one disk, under any name".into();
            server.respond_list(Err(Refused { kind: RefusalKind::Policy, message }));
        }
        // The name is ignored, so the appliance cannot ask for anything else.
        Query::Export { .. } => {
            server.respond_export(Ok(Export {
                size: contents.source.size,
                read_only: false,
                description: String::new(),
            }));
        }
        Query::Contexts { since, .. } => server.respond_contexts(Ok(vec![None; since.len()])),
        Query::Request { id, op } => {
            if let Err(errno) = execute(server, id, op, contents) {
                server.fail(id, errno, "the request has failed");
            }
        }
    }
}

fn execute(server: &mut Server, id: RequestId, op: Op, contents: &mut Contents) -> Result<(), Errno> {
    match op {
        Op::Read { offset, len } => {
            let payload = Payload::copy_of(&contents.read(offset, len as usize)?);
            server.read_done(id, [ReadPiece::Data { payload, skip: 0, len }]);
            return Ok(());
        }
        Op::Write { offset, len, data, .. } => {
            let padding = usize::try_from(offset % BLOCK as u64).expect("it is less than a block");
            contents.write(offset, len.into(), Some(&data.bytes()[padding..][..len as usize]))?;
        }
        Op::WriteZeroes { offset, len, .. } => contents.write(offset, len, None)?,
        // A discard is only a hint.
        Op::Flush | Op::Discard { .. } => {}
        // QEMU does not need a map to run a guest.
        Op::Map { .. } | Op::Changes { .. } | Op::MarkLost { .. } => return Err(Errno::Io),
    }
    server.done(id);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: usize = 16 * BLOCK;

    /// Returns a disk without a source, all of whose blocks have been overwritten with ones.
    fn point(socket: &Path) -> (Disk, Source) {
        let source =
            |socket: &Path| Source { uri: Uri::unix(socket, ""), size: SIZE as u64, label: "a".into() };
        let disk = Disk::serve(source(Path::new("/nonexistent")), socket, SIZE).unwrap();
        locked(&disk.contents).write(0, SIZE as u64, Some(&[1; SIZE])).unwrap();
        (disk, source(socket))
    }

    #[test]
    fn the_overlay_merges_partial_blocks() {
        let mut block = vec![1; BLOCK];
        copy_overlap(&[2; 1024], 3584, &mut block, 4096);
        copy_overlap(&[3; 1024], 7680, &mut block, 4096);
        assert_eq!(block, [vec![2; 512], vec![1; 3072], vec![3; 512]].concat());
    }

    #[test]
    fn a_failed_read_and_a_full_overlay_are_remembered_until_the_next_point() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, served) = point(&dir.path().join("socket"));
        let mut client = Client::connect(&served.uri, Settings::default()).unwrap();
        client.write(512, &[2; 512]).unwrap();
        assert_eq!(disk.failure(), None);
        assert_eq!(locked(&disk.contents).overlay[&0][511..513], [1, 2]);

        assert!(client.read(0, 512).is_err());
        assert!(disk.failure().unwrap().contains("cannot be read at byte 0"));

        disk.replace(served);
        assert_eq!(disk.failure(), None);
        locked(&disk.contents).overlay_blocks_max = 1;
        assert!(client.write(0, &[0; 2 * BLOCK]).is_err());
        assert!(disk.failure().unwrap().contains("too much memory"));
    }
}
