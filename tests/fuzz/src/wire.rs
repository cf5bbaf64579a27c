//! What two nodes say to each other, what a stream of snapshots holds, and what metad's log does. Checksums are put right:
//! else nobody would get past them.

use crate::head;
use meta::{Command, MetaState};
use proto::Record;
use proto::deframer::{Deframer, Message};
use proto::frame::{PROTOCOL, RawHeader, encode_hello, encode_reply, encode_request};
use zerocopy::{FromBytes, IntoBytes};

/// Bytes between a header's own sum and its end begin here.
const SUMMED: usize = 8;

/// Frames in pieces. Whatever is taken for a message is said again, and understood to be the same.
pub fn frames(data: &[u8]) {
    let ([agreed, piece], data) = head(data);
    let mut bytes = data.to_vec();
    mend(&mut bytes);
    for message in read(&bytes, usize::from(piece) + 1, agreed % 2 == 0) {
        let mut again = Vec::new();
        match &message {
            Message::Request(f) => encode_request(&mut again, f),
            Message::Reply(f) => encode_reply(&mut again, f),
            Message::Hello(h) => encode_hello(&mut again, h),
            // A reason that we have no name for is another one when it is said again.
            Message::Refuse(_) => continue,
        }
        let second = read(&again, again.len(), !matches!(message, Message::Hello(_)));
        assert_eq!(second, [message], "said again");
    }
}

fn read(mut bytes: &[u8], piece: usize, agreed: bool) -> Vec<Message> {
    let mut deframer = Deframer::new();
    if agreed {
        deframer.agree(PROTOCOL);
    }
    let mut messages = Vec::new();
    while !bytes.is_empty() {
        let (mut now, later) = bytes.split_at(piece.min(bytes.len()));
        bytes = later;
        loop {
            match deframer.next(&mut now) {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(e) => {
                    assert_eq!(deframer.next(&mut now), Err(e), "an error stays");
                    return messages;
                }
            }
        }
    }
    messages
}

/// Puts the sums of all frames right, as far as there are lengths to go by.
fn mend(bytes: &mut [u8]) {
    let mut at = 0;
    while let Some(Ok((mut header, rest))) = bytes.get(at..).map(RawHeader::read_from_prefix) {
        let body = header.body.get() as usize;
        let Some(text) = rest.get(..body) else { return };
        // The corpus outlives protocol versions: else all of it would be refused at its header. Newer ones still are.
        header.protocol = header.protocol.get().max(PROTOCOL).into();
        header.body_sum = crc32c::crc32c(text).into();
        header.sum = crc32c::crc32c(&header.as_bytes()[SUMMED..]).into();
        bytes[at..at + size_of::<RawHeader>()].copy_from_slice(header.as_bytes());
        at += size_of::<RawHeader>() + body + header.payload.get() as usize;
    }
}

/// What is taken for a record is written the same.
pub fn records(data: &[u8]) {
    let ([chunk], data) = head(data);
    if let Ok(record) = Record::decode(data, (chunk > 0).then_some(u32::from(chunk) << 8)) {
        assert_eq!(Record::decode(&record.encode(), None), Ok(record));
    }
}

/// A stream in pieces, its sums put right.
pub fn streams(data: &[u8]) {
    let ([piece], data) = head(data);
    let mut bytes = data.to_vec();
    let mut chain = 0;
    let mut at = stream::MAGIC.len();
    while let Some(Ok((mut header, rest))) = bytes.get(at..).map(stream::RawHeader::read_from_prefix) {
        let stored = header.stored.get() as usize;
        let Some(text) = rest.get(..stored) else { break };
        header.sum = crc32c::crc32c(text).into();
        chain = header.chained(chain);
        header.chain = chain.into();
        bytes[at..at + size_of_val(&header)].copy_from_slice(header.as_bytes());
        at += size_of_val(&header) + stored;
    }
    let mut reader = stream::Reader::new();
    for mut piece in bytes.chunks(usize::from(piece) * 16 + 1) {
        while let Ok(Some(_)) = reader.next(&mut piece) {}
    }
    let _ = reader.finish();
}

/// Commands of metad's log, each with its length before it: what is one can be done, and does not stop metad.
pub fn commands(mut data: &[u8]) {
    let mut state = MetaState::new();
    let mut index = 0;
    while !data.is_empty() {
        let ([length], rest) = head(data);
        let (bytes, rest) = rest.split_at(usize::from(length).min(rest.len()));
        data = rest;
        if let Ok(command) = Command::decode(bytes) {
            assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
            index += 1;
            state.apply(proto::LogIndex(index), &command);
        }
    }
}
