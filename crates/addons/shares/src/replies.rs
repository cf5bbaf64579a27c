//! Finds the replies of nfs-ganesha that report a change of a file's attributes, and the session of a connection.
//!
//! NFS requires such a change to be durable before its reply, so a client sends no request for an `fsync` that follows a
//! truncation. nfs-ganesha leaves the change in ext4's running transaction, which a crash would lose. The gate therefore
//! commits the journal before it passes the reply on.
//!
//! The formats are those of RFC 5531 (records and RPC) and RFC 8881 (NFS 4.1). Anything else needs no commit.

use crate::session::Session;

/// The bytes at the start of a record that contain the result of interest. Linux sends no tag.
const HEAD_BYTES: usize = 256;
pub(crate) const LAST_FRAGMENT: u32 = 1 << 31;

const OP_OPEN: u32 = 18;
const OP_PUTFH: u32 = 22;
const OP_SETATTR: u32 = 34;
pub(crate) const OP_SEQUENCE: u32 = 53;
/// The length in words of `SEQUENCE4resok` after the session's ID.
const SEQUENCE_WORDS: usize = 5;
/// The length in words of `OPEN4resok` before `attrset`.
const OPEN_WORDS: usize = 10;

/// Follows the stream of one connection's replies.
#[derive(Default)]
pub(crate) struct Replies {
    /// The part of a fragment's header that has arrived.
    mark: Vec<u8>,
    /// The bytes of the current fragment that are still to come.
    left: usize,
    is_last_fragment: bool,
    /// The start of the current record.
    head: Vec<u8>,
    session: Option<Session>,
}

impl Replies {
    /// Returns the session of the latest reply that had one.
    pub fn session(&self) -> Option<Session> {
        self.session
    }

    /// Takes the next bytes of the stream. Returns whether they complete a reply that must wait for a commit.
    pub fn needs_commit(&mut self, mut bytes: &[u8]) -> bool {
        let mut needs_commit = false;
        while !bytes.is_empty() {
            if self.left == 0 {
                let (part, rest) = bytes.split_at(bytes.len().min(4 - self.mark.len()));
                bytes = rest;
                self.mark.extend_from_slice(part);
                let Ok(mark) = <[u8; 4]>::try_from(&*self.mark).map(u32::from_be_bytes) else { break };
                self.mark.clear();
                self.is_last_fragment = mark & LAST_FRAGMENT != 0;
                self.left = (mark & !LAST_FRAGMENT) as usize;
            }
            let (part, rest) = bytes.split_at(bytes.len().min(self.left));
            bytes = rest;
            self.left -= part.len();
            let room = HEAD_BYTES - self.head.len();
            self.head.extend_from_slice(&part[..part.len().min(room)]);
            if self.left == 0 && self.is_last_fragment {
                needs_commit |= changes_attributes(&self.head, &mut self.session) == Some(true);
                self.head.clear();
            }
        }
        needs_commit
    }
}

/// Returns `None` if the record is no reply with a change of attributes in its usual form. Stores its session in `session`.
fn changes_attributes(record: &[u8], session: &mut Option<Session>) -> Option<bool> {
    let mut words = record.as_chunks().0.iter().map(|word| u32::from_be_bytes(*word));
    let skip = |words: &mut dyn Iterator<Item = u32>, count: usize| words.take(count).for_each(drop);

    // The transaction ID is followed by REPLY and MSG_ACCEPTED. The server's callbacks share the connection.
    if (words.nth(1)?, words.next()?) != (1, 0) {
        return None;
    }
    let verifier_bytes = words.nth(1)?;
    skip(&mut words, verifier_bytes.div_ceil(4) as usize);
    // The status of the call and that of the compound precede the tag. A later operation may have failed.
    let tag_bytes = words.nth(2)?;
    skip(&mut words, tag_bytes.div_ceil(4) as usize + 1);
    loop {
        match (words.next()?, words.next()?) {
            (OP_SEQUENCE, 0) => {
                *session = Some(Session([words.next()?, words.next()?, words.next()?, words.next()?]));
                skip(&mut words, SEQUENCE_WORDS);
            }
            (OP_PUTFH, 0) => {}
            (OP_SETATTR, 0) => return Some(true),
            // An open that truncates names the attributes that it has set.
            (OP_OPEN, 0) => {
                let bitmap_words = words.nth(OPEN_WORDS)?;
                return Some(words.take(bitmap_words as usize).any(|word| word != 0));
            }
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a record with the reply to SEQUENCE, PUTFH and one more operation, in two fragments.
    fn reply(result: &[u32]) -> Vec<u8> {
        let rpc = [7, 1, 0, 0, 0, 0];
        let compound = [0, 0, 3, OP_SEQUENCE, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, OP_PUTFH, 0];
        let second = [&compound[..], result].concat();
        let mark = LAST_FRAGMENT | u32::try_from(4 * second.len()).unwrap();
        [&[24], &rpc[..], &[mark], &second].concat().into_iter().flat_map(u32::to_be_bytes).collect()
    }

    fn open(attributes: &[u32]) -> Vec<u8> {
        reply(&[&[OP_OPEN, 0], &[9; OPEN_WORDS][..], attributes, &[0]].concat())
    }

    #[test]
    fn only_a_change_of_attributes_needs_a_commit() {
        const OP_READ: u32 = 25;
        let mut replies = Replies::default();
        assert!(replies.needs_commit(&reply(&[OP_SETATTR, 0, 1, 16])));
        assert!(!replies.needs_commit(&reply(&[OP_SETATTR, 13, 0])));
        assert!(replies.needs_commit(&open(&[2, 16, 0])));
        assert!(!replies.needs_commit(&open(&[2, 0, 0])));
        assert!(!replies.needs_commit(&open(&[0])));
        assert!(!replies.needs_commit(&reply(&[&[OP_READ, 0], &[OP_SETATTR, 0].repeat(1000)[..]].concat())));
        assert_eq!(replies.session(), Some(Session([1, 2, 3, 4])));
    }

    #[test]
    fn the_commit_precedes_the_last_byte_of_its_reply_however_the_stream_is_cut() {
        let stream = [open(&[0]), reply(&[OP_SETATTR, 0, 0]), open(&[0])].concat();
        let last_byte = stream.len() - open(&[0]).len() - 1;
        for size in 1..stream.len() {
            let mut replies = Replies::default();
            let verdicts = stream.chunks(size).map(|chunk| replies.needs_commit(chunk));
            let waiting =
                Vec::from_iter(verdicts.enumerate().filter(|(_, waits)| *waits).map(|(index, _)| index));
            assert_eq!(waiting, [last_byte / size], "pieces of {size} bytes");
        }
    }
}
