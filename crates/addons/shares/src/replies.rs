//! Matches the replies of nfs-ganesha with their calls, and finds the client and the session that they name.
//!
//! NFS requires a change to be durable before its reply, so a client sends no request for an `fsync` that follows a
//! truncation. nfs-ganesha leaves the change in ext4's running transaction, which a crash would lose. A reply therefore
//! waits for a commit of the journal, unless its call is known to need none.

use crate::calls::{Call, REPLY, op};
use crate::session::Session;
use crate::xdr::Reader;
use std::collections::BTreeMap;

/// The most unanswered calls that are remembered for a connection. A session has at most a few hundred slots.
const UNANSWERED_MAX: usize = 4096;

/// The calls of one connection that have had no reply yet, by transaction ID.
#[derive(Default)]
pub(crate) struct Unanswered(BTreeMap<u32, Calls>);

/// The unanswered calls with one transaction ID. Their replies are indistinguishable.
#[derive(Default)]
struct Calls {
    count: u64,
    needs_commit: bool,
}

impl Unanswered {
    /// Remembers a call before it is passed on. Returns false if the connection has too many, and must be closed.
    #[must_use]
    pub fn add(&mut self, call: &Call) -> bool {
        if let Some(xid) = call.xid {
            let calls = self.0.entry(xid).or_default();
            calls.count += 1;
            calls.needs_commit |= call.needs_commit;
        }
        self.0.len() <= UNANSWERED_MAX
    }

    /// Forgets the call that a record from nfs-ganesha answers. Returns whether the record must wait for a commit.
    pub fn answer(&mut self, record: &[u8]) -> bool {
        let mut reader = Reader::new(record);
        // The server's callbacks share the connection.
        let (Some(xid), Some(REPLY)) = (reader.word(), reader.word()) else { return false };
        let Some(calls) = self.0.get_mut(&xid) else { return true };

        let needs_commit = calls.needs_commit;
        calls.count -= 1;
        if calls.count == 0 {
            self.0.remove(&xid);
        }
        needs_commit
    }
}

/// The identifiers at the start of a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Named {
    /// The session within which the call has run.
    pub used: Option<Session>,
    /// The session that the call has created.
    pub created: Option<Session>,
    /// The client ID that the server has assigned.
    pub client: Option<[u8; 8]>,
}

impl Named {
    pub fn of(record: &[u8]) -> Named {
        let mut named = Named::default();
        named.parse(&mut Reader::new(record));
        named
    }

    fn parse(&mut self, reader: &mut Reader) -> Option<()> {
        // The transaction ID is followed by REPLY and MSG_ACCEPTED.
        reader.skip_words(1)?;
        if (reader.word()?, reader.word()?) != (REPLY, 0) {
            return None;
        }

        // The verifier, the status of the call and of the compound, the tag, and the number of results.
        reader.skip_words(1)?;
        reader.skip_opaque()?;
        reader.skip_words(2)?;
        reader.skip_opaque()?;
        reader.skip_words(1)?;

        let mut result = (reader.word()?, reader.word()?);
        if result == (op::SEQUENCE, 0) {
            self.used = Some(Session(reader.array()?));
            reader.skip_words(5)?;
            result = (reader.word()?, reader.word()?);
        }
        match result {
            (op::EXCHANGE_ID, 0) => self.client = reader.array(),
            (op::CREATE_SESSION, 0) => self.created = reader.array().map(Session),
            _ => {}
        }
        Some(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::calls::CALL;
    use crate::xdr::record_of;

    pub fn reply(xid: u32, results: &[u32]) -> Vec<u8> {
        record_of(&[&[xid, REPLY, 0, 0, 0, 0, 0, 0, 1], results].concat())
    }

    #[test]
    fn only_the_reply_to_a_harmless_call_passes_without_a_commit() {
        let mut unanswered = Unanswered::default();
        for (xid, needs_commit) in [(1, false), (2, true), (3, true), (3, false)] {
            assert!(unanswered.add(&Call { xid: Some(xid), needs_commit, ..Call::default() }));
        }
        assert!(!unanswered.answer(&record_of(&[2, CALL])));

        // The second reply with the ID 1 has no call.
        let waits = [1, 1, 2, 3, 3].map(|xid| unanswered.answer(&reply(xid, &[])));
        assert_eq!(waits, [false, true, true, true, true]);
        assert!(unanswered.0.is_empty());
    }

    #[test]
    fn a_reply_names_an_identifier_only_if_its_operation_has_succeeded() {
        let sequence = [op::SEQUENCE, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0];
        let named = Named::of(&reply(1, &[&sequence[..], &[op::EXCHANGE_ID, 0, 0, 5]].concat()));
        assert_eq!(
            named,
            Named { used: Some(Session([0; 16])), created: None, client: Some(5u64.to_be_bytes()) }
        );
        assert_eq!(Named::of(&reply(1, &[op::CREATE_SESSION, 10022, 1, 2, 3, 4])), Named::default());
    }
}
