//! Keeps the clients that are known only by their address away from the state of the hosts that have a certificate.
//!
//! nfs-ganesha accepts any name and any identifier on any connection, and its identifiers are counters. The gate therefore
//! changes the calls of *anonymous* clients in place, so that nfs-ganesha refuses what they may not use:
//!
//! | Identifier | Rule | Case that it prevents |
//! | --- | --- | --- |
//! | Name | It begins with `~`, and no certified client's does | A client states a host's name, which ends that host's session |
//! | Client, session | It was issued to a client of the same trust | A client guesses a session, and destroys it or reads its cached replies |
//! | State | It was not issued to a client of other trust | A client releases a host's lock |
//! | File handle | It has a generation | A client guesses inode numbers, and so passes closed directories |
//!
//! An operation that the gate cannot parse could contain any of these, and is made illegal.

use crate::calls::{Call, Identifier, Unknown, op};
use crate::gate::Client;
use crate::replies::Named;
use std::collections::{BTreeSet, VecDeque};

/// Replaces the first byte of an anonymous client's name. Linux begins every name with `Linux`, so names stay unique.
const ANONYMOUS_MARK: u8 = b'~';
/// The number of identifiers that are remembered for each kind of client. A flood of them displaces only its own kind's.
const IDENTIFIERS_MAX: usize = 1 << 16;

/// The identifiers that nfs-ganesha has issued on the connections of one server.
#[derive(Debug, Default)]
pub(crate) struct Issued {
    certified: Identifiers,
    anonymous: Identifiers,
    anonymous_root: Identifiers,
}

/// The identifiers of the clients that have the same trust.
#[derive(Debug, Default)]
struct Identifiers {
    /// The client IDs and the session IDs.
    ids: Recent,
    /// The first 8 bytes of the session IDs. nfs-ganesha begins a client's state IDs with the same.
    states: Recent,
}

/// A set that forgets its oldest members.
#[derive(Debug, Default)]
struct Recent {
    members: BTreeSet<Vec<u8>>,
    order: VecDeque<Vec<u8>>,
}

impl Recent {
    fn insert(&mut self, member: &[u8]) {
        if self.members.insert(member.into()) {
            self.order.push_back(member.into());
        }
        if self.order.len() > IDENTIFIERS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.members.remove(&oldest);
        }
    }
}

impl Issued {
    /// Remembers the identifiers in a reply, before the client learns of them.
    pub fn note(&mut self, client: Client, named: Named) {
        let own = match client {
            Client::Authenticated | Client::Reader => &mut self.certified,
            Client::Anonymous => &mut self.anonymous,
            Client::AnonymousRoot => &mut self.anonymous_root,
        };
        if let Some(id) = named.client {
            own.ids.insert(&id);
        }
        if let Some(session) = named.created {
            own.ids.insert(&session.0);
            own.states.insert(&session.0[..8]);
        }
    }

    /// Changes the record of a call so that it presents only what its client may use.
    pub fn confine(&self, client: Client, call: &Call, record: &mut [u8]) {
        for (kind, place) in &call.identifiers {
            let value = &mut record[place.clone()];
            if *kind == Identifier::Owner {
                mark_name(client, value);
            } else if !self.permits(client, *kind, value) {
                // No identifier of any kind looks like this, so the client gets the usual error for a wrong one.
                value.fill(0xee);
            }
        }

        if client.is_anonymous()
            && let Some(Unknown { count_at, at, index }) = call.unknown
        {
            // If the record has no room for an operation, nfs-ganesha cannot decode it and runs nothing.
            record[count_at..][..4].copy_from_slice(&(index + 1).to_be_bytes());
            if let Some(operation) = record.get_mut(at..at + 4) {
                operation.copy_from_slice(&op::ILLEGAL.to_be_bytes());
            }
        }
    }

    fn permits(&self, client: Client, kind: Identifier, value: &[u8]) -> bool {
        let (own, other) = match client {
            Client::Authenticated | Client::Reader => return true,
            Client::Anonymous => (&self.anonymous, &self.anonymous_root),
            Client::AnonymousRoot => (&self.anonymous_root, &self.anonymous),
        };
        match kind {
            Identifier::Owner => true,
            Identifier::Client | Identifier::Session => own.ids.members.contains(value),
            // A client whose trust has changed keeps its state, under a new session. Some state IDs belong to no client.
            Identifier::State => {
                let has = |identifiers: &Identifiers| identifiers.states.members.contains(&value[..8]);
                has(own) || !(has(other) || has(&self.certified))
            }
            Identifier::Handle => has_generation(value),
        }
    }
}

fn mark_name(client: Client, name: &mut [u8]) {
    match name.first_mut() {
        Some(first) if client.is_anonymous() => *first = ANONYMOUS_MARK,
        Some(first) if *first == ANONYMOUS_MARK => *first = b'_',
        _ => {}
    }
}

/// Returns the name of a recovery record as this gate would have it written, if 0.3.0 wrote it for an anonymous client.
///
/// nfs-ganesha names a record `ADDRESS-(LENGTH:NAME)`.
pub(crate) fn marked_record(record: &str) -> Option<String> {
    let (address, rest) = record.split_once("-(")?;
    let (length, name) = rest.split_once(':')?;
    let mark = char::from(ANONYMOUS_MARK);
    if !address.ends_with(&Client::Anonymous.address().to_string()) || name.starts_with(mark) {
        return None;
    }
    Some(format!("{address}-({length}:{mark}{}", name.get(1..)?))
}

/// Returns whether a file handle has the form that nfs-ganesha gives those of ext4, with a generation other than 0.
///
/// ext4 gives each inode a random generation of 32 bits, but accepts 0 in place of any. Clients keep their handles through
/// upgrades, so the form is the same in all versions of nfs-ganesha.
fn has_generation(handle: &[u8]) -> bool {
    /// The flag which says that the kernel's type of handle takes one byte.
    const SHORT_TYPE: u8 = 0x40;
    /// The kernel's `FILEID_INO32_GEN`.
    const INODE_AND_GENERATION: u8 = 1;

    // A version, flags and the export precede the length of the rest.
    let [_, _, _, _, length, flags, rest @ ..] = handle else { return false };
    let file_system_bytes = match flags ^ SHORT_TYPE {
        0 => 0,
        1 | 2 | 4 | 5 => 8,
        3 => 16,
        _ => return false,
    };
    let Some([INODE_AND_GENERATION, _, _, _, _, generation @ ..]) = rest.get(file_system_bytes..) else {
        return false;
    };
    usize::from(*length) == 1 + rest.len() && generation.len() == 4 && generation != [0; 4]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::tests::{SEQUENCE, compound};
    use crate::replies::tests::reply;

    fn confined(issued: &Issued, client: Client, operations: &[&[u32]]) -> Vec<u8> {
        let mut record = compound(operations);
        issued.confine(client, &Call::parse(&record).unwrap(), &mut record);
        record
    }

    #[test]
    fn an_anonymous_client_uses_only_its_own_sessions_and_no_lock_of_a_more_trusted_one() {
        let mut issued = Issued::default();
        let created = |id: [u32; 4]| Named::of(&reply(7, &[&[op::CREATE_SESSION, 0], &id[..]].concat()));
        issued.note(Client::Anonymous, created([1, 2, 3, 4]));
        issued.note(Client::Authenticated, created([5, 6, 7, 8]));
        issued.note(Client::AnonymousRoot, created([9, 9, 9, 9]));

        let passes =
            |client, operations: &[&[u32]]| confined(&issued, client, operations) == compound(operations);
        assert!(passes(Client::Anonymous, &[SEQUENCE, &[op::FREE_STATEID, 1, 1, 2, 1]]));
        for foreign in [
            &[op::DESTROY_SESSION, 5, 6, 7, 8][..],
            &[op::DESTROY_CLIENTID, 6, 5],
            &[op::SEQUENCE, 9, 9, 9, 9, 1, 0, 0, 0],
            &[op::FREE_STATEID, 1, 9, 9, 1],
            &[op::CREATE_SESSION, 6, 5],
            &[op::LOCKU, 2, 0, 1, 5, 6, 1, 0, 0, 0, 9],
            &[99, op::DESTROY_SESSION, 5, 6, 7, 8],
        ] {
            assert!(!passes(Client::Anonymous, &[SEQUENCE, foreign]), "{foreign:?}");
            assert!(passes(Client::Authenticated, &[SEQUENCE, foreign]), "{foreign:?}");
        }
    }

    #[test]
    fn no_anonymous_client_has_the_name_of_a_certified_one() {
        let stated = |client, name: &[u8; 4]| {
            confined(&Issued::default(), client, &[&[op::EXCHANGE_ID, 0, 0, 4, u32::from_be_bytes(*name)]])
        };
        for anonymous in [b"host", b"~ost", b"_ost"] {
            for certified in [b"host", b"~ost"] {
                assert_ne!(stated(Client::Anonymous, anonymous), stated(Client::Reader, certified));
            }
        }
        assert_eq!(marked_record("::ffff:127.0.0.3-(4:host)").unwrap(), "::ffff:127.0.0.3-(4:~ost)");
        assert_eq!(["::ffff:127.0.0.2-(4:host)", "127.0.0.3-(4:~ost)"].map(marked_record), [None, None]);
    }

    #[test]
    fn a_handle_cannot_hide_a_generation_of_zero() {
        let handle = |length: u8, tail: &[u8]| [&[0x43, 0, 0, 1, length, 0x43][..], &[7; 16], tail].concat();
        assert!(has_generation(&handle(26, &[1, 12, 0, 0, 0, 0xf4, 0x96, 0xce, 0x0f])));
        assert!(!has_generation(&handle(26, &[1, 12, 0, 0, 0, 0, 0, 0, 0])));
        assert!(!has_generation(&handle(30, &[1, 12, 0, 0, 0, 0, 0, 0, 0, 1, 1, 1, 1])));
        assert!(!has_generation(&handle(22, &[1, 12, 0, 0, 0, 1, 1, 1, 1])));
    }
}
