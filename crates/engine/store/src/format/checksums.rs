//! The *checksum pages*, which store the checksums of the data apart from it. A lost or misdirected write
//! therefore cannot take its checksum along.
//!
//! A *home* is the place of up to 64 KiB of a replica on the drive. Each home has one *row* of 16 block
//! checksums, and a page has 64 rows.
//!
//! A page has no header. Each row is verified by its [`digest`] in the table, which also detects an outdated
//! page.

use proto::limits::BLOCK;

/// The checksums of an extent's blocks. Those of blocks that have no data in the extent are arbitrary.
pub type Row = [u32; 16];
/// The size of a row in bytes.
pub const ROW_BYTES: usize = size_of::<Row>();
/// The number of rows in a page.
pub const ROWS_PER_PAGE: u32 = 64;
const _: () = assert!(ROWS_PER_PAGE as usize * ROW_BYTES == BLOCK);

/// Mixes a word into a non-cryptographic hash. Replicas compare these hashes across nodes and software
/// versions, so the function must never change.
pub(crate) fn mix(hash: u64, word: u64) -> u64 {
    proto::checksum::xxh3(hash, &word.to_le_bytes())
}

/// Returns the word that stands for a data block in the hash of its extent.
pub(crate) fn data_word(checksum: u32) -> u64 {
    1 << 32 | u64::from(checksum)
}

/// Returns the digest of a row. For an extent that is full of data, it is also the hash that replicas
/// compare.
pub fn digest(row: &Row) -> u64 {
    row.iter().fold(0, |hash, checksum| mix(hash, data_word(*checksum)))
}

/// Reads the row of a physical extent from its page.
pub fn row_at(page: &[u8], physical: u32) -> Row {
    let (words, _) = page[(physical % ROWS_PER_PAGE) as usize * ROW_BYTES..].as_chunks();
    std::array::from_fn(|block| u32::from_le_bytes(words[block]))
}

/// Stores the row of a physical extent in its page.
pub fn put_row(page: &mut [u8], physical: u32, row: &Row) {
    page[(physical % ROWS_PER_PAGE) as usize * ROW_BYTES..][..ROW_BYTES]
        .copy_from_slice(row.map(u32::to_le_bytes).as_flattened());
}
