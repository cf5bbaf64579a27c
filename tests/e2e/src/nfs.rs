//! Just enough of an NFS 4.1 client to send the requests that a kernel never would (RFC 5531 and RFC 8881).

use anyhow::{Context, Result, ensure};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(180);
const LAST_FRAGMENT: u32 = 1 << 31;
const OP_GETFH: u32 = 10;
const OP_LOOKUP: u32 = 15;
const OP_LOOKUPP: u32 = 16;
const OP_PUTFH: u32 = 22;
const OP_PUTROOTFH: u32 = 24;
const OP_EXCHANGE_ID: u32 = 42;
const OP_CREATE_SESSION: u32 = 43;
const OP_SEQUENCE: u32 = 53;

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

/// Returns the results of the operations, or `None` if one has failed.
fn compound(stream: &TcpStream, operations: &[Vec<u8>]) -> Result<Option<Vec<u8>>> {
    let arguments = [words(&[0, 1, operations.len().try_into()?]), operations.concat()].concat();
    let (status, results) = call(stream, 1, &arguments)?;
    ensure!(status == 0, "the call has failed with status {status}");
    // The status, an empty tag and the number of results come first.
    Ok(results.starts_with(&[0; 4]).then(|| results[12..].to_vec()))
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
        let exchange = [words(&[OP_EXCHANGE_ID, 0, 1]), opaque(b"test"), words(&[0, 0, 0])].concat();
        let client = compound(&stream, &[exchange])?.context("EXCHANGE_ID has failed")?;
        let channel = words(&[0, 8192, 8192, 4096, 16, 1, 0]);
        // The ID of the client and its sequence number follow the operation and its status.
        let create = [&words(&[OP_CREATE_SESSION]), &client[8..20], &[0; 4], &channel, &channel];
        let create = [create.concat(), words(&[1 << 30, 1, 0])].concat();
        let session = compound(&stream, &[create])?.context("CREATE_SESSION has failed")?;
        Ok(Session { stream, id: session[8..24].to_vec(), sequence: 0 })
    }

    /// Follows a path, which may contain `..`, from a file handle or else from the export. Returns the handle at its end,
    /// or `None` if the server refuses a step.
    pub fn look_up(&mut self, start: Option<&[u8]>, path: &[&str]) -> Result<Option<Vec<u8>>> {
        self.sequence += 1;
        let mut operations =
            vec![[words(&[OP_SEQUENCE]), self.id.clone(), words(&[self.sequence, 0, 0, 0])].concat()];
        operations.push(match start {
            Some(handle) => [words(&[OP_PUTFH]), opaque(handle)].concat(),
            None => words(&[OP_PUTROOTFH]),
        });
        operations.extend(path.iter().map(|name| match *name {
            ".." => words(&[OP_LOOKUPP]),
            name => [words(&[OP_LOOKUP]), opaque(name.as_bytes())].concat(),
        }));
        operations.push(words(&[OP_GETFH]));
        let Some(results) = compound(&self.stream, &operations)? else { return Ok(None) };
        // Each result has 8 bytes, and that of SEQUENCE another 36.
        let (length, handle) =
            results[8 * operations.len() + 36..].split_first_chunk().context("no handle")?;
        Ok(Some(handle[..u32::from_be_bytes(*length).try_into()?].to_vec()))
    }
}
