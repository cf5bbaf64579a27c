//! The output of a connection: encoded frames that refer to their large payloads instead of containing them.

use super::frame;
use crate::message::{ReplyFrame, RequestFrame};
use crate::payload::Payload;

/// Payloads below this size in bytes are copied. That is cheaper than a TLS record or an iovec of their own.
const COPY_BELOW: usize = 16 << 10;

/// A sequence of encoded frames.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Frames {
    /// Everything but the shared payloads.
    bytes: Vec<u8>,
    /// The shared payloads in order, each with the number of `bytes` that precede it.
    shared: Vec<(usize, Payload)>,
    shared_len: usize,
}

impl From<Vec<u8>> for Frames {
    fn from(bytes: Vec<u8>) -> Frames {
        Frames { bytes, ..Frames::default() }
    }
}

impl Frames {
    /// Returns the length in bytes, including all payloads.
    pub fn len(&self) -> usize {
        self.bytes.len() + self.shared_len
    }

    /// Returns whether there are no frames.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the buffer to which the encoders in [`frame`] can append further frames.
    pub fn tail(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Appends a request frame.
    ///
    /// # Panics
    ///
    /// Panics as [`frame::encode_request`] does.
    pub fn push_request(&mut self, request: &RequestFrame) {
        frame::encode_request_head(&mut self.bytes, request);
        self.push_payload(frame::request_payload(request));
    }

    /// Appends a reply frame.
    ///
    /// # Panics
    ///
    /// Panics as [`frame::encode_reply`] does.
    pub fn push_reply(&mut self, reply: &ReplyFrame) {
        frame::encode_reply_head(&mut self.bytes, reply);
        self.push_payload(frame::reply_payload(reply));
    }

    fn push_payload(&mut self, payload: Option<&Payload>) {
        match payload {
            Some(payload) if payload.len() >= COPY_BELOW => {
                self.shared_len += payload.len();
                self.shared.push((self.bytes.len(), payload.clone()));
            }
            Some(payload) => self.bytes.extend_from_slice(payload.bytes()),
            None => {}
        }
    }

    /// Returns the bytes in order. Some of the slices may be empty.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let starts = std::iter::once(0).chain(self.shared.iter().map(|(at, _)| *at));
        let rest = &self.bytes[self.shared.last().map_or(0, |(at, _)| *at)..];
        let pairs =
            starts.zip(&self.shared).map(|(start, (at, payload))| [&self.bytes[start..*at], payload.bytes()]);
        pairs.flatten().chain([rest])
    }

    /// Returns all bytes in one buffer.
    pub fn into_vec(self) -> Vec<u8> {
        if self.shared.is_empty() { self.bytes } else { self.slices().collect::<Vec<_>>().concat() }
    }

    /// Releases the payloads, and returns the remaining buffer for reuse.
    pub fn into_buffer(self) -> Vec<u8> {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::BLOCK;
    use crate::message::Reply;
    use crate::record::Checksum;
    use crate::{BranchId, DriveId};

    #[test]
    fn shared_and_copied_payloads_have_the_same_encoding() {
        let mut frames = Frames::default();
        let mut expected = Vec::new();
        for (fill, blocks) in (1..).zip([16, 1, 0, 4, 256, 3]) {
            let payload = Payload::copy_of(&vec![fill; blocks * BLOCK]);
            let reply = Reply::ReadDone { runs: Vec::new(), checksums: vec![Checksum(7); blocks], payload };
            let reply = ReplyFrame { token: 1, branch: BranchId(2), drive: DriveId(3), reply };
            frames.push_reply(&reply);
            frame::encode_reply(&mut expected, &reply);
            assert_eq!(frames.len(), expected.len());
            assert!(frames.clone().into_vec() == expected, "after {blocks} blocks");
        }
        assert_eq!(frames.shared.len(), 3);
    }
}
