//! The file in which the cluster's metadata is backed up.
//!
//! The file consists of:
//!
//! 1. one line of JSON ([`Header`]),
//! 2. metad's state exactly as metad sent it,
//! 3. the length of the state (8 bytes) and the CRC-32C of the line and the state (4 bytes), both little-endian.

use grpc::v1::BackupHead;
use grpc::v1::backup_part::Part;
use serde::{Deserialize, Serialize};
use std::io::{self, Write};

/// The version of the format.
pub const FORMAT_VERSION: u32 = 1;

/// The first line of a backup file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Header {
    /// The format version. The key also identifies the file type.
    pub blockd_backup: u32,
    /// The cluster ID in hexadecimal.
    pub cluster: String,
    /// The cluster's name.
    pub name: String,
    /// The time of the backup in milliseconds since the Unix epoch.
    pub taken_ms: u64,
    /// The index of the last Raft log entry that the state includes.
    pub applied: u64,
}

/// Turns the parts that metad sends into a backup file.
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    header: Option<Header>,
    state_length: u64,
    state_crc: u32,
    file_crc: u32,
}

impl<W: Write> Writer<W> {
    /// Returns a writer that expects the head of a backup.
    pub fn new(out: W) -> Writer<W> {
        Writer { out, header: None, state_length: 0, state_crc: 0, file_crc: 0 }
    }

    /// Writes the next part. After the last one, it flushes the output and returns the header.
    ///
    /// # Errors
    ///
    /// Fails with [`io::ErrorKind::InvalidData`] if the parts are out of order or do not match metad's checksum, and
    /// otherwise if the output fails.
    pub fn put(&mut self, part: Part) -> io::Result<Option<Header>> {
        match (part, self.header.is_some()) {
            (Part::Head(BackupHead { cluster, name, taken_ms, applied }), false) => {
                let cluster = hex::encode(cluster);
                let header = Header { blockd_backup: FORMAT_VERSION, cluster, name, taken_ms, applied };
                self.write((serde_json::to_string(&header)? + "\n").as_bytes())?;
                self.header = Some(header);
                Ok(None)
            }
            (Part::Chunk(chunk), true) => {
                self.state_length += chunk.len() as u64;
                self.state_crc = crc32c::crc32c_append(self.state_crc, &chunk);
                self.write(&chunk).map(|()| None)
            }
            (Part::Tail(tail), true) if tail.length == self.state_length && tail.crc32c == self.state_crc => {
                self.out.write_all(&self.state_length.to_le_bytes())?;
                self.out.write_all(&self.file_crc.to_le_bytes())?;
                self.out.flush()?;
                Ok(self.header.clone())
            }
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the data was corrupted in transit")),
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file_crc = crc32c::crc32c_append(self.file_crc, bytes);
        self.out.write_all(bytes)
    }
}
