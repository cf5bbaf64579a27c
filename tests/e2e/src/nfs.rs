//! Just enough of an NFS 4.1 client to send the requests that a kernel never would, and to use one file on a machine
//! whose kernel has no NFS (RFC 5531 and RFC 8881).

use anyhow::{Context, Result, ensure};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(180);
/// Enough for 1 MiB of data.
const MESSAGE_BYTES_MAX: u32 = (1 << 20) + 4096;
const LAST_FRAGMENT: u32 = 1 << 31;
const OP_CLOSE: u32 = 4;
const OP_GETFH: u32 = 10;
const OP_LOOKUP: u32 = 15;
const OP_LOOKUPP: u32 = 16;
const OP_OPEN: u32 = 18;
const OP_PUTFH: u32 = 22;
const OP_PUTROOTFH: u32 = 24;
const OP_READ: u32 = 25;
const OP_SETATTR: u32 = 34;
const OP_WRITE: u32 = 38;
const OP_EXCHANGE_ID: u32 = 42;
const OP_CREATE_SESSION: u32 = 43;
const OP_SEQUENCE: u32 = 53;
const OP_RECLAIM_COMPLETE: u32 = 58;
/// The special state ID that stands for the one from the previous operation.
const CURRENT_STATE: [u32; 4] = [1, 0, 0, 0];
const FILE_SYNC: u32 = 2;
/// The length of the result of SEQUENCE, which precedes all others.
const SEQUENCE_BYTES: usize = 44;

/// The status with which the server has refused an operation. For example, 5 is an I/O error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refused(pub u32);

impl std::fmt::Display for Refused {
    fn fmt(&self, formatter: &mut std::fmt::Formatter) -> std::fmt::Result {
        write!(formatter, "the NFS server has responded with status {}", self.0)
    }
}

impl std::error::Error for Refused {}

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_be_bytes()).collect()
}

fn opaque(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).expect("names and handles are short");
    let mut encoded = [&length.to_be_bytes(), bytes].concat();
    encoded.resize(encoded.len().next_multiple_of(4), 0);
    encoded
}

/// Calls a procedure of NFS 4 as root. Returns the reply's `accept_stat` and its results.
fn call(mut stream: &TcpStream, procedure: u32, arguments: &[u8]) -> Result<(u32, Vec<u8>)> {
    let header = words(&[7, 0, 2, 100_003, 4, procedure, 1, 20, 0, 0, 0, 0, 0, 0, 0]);
    let mark = LAST_FRAGMENT | u32::try_from(header.len() + arguments.len())?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&[&mark.to_be_bytes(), &header[..], arguments].concat())?;
    let mut head = [[0; 4]; 7];
    stream.read_exact(head.as_flattened_mut())?;
    let [mark, reply @ .., status] = head.map(u32::from_be_bytes);
    ensure!(reply == [7, 1, 0, 0, 0], "unexpected reply {head:?}");
    let mut results = vec![0; (mark & !LAST_FRAGMENT).checked_sub(24).context("short reply")?.try_into()?];
    stream.read_exact(&mut results)?;
    Ok((status, results))
}

/// Calls the procedure NULL, and returns the reply's `accept_stat`, which is 0 for success.
pub fn call_null(stream: &TcpStream) -> Result<u32> {
    Ok(call(stream, 0, &[])?.0)
}

/// Returns the results of the operations. Fails with [`Refused`] if one of them has failed.
fn compound(stream: &TcpStream, operations: &[Vec<u8>]) -> Result<Vec<u8>> {
    let arguments = [words(&[0, 1, operations.len().try_into()?]), operations.concat()].concat();
    let (status, results) = call(stream, 1, &arguments)?;
    ensure!(status == 0, "the call has failed with status {status}");
    // The status, an empty tag and the number of results come first.
    let status = u32::from_be_bytes(*results.first_chunk().context("short reply")?);
    ensure!(status == 0, Refused(status));
    Ok(results[12..].to_vec())
}

/// Returns the variable-length value at the start of `results`.
fn first_opaque(results: &[u8]) -> Result<Vec<u8>> {
    let (length, value) = results.split_first_chunk().context("short reply")?;
    Ok(value.get(..u32::from_be_bytes(*length).try_into()?).context("short reply")?.to_vec())
}

/// A session with one slot.
pub struct Session {
    stream: TcpStream,
    id: Vec<u8>,
    sequence: u32,
}

impl Session {
    /// Creates a session for a new client.
    pub fn create(stream: TcpStream) -> Result<Session> {
        Session::create_after_boot(stream, 1)
    }

    /// Like [`Session::create`]. If `boot` is a new number, the server drops all state of the clients with this name.
    pub fn create_after_boot(stream: TcpStream, boot: u32) -> Result<Session> {
        let exchange = [words(&[OP_EXCHANGE_ID, 0, boot]), opaque(b"test"), words(&[0, 0, 0])].concat();
        let client = compound(&stream, &[exchange]).context("EXCHANGE_ID has failed")?;
        let channel = words(&[0, MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX, 4096, 16, 1, 0]);
        // The ID of the client and its sequence number follow the operation and its status.
        let create = [&words(&[OP_CREATE_SESSION]), &client[8..20], &[0; 4], &channel, &channel];
        let create = [create.concat(), words(&[1 << 30, 1, 0])].concat();
        let session = compound(&stream, &[create]).context("CREATE_SESSION has failed")?;
        Ok(Session { stream, id: session[8..24].to_vec(), sequence: 0 })
    }

    /// Returns a session that has the same ID and uses another connection, as an attacker who has guessed the ID would.
    #[must_use]
    pub fn impersonate(&self, stream: TcpStream) -> Session {
        Session { stream, id: self.id.clone(), sequence: self.sequence }
    }

    /// Like [`compound`], within the session.
    fn execute(&mut self, operations: &[Vec<u8>]) -> Result<Vec<u8>> {
        self.sequence += 1;
        let sequence = [words(&[OP_SEQUENCE]), self.id.clone(), words(&[self.sequence, 0, 0, 0])].concat();
        Ok(compound(&self.stream, &[&[sequence], operations].concat())?.split_off(SEQUENCE_BYTES))
    }

    /// Follows a path, which may contain `..`, from a file handle or else from the export. Returns the handle at its end,
    /// or `None` if the server refuses a step.
    pub fn look_up(&mut self, start: Option<&[u8]>, path: &[&str]) -> Result<Option<Vec<u8>>> {
        let mut operations = vec![match start {
            Some(handle) => [words(&[OP_PUTFH]), opaque(handle)].concat(),
            None => words(&[OP_PUTROOTFH]),
        }];
        operations.extend(path.iter().map(|name| match *name {
            ".." => words(&[OP_LOOKUPP]),
            name => [words(&[OP_LOOKUP]), opaque(name.as_bytes())].concat(),
        }));
        operations.push(words(&[OP_GETFH]));
        match self.execute(&operations) {
            Err(error) if error.is::<Refused>() => Ok(None),
            // Each of these results begins with 8 bytes, and only the last one has more.
            results => first_opaque(&results?[8 * operations.len()..]).map(Some),
        }
    }

    /// Tells the server that this client has no locks to reclaim. Until then, it cannot open a file.
    pub fn complete_reclaim(&mut self) -> Result<()> {
        self.execute(&[words(&[OP_RECLAIM_COMPLETE, 0])]).map(drop)
    }

    /// Durably writes at most 1 MiB to a file at the top of the export, which it creates if necessary.
    pub fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> Result<()> {
        // Writing, with no access denied to others, by the owner `test` of this client.
        let owner = [words(&[OP_OPEN, 0, 2, 0, 0, 0]), opaque(b"test")].concat();
        // An unchecked creation with the mode 666, by name.
        let open = [owner, words(&[1, 0, 2, 0, 1 << 1, 4, 0o666, 0]), opaque(name.as_bytes())].concat();
        let write = [words(&[OP_WRITE]), words(&CURRENT_STATE), offset.to_be_bytes().into()].concat();
        let write = [write, words(&[FILE_SYNC]), opaque(data)].concat();
        let close = [words(&[OP_CLOSE, 0]), words(&CURRENT_STATE)].concat();
        self.execute(&[words(&[OP_PUTROOTFH]), open, write, close]).map(drop)
    }

    /// Truncates a file at the top of the export. Unlike Linux, this looks the file up in the same call.
    pub fn truncate(&mut self, name: &str) -> Result<()> {
        let look_up = [words(&[OP_LOOKUP]), opaque(name.as_bytes())].concat();
        let set_size = words(&[OP_SETATTR, 0, 0, 0, 0, 1, 1 << 4, 8, 0, 0]);
        self.execute(&[words(&[OP_PUTROOTFH]), look_up, set_size]).map(drop)
    }

    /// Reads at most 1 MiB from a file at the top of the export.
    pub fn read(&mut self, name: &str, offset: u64, length: u32) -> Result<Vec<u8>> {
        let look_up = [words(&[OP_LOOKUP]), opaque(name.as_bytes())].concat();
        let read = [words(&[OP_READ, 0, 0, 0, 0]), offset.to_be_bytes().into(), words(&[length])].concat();
        // The data follows three results of 8 bytes, and the flag for the end of the file.
        first_opaque(&self.execute(&[words(&[OP_PUTROOTFH]), look_up, read])?[28..])
    }
}
