//! Parses the calls of NFS 4.1 clients (RFC 8881), as far as the gate needs to understand them.
//!
//! The parser finds the operations that may change the file system, and the identifiers that a call presents. It fails
//! closed: an operation that it does not know ends the parse, and counts as a change.

use crate::filesystem::RESERVE_ID;
use crate::xdr::Reader;
use std::ops::Range;

/// The numbers of the operations.
pub(crate) mod op {
    pub const ACCESS: u32 = 3;
    pub const CLOSE: u32 = 4;
    pub const COMMIT: u32 = 5;
    pub const CREATE: u32 = 6;
    pub const DELEGRETURN: u32 = 8;
    pub const GETATTR: u32 = 9;
    pub const GETFH: u32 = 10;
    pub const LINK: u32 = 11;
    pub const LOCK: u32 = 12;
    pub const LOCKT: u32 = 13;
    pub const LOCKU: u32 = 14;
    pub const LOOKUP: u32 = 15;
    pub const LOOKUPP: u32 = 16;
    pub const NVERIFY: u32 = 17;
    pub const OPEN: u32 = 18;
    pub const OPENATTR: u32 = 19;
    pub const OPEN_DOWNGRADE: u32 = 21;
    pub const PUTFH: u32 = 22;
    pub const PUTPUBFH: u32 = 23;
    pub const PUTROOTFH: u32 = 24;
    pub const READ: u32 = 25;
    pub const READDIR: u32 = 26;
    pub const READLINK: u32 = 27;
    pub const REMOVE: u32 = 28;
    pub const RENAME: u32 = 29;
    pub const RESTOREFH: u32 = 31;
    pub const SAVEFH: u32 = 32;
    pub const SECINFO: u32 = 33;
    pub const SETATTR: u32 = 34;
    pub const VERIFY: u32 = 37;
    pub const WRITE: u32 = 38;
    pub const BACKCHANNEL_CTL: u32 = 40;
    pub const BIND_CONN_TO_SESSION: u32 = 41;
    pub const EXCHANGE_ID: u32 = 42;
    pub const CREATE_SESSION: u32 = 43;
    pub const DESTROY_SESSION: u32 = 44;
    pub const FREE_STATEID: u32 = 45;
    pub const GET_DIR_DELEGATION: u32 = 46;
    pub const SECINFO_NO_NAME: u32 = 52;
    pub const SEQUENCE: u32 = 53;
    pub const TEST_STATEID: u32 = 55;
    pub const DESTROY_CLIENTID: u32 = 57;
    pub const RECLAIM_COMPLETE: u32 = 58;
    pub const ILLEGAL: u32 = 10044;
}

/// The message types of RPC.
pub(crate) const CALL: u32 = 0;
pub(crate) const REPLY: u32 = 1;
pub(crate) const PROCEDURE_NULL: u32 = 0;
/// The RPC program of NFS, and its version.
pub(crate) const NFS_4: (u32, u32) = (100_003, 4);
/// The kinds of credential that are accepted. With any other, the arguments may be wrapped.
const AUTH_NONE: u32 = 0;
const AUTH_SYS: u32 = 1;

/// The kind of an identifier in a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Identifier {
    /// The name that a client gives itself, of any length.
    Owner,
    /// A client ID, in 8 bytes.
    Client,
    /// A session ID, in 16 bytes.
    Session,
    /// The 12 bytes of a state ID that name an open file or a lock.
    State,
    /// A file handle, of any length.
    Handle,
}

/// The first operation of a call that the parser does not understand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Unknown {
    /// The offsets in the record of the call's number of operations, and of this operation.
    pub count_at: usize,
    pub at: usize,
    /// The number of operations before it.
    pub index: u32,
}

/// A record from a client.
#[derive(Debug, Default)]
pub(crate) struct Call {
    /// The transaction ID, which the reply repeats. It is `None` if the record is itself a reply, to a callback.
    pub xid: Option<u32>,
    /// The call may leave changes in the journal's running transaction, so its reply must wait for a commit.
    pub needs_commit: bool,
    /// nfs-ganesha may create a recovery record for the client, which takes inodes.
    pub records_client: bool,
    /// The call may create a file or a directory.
    pub takes_inode: bool,
    /// The identifiers, with their places in the record.
    pub identifiers: Vec<(Identifier, Range<usize>)>,
    pub unknown: Option<Unknown>,
}

impl Call {
    /// Parses a record. Returns `None` if it is not NFS 4 with an acceptable credential.
    pub fn parse(record: &[u8]) -> Option<Call> {
        let mut reader = Reader::new(record);
        let xid = reader.word()?;
        if reader.word()? == REPLY {
            return Some(Call::default());
        }
        let mut call = Call { xid: Some(xid), ..Call::default() };

        // The procedure NULL lets a client find out which programs and versions exist.
        reader.skip_words(1)?;
        let program = (reader.word()?, reader.word()?);
        if reader.word()? == PROCEDURE_NULL {
            return Some(call);
        }
        if program != NFS_4 {
            return None;
        }
        check_credential(&mut reader)?;

        // The verifier and the tag.
        reader.skip_words(1)?;
        reader.skip_opaque()?;
        reader.skip_opaque()?;

        // The server refuses any other minor version without running an operation. Clients try them in turn.
        if reader.word()? != 1 {
            return Some(call);
        }

        let count_at = reader.position();
        let count = reader.word()?;
        for index in 0..count {
            let at = reader.position();
            if call.parse_operation(&mut reader, index + 1 == count).is_none() {
                call.unknown = Some(Unknown { count_at, at, index });
                call.needs_commit = true;
                call.takes_inode = true;
                break;
            }
        }
        Some(call)
    }

    fn parse_operation(&mut self, reader: &mut Reader, is_last: bool) -> Option<()> {
        let operation = reader.word()?;
        self.needs_commit |= !leaves_nothing_uncommitted(operation);
        self.takes_inode |= operation == op::CREATE;
        self.records_client |= matches!(operation, op::CREATE_SESSION | op::RECLAIM_COMPLETE);

        match operation {
            op::GETFH | op::LOOKUPP | op::PUTPUBFH | op::PUTROOTFH | op::READLINK => Some(()),
            op::RESTOREFH | op::SAVEFH => Some(()),
            op::ACCESS | op::OPENATTR | op::SECINFO_NO_NAME | op::RECLAIM_COMPLETE => reader.skip_words(1),
            op::COMMIT => reader.skip_words(3),
            op::GETATTR => reader.skip_bitmap(),
            op::LINK | op::LOOKUP | op::REMOVE | op::SECINFO => reader.skip_opaque(),
            op::RENAME => reader.skip_opaque().and_then(|()| reader.skip_opaque()),
            op::VERIFY | op::NVERIFY => skip_attributes(reader),
            op::READDIR => reader.skip_words(6).and_then(|()| reader.skip_bitmap()),
            op::LOCKT => reader.skip_words(7).and_then(|()| reader.skip_opaque()),
            op::CREATE => skip_create(reader),
            op::GET_DIR_DELEGATION => skip_directory_delegation(reader),

            op::PUTFH => self.note(Identifier::Handle, reader.opaque()),
            op::DELEGRETURN | op::FREE_STATEID => self.state(reader, 0, 0),
            op::CLOSE => self.state(reader, 1, 0),
            op::READ | op::OPEN_DOWNGRADE => self.state(reader, 0, 3),
            op::LOCKU => self.state(reader, 2, 4),
            op::WRITE => self.state(reader, 0, 3).and_then(|()| reader.skip_opaque()),
            op::SETATTR => self.state(reader, 0, 0).and_then(|()| skip_attributes(reader)),
            op::TEST_STATEID => (0..reader.word()?).try_for_each(|_| self.state(reader, 0, 0)),
            op::LOCK => self.parse_lock(reader),
            op::OPEN => self.parse_open(reader),

            op::SEQUENCE => {
                self.note(Identifier::Session, reader.bytes(16)).and_then(|()| reader.skip_words(4))
            }
            op::BIND_CONN_TO_SESSION => {
                self.note(Identifier::Session, reader.bytes(16)).and_then(|()| reader.skip_words(2))
            }
            op::DESTROY_SESSION => self.note(Identifier::Session, reader.bytes(16)),
            op::DESTROY_CLIENTID => self.note(Identifier::Client, reader.bytes(8)),

            // Clients send these last. The rest of their arguments then need not be understood.
            op::EXCHANGE_ID => {
                reader.skip_words(2)?;
                self.note(Identifier::Owner, reader.opaque())?;
                if is_last { Some(()) } else { skip_rest_of_exchange(reader) }
            }
            op::CREATE_SESSION => {
                self.note(Identifier::Client, reader.bytes(8))?;
                if is_last { Some(()) } else { skip_rest_of_session(reader) }
            }
            op::BACKCHANNEL_CTL if is_last => Some(()),
            _ => None,
        }
    }

    fn note(&mut self, kind: Identifier, place: Option<Range<usize>>) -> Option<()> {
        self.identifiers.push((kind, place?));
        Some(())
    }

    /// Notes a state ID that has so many words before and after it.
    fn state(&mut self, reader: &mut Reader, words_before: usize, words_after: usize) -> Option<()> {
        // A state ID begins with its sequence number.
        reader.skip_words(words_before + 1)?;
        self.note(Identifier::State, reader.bytes(12))?;
        reader.skip_words(words_after)
    }

    fn parse_lock(&mut self, reader: &mut Reader) -> Option<()> {
        // The type, the flag for a reclaim, the offset and the length.
        reader.skip_words(6)?;
        let is_new_owner = reader.word()? != 0;
        if is_new_owner {
            self.state(reader, 1, 3)?;
            reader.skip_opaque()
        } else {
            self.state(reader, 0, 1)
        }
    }

    fn parse_open(&mut self, reader: &mut Reader) -> Option<()> {
        // The sequence number, two sets of access bits, and the owner. Its client ID has no meaning within a session.
        reader.skip_words(5)?;
        reader.skip_opaque()?;

        // Only a creating open has attributes, and so only that can truncate.
        match reader.word()? {
            0 => {}
            1 => {
                self.needs_commit = true;
                self.takes_inode = true;
                match reader.word()? {
                    0 | 1 => skip_attributes(reader)?,
                    2 => reader.skip_words(2)?,
                    3 => reader.skip_words(2).and_then(|()| skip_attributes(reader))?,
                    _ => return None,
                }
            }
            _ => return None,
        }

        // The claim, by the values of `open_claim_type4`.
        match reader.word()? {
            0 | 3 => reader.skip_opaque(),
            1 => reader.skip_words(1),
            2 => self.state(reader, 0, 0).and_then(|()| reader.skip_opaque()),
            4 | 6 => Some(()),
            5 => self.state(reader, 0, 0),
            _ => None,
        }
    }
}

/// Returns true if an operation is known to need no commit from the gate. [`Call::parse_open`] decides about an open.
fn leaves_nothing_uncommitted(operation: u32) -> bool {
    match operation {
        // These read the file system, or choose the file for the next operation.
        op::ACCESS | op::GETATTR | op::LOOKUP | op::LOOKUPP | op::READ | op::READDIR | op::READLINK => true,
        op::SECINFO | op::SECINFO_NO_NAME | op::VERIFY | op::NVERIFY => true,
        op::GETFH | op::PUTFH | op::PUTPUBFH | op::PUTROOTFH | op::RESTOREFH | op::SAVEFH => true,

        // These change only the server's memory. Clients reclaim that state from a successor.
        op::OPEN | op::OPEN_DOWNGRADE | op::CLOSE | op::LOCK | op::LOCKT | op::LOCKU | op::SEQUENCE => true,
        op::DELEGRETURN | op::GET_DIR_DELEGATION | op::FREE_STATEID | op::TEST_STATEID => true,

        // nfs-ganesha syncs the file itself for a commit or a stable write, and an unstable write promises nothing.
        op::WRITE | op::COMMIT => true,

        // These change at most the recovery records, whose directories are synchronous.
        op::EXCHANGE_ID | op::CREATE_SESSION | op::RECLAIM_COMPLETE | op::BIND_CONN_TO_SESSION => true,
        op::DESTROY_SESSION | op::DESTROY_CLIENTID => true,
        _ => false,
    }
}

/// Passes over a credential. Returns `None` if it is of another kind, or would let a client use the reserved blocks.
fn check_credential(reader: &mut Reader) -> Option<()> {
    match reader.word()? {
        AUTH_NONE => reader.skip_opaque(),
        AUTH_SYS => {
            let end = reader.word()? as usize + reader.position();
            skip_system_credential(reader)?;
            (reader.position() == end).then_some(())
        }
        _ => None,
    }
}

/// Passes over the body of an `AUTH_SYS` credential, unless its user or one of its groups is [`RESERVE_ID`].
fn skip_system_credential(reader: &mut Reader) -> Option<()> {
    let skip_id = |reader: &mut Reader| (reader.word()? != RESERVE_ID).then_some(());
    // The stamp and the machine's name.
    reader.skip_words(1)?;
    reader.skip_opaque()?;

    skip_id(reader)?;
    skip_id(reader)?;
    (0..reader.word()?).try_for_each(|_| skip_id(reader))
}

fn skip_rest_of_exchange(reader: &mut Reader) -> Option<()> {
    // The flags, and a protection of the state other than `SP4_NONE`, which needs Kerberos.
    reader.skip_words(1)?;
    if reader.word()? != 0 {
        return None;
    }

    // The domain, the name and the date of the client's implementation.
    for _ in 0..reader.word()? {
        reader.skip_opaque()?;
        reader.skip_opaque()?;
        reader.skip_words(3)?;
    }
    Some(())
}

fn skip_rest_of_session(reader: &mut Reader) -> Option<()> {
    // The sequence number and the flags, the limits of both channels, and the program for callbacks.
    reader.skip_words(2)?;
    for _ in 0..2 {
        reader.skip_words(6)?;
        reader.skip_bitmap()?;
    }
    reader.skip_words(1)?;

    // The credentials for callbacks.
    for _ in 0..reader.word()? {
        match reader.word()? {
            AUTH_NONE => {}
            AUTH_SYS => skip_system_credential(reader)?,
            _ => return None,
        }
    }
    Some(())
}

fn skip_attributes(reader: &mut Reader) -> Option<()> {
    reader.skip_bitmap()?;
    reader.skip_opaque()
}

fn skip_create(reader: &mut Reader) -> Option<()> {
    // A block or character device has two numbers, and a symbolic link has its target.
    match reader.word()? {
        3 | 4 => reader.skip_words(2)?,
        5 => reader.skip_opaque()?,
        _ => {}
    }
    reader.skip_opaque()?;
    skip_attributes(reader)
}

fn skip_directory_delegation(reader: &mut Reader) -> Option<()> {
    reader.skip_words(1)?;
    reader.skip_bitmap()?;
    // Two delays, of three words each.
    reader.skip_words(6)?;
    reader.skip_bitmap()?;
    reader.skip_bitmap()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::xdr::record_of;

    pub const SEQUENCE: &[u32] = &[op::SEQUENCE, 1, 2, 3, 4, 1, 0, 0, 0];
    const LOOKUP: &[u32] = &[op::LOOKUP, 1, 0x6100_0000];
    const CHMOD: &[u32] = &[op::SETATTR, 0, 0, 0, 0, 2, 0, 2, 4, 0o600];

    /// Returns a call with the transaction ID 7.
    pub fn compound(operations: &[&[u32]]) -> Vec<u8> {
        let header = [7, CALL, 2, 100_003, 4, 1, 1, 20, 0, 0, 0, 0, 0, 0, 0];
        let count = u32::try_from(operations.len()).unwrap();
        record_of(&[&header[..], &[0, 1, count], &operations.concat()].concat())
    }

    fn needs_commit(operations: &[&[u32]]) -> bool {
        Call::parse(&compound(operations)).unwrap().needs_commit
    }

    #[test]
    fn a_change_needs_a_commit_wherever_it_is_in_its_call() {
        let open = |how: &[u32]| [&[op::OPEN, 0, 3, 0, 0, 0, 0], how, &[0, 1, 0x6100_0000]].concat();
        let write = [op::WRITE, 0, 0, 0, 0, 0, 0, 0, 8, op::SETATTR, op::SETATTR];
        assert!(!needs_commit(&[SEQUENCE, &[op::PUTROOTFH], LOOKUP, &open(&[0]), &write, &[op::GETFH]]));

        for change in
            [CHMOD, &open(&[1, 0, 0, 0]), &open(&[1, 2, 8, 9]), &[op::REMOVE, 0], &[op::RENAME, 0, 0]]
        {
            assert!(needs_commit(&[SEQUENCE, &[op::PUTROOTFH], LOOKUP, &write, change, &[op::GETATTR, 0]]));
            assert_eq!(Call::parse(&compound(&[change, LOOKUP])).unwrap().unknown, None);
        }
    }

    #[test]
    fn no_client_acts_as_the_owner_of_the_reserved_blocks() {
        let is_accepted = |user, group, other_group| {
            let credential = [AUTH_SYS, 24, 0, 0, user, group, 1, other_group];
            let call = [&[7, CALL, 2, 100_003, 4, 1], &credential[..], &[0, 0, 0, 1, 0]].concat();
            Call::parse(&record_of(&call)).is_some()
        };
        assert!(is_accepted(0, 0, 0));
        assert!(!is_accepted(RESERVE_ID, 0, 0));
        assert!(!is_accepted(0, RESERVE_ID, 0));
        assert!(!is_accepted(0, 0, RESERVE_ID));
    }

    #[test]
    fn an_unknown_or_truncated_operation_counts_as_a_change() {
        assert!(needs_commit(&[SEQUENCE, &[59, 0, 0]]));
        let whole = compound(&[SEQUENCE, &[op::PUTFH, 4, 9], LOOKUP]);
        for len in 0..whole.len() {
            assert!(Call::parse(&whole[..len]).is_none_or(|call| call.needs_commit), "{len} bytes");
        }
    }
}
