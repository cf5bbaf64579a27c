//! The encoding of ONC RPC on a stream: records (RFC 5531, section 11) and XDR values (RFC 4506).

use std::io;
use std::ops::Range;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The bit of a fragment's header that ends a record.
pub(crate) const LAST_FRAGMENT: u32 = 1 << 31;
/// The length of a fragment's header in bytes.
pub(crate) const MARK_BYTES: usize = 4;
/// The longest call that the gate accepts. Clients send at most 1 MiB of data in a request.
pub(crate) const CALL_BYTES_MAX: usize = (1 << 20) + (64 << 10);
/// The longest reply that the gate accepts. One call may contain several reads.
pub(crate) const REPLY_BYTES_MAX: usize = 2 * CALL_BYTES_MAX;

/// Replaces the contents of `record` by the next record of a stream, as a single fragment with its header.
///
/// # Errors
///
/// Fails with `UnexpectedEof` at the end of the stream, and with `InvalidData` if the record is longer than `bytes_max`.
pub(crate) async fn read_record(
    from: &mut (impl AsyncRead + Unpin),
    record: &mut Vec<u8>,
    bytes_max: usize,
) -> io::Result<()> {
    record.clear();
    record.extend_from_slice(&[0; MARK_BYTES]);
    loop {
        let mark = from.read_u32().await?;
        let len = mark & !LAST_FRAGMENT;
        let end = record.len() + len as usize;
        if end > bytes_max {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "an RPC record is too long"));
        }

        record.reserve(len as usize);
        (&mut *from).take(len.into()).read_to_end(record).await?;
        if record.len() < end {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if mark & LAST_FRAGMENT != 0 {
            break;
        }
    }

    let len = u32::try_from(record.len() - MARK_BYTES).expect("the length is bounded");
    record[..MARK_BYTES].copy_from_slice(&(LAST_FRAGMENT | len).to_be_bytes());
    Ok(())
}

/// Reads the values of a record. Each method returns `None` if the record ends too early.
pub(crate) struct Reader<'a> {
    record: &'a [u8],
    position: usize,
}

impl<'a> Reader<'a> {
    /// Starts after the header of a record from [`read_record`].
    pub fn new(record: &'a [u8]) -> Reader<'a> {
        Reader { record, position: MARK_BYTES }
    }

    /// Returns the offset of the next value in the record.
    pub fn position(&self) -> usize {
        self.position
    }

    /// Passes over `len` bytes and their padding, and returns where they are in the record.
    pub fn bytes(&mut self, len: usize) -> Option<Range<usize>> {
        let start = self.position;
        let end = start + len.next_multiple_of(4);
        if end > self.record.len() {
            return None;
        }
        self.position = end;
        Some(start..start + len)
    }

    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.record[self.bytes(N)?].try_into().ok()
    }

    pub fn word(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn skip_words(&mut self, count: usize) -> Option<()> {
        self.bytes(4 * count).map(drop)
    }

    /// Passes over a string or another value of variable length, and returns where its contents are.
    pub fn opaque(&mut self) -> Option<Range<usize>> {
        let len = self.word()?;
        self.bytes(len as usize)
    }

    pub fn skip_opaque(&mut self) -> Option<()> {
        self.opaque().map(drop)
    }

    /// Passes over an array of words, such as a set of attributes.
    pub fn skip_bitmap(&mut self) -> Option<()> {
        let count = self.word()?;
        self.skip_words(count as usize)
    }
}

/// Encodes words as a record.
pub(crate) fn record_of(words: &[u32]) -> Vec<u8> {
    let mark = LAST_FRAGMENT | u32::try_from(4 * words.len()).expect("the record is short");
    [mark].iter().chain(words).flat_map(|word| word.to_be_bytes()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(mut stream: &[u8]) -> Result<Vec<u8>, io::ErrorKind> {
        let mut record = vec![9; 100];
        read_record(&mut stream, &mut record, CALL_BYTES_MAX)
            .await
            .map(|()| record)
            .map_err(|error| error.kind())
    }

    #[tokio::test]
    async fn fragments_are_joined_and_a_short_or_huge_record_is_refused() {
        let stream = [&[0, 0, 0, 4, 0, 0, 0, 1][..], &record_of(&[2, 3]), &record_of(&[4])].concat();
        assert_eq!(read(&stream).await, Ok(record_of(&[1, 2, 3])));
        assert_eq!(read(&stream[..14]).await, Err(io::ErrorKind::UnexpectedEof));
        assert_eq!(read(&[0xff; 8]).await, Err(io::ErrorKind::InvalidData));
    }
}
