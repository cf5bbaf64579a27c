//! Fuzz targets for binary encodings: peer frames, records, snapshot streams and metad's log commands.
//!
//! The targets fix the checksums in their input, because random input would otherwise never get past them.

use crate::input::split_prefix;
use cluster::{Command, MetaState};
use proto::Record;
use proto::deframer::{Deframer, Message};
use proto::frame::{
    PROTOCOL_VERSION, RawHeader, encode_hello, encode_mark, encode_receipt, encode_reply, encode_request,
};
use zerocopy::{FromBytes, IntoBytes};

/// The offset in a frame header at which the checksummed bytes start.
const CHECKSUMMED_FROM: usize = 8;

/// Decodes frames that arrive in pieces. Every decoded message must round-trip.
pub fn frames(data: &[u8]) {
    let ([negotiated, piece], data) = split_prefix(data);
    let mut bytes = data.to_vec();
    fix_checksums(&mut bytes);
    for message in read(&bytes, usize::from(piece) + 1, negotiated % 2 == 0) {
        let mut encoded = Vec::new();
        match &message {
            Message::Request(f) => encode_request(&mut encoded, f),
            Message::Reply(f) => encode_reply(&mut encoded, f),
            Message::Hello(h) => encode_hello(&mut encoded, h),
            Message::Mark => encode_mark(&mut encoded),
            Message::Receipt => encode_receipt(&mut encoded),
            // An unknown refusal reason does not round-trip.
            Message::Refuse(_) => continue,
        }
        let second = read(&encoded, encoded.len(), !matches!(message, Message::Hello(_)));
        assert_eq!(second, [message], "the message must round-trip");
    }
}

fn read(mut bytes: &[u8], piece: usize, negotiated: bool) -> Vec<Message> {
    let mut deframer = Deframer::new();
    if negotiated {
        deframer.end_handshake(PROTOCOL_VERSION, proto::ClusterId(1));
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
                    assert_eq!(deframer.next(&mut now), Err(e), "a framing error must be permanent");
                    return messages;
                }
            }
        }
    }
    messages
}

/// Fixes the checksums of all frames that can be located through their length fields.
fn fix_checksums(bytes: &mut [u8]) {
    let mut at = 0;
    while let Some(Ok((mut header, rest))) = bytes.get(at..).map(RawHeader::read_from_prefix) {
        let body = header.body_len.get() as usize;
        let Some(text) = rest.get(..body) else { return };
        if let Some(kind) = proto::frame::Kind::from_code(header.kind.get()) {
            header.protocol = kind.level().0.into();
        }
        header.body_checksum = crc32c::crc32c(text).into();
        header.checksum = crc32c::crc32c(&header.as_bytes()[CHECKSUMMED_FROM..]).into();
        bytes[at..at + size_of::<RawHeader>()].copy_from_slice(header.as_bytes());
        at += size_of::<RawHeader>() + body + header.payload_len.get() as usize;
    }
}

/// Every record that decodes must round-trip.
pub fn records(data: &[u8]) {
    let ([chunk], data) = split_prefix(data);
    if let Ok(record) = Record::decode(data, (chunk > 0).then_some(u32::from(chunk) << 8)) {
        assert_eq!(Record::decode(&record.encode(), None), Ok(record));
    }
}

/// Reads a snapshot stream in pieces, after fixing its checksums.
pub fn streams(data: &[u8]) {
    let ([piece], data) = split_prefix(data);
    let mut bytes = data.to_vec();
    let mut chain = 0;
    let mut at = import_export::stream::MAGIC.len();
    while let Some(Ok((mut header, rest))) =
        bytes.get(at..).map(import_export::stream::RawHeader::read_from_prefix)
    {
        let stored = header.stored.get() as usize;
        let Some(text) = rest.get(..stored) else { break };
        header.checksum = crc32c::crc32c(text).into();
        chain = header.chained(chain);
        header.chain = chain.into();
        bytes[at..at + size_of_val(&header)].copy_from_slice(header.as_bytes());
        at += size_of_val(&header) + stored;
    }
    let mut reader = import_export::stream::Reader::new();
    for mut piece in bytes.chunks(usize::from(piece) * 16 + 1) {
        while let Ok(Some(_)) = reader.next(&mut piece) {}
    }
    let _ = reader.finish();
}

/// Decodes length-prefixed metad commands. Every command must round-trip and apply without a panic.
pub fn commands(mut data: &[u8]) {
    let mut state = MetaState::new();
    let mut index = 0;
    while !data.is_empty() {
        let (length, rest) = split_prefix(data);
        let (bytes, rest) = rest.split_at(usize::from(u16::from_le_bytes(length)).min(rest.len()));
        data = rest;
        if let Ok(command) = Command::decode(bytes) {
            assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
            index += 1;
            state.apply(proto::LogIndex(index), &command);
        }
    }
}
