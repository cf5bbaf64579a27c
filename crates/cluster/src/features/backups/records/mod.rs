//! The state that metad keeps for clients that manage volumes, such as the backup daemons.
//!
//! - A *record* is one object of [`schema::backups`], such as a repository or a task. Versions let several daemons
//!   compete for one.
//! - A [`Hold`] keeps guests away from a volume whose contents are absent or belong to such a daemon.
//! - A volume's [`Activity`] says when guests have used it, for lifecycle rules.
//!
//! `records.proto` has the clients' view, and `docs/decisions/0041-backups.md` the reasons.
//!
//! # Invariants
//!
//! - Only existing volumes, including those in the trash, have a hold or an activity.
//! - Only a guest with the current ticket has a session of a held volume.

pub(super) mod calls;
pub(super) mod commands;

pub use schema::event::RecordEvent;
pub use schema::refusal::RecordRefusal;

use proto::control::clients::ClientReport;
use proto::{NodeId, VolumeId};
use schema::backups::Object;
use schema::refusal::AdminRefusal;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const KEY_MAX: usize = 512;
const VALUE_MAX: usize = 256 << 10;
/// The limit on the bytes of one commit, which keeps a Raft entry small.
const COMMIT_MAX: usize = 1 << 20;
const TEXT_MAX: usize = 1000;

/// A stored record.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Its key.
    pub key: String,
    /// Its value, which may be a secret.
    pub value: String,
    /// The log index at which it was last written.
    pub version: u64,
    /// Identifies its row, because rows have numeric keys.
    row: (u64, u32),
}

impl std::fmt::Debug for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Record({}, version {})", self.key, self.version)
    }
}

/// The reservation of a volume for the holder of a ticket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hold {
    /// One word for listings, such as `standby`.
    pub kind: String,
    /// Completes the sentence "Volume NAME is ...".
    pub reason: String,
    /// The holder opens the volume as `NAME:TICKET`, with this number in hexadecimal.
    pub ticket: u64,
}

/// When guests have used a volume, in Unix milliseconds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Activity {
    /// The latest attach or detach, or when the volume last entered service.
    pub last_used_ms: u64,
    /// The latest attaches, oldest first.
    pub attaches_ms: Vec<u64>,
}

/// An atomic change of records and holds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Commit {
    /// The version that each of these records must have, or 0 if it must not exist.
    pub expected: BTreeMap<String, u64>,
    /// The new value of each of these records, or `None` to delete it.
    pub writes: BTreeMap<String, Option<String>>,
    /// The new hold of each of these volumes, or `None` to release it.
    pub holds: BTreeMap<VolumeId, Option<Hold>>,
    /// An entry for the event log.
    pub event: Option<RecordEvent>,
}

/// This module's part of the replicated state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Records {
    pub(crate) rows: BTreeMap<(u64, u32), Record>,
    /// The row of each key.
    by_key: BTreeMap<String, (u64, u32)>,
    /// The values of `rows`.
    decoded: schema::backups::Records,
    pub(crate) holds: BTreeMap<VolumeId, Hold>,
    pub(crate) activities: BTreeMap<VolumeId, Activity>,
    /// The latest report of each node's clients.
    pub(crate) clients: BTreeMap<NodeId, ClientReport>,
}

impl Records {
    pub(crate) fn insert(&mut self, record: Record) {
        self.decoded.insert(&record.key, &record.value, record.version);
        self.by_key.insert(record.key.clone(), record.row);
        self.rows.insert(record.row, record);
    }
}

impl Commit {
    /// Checks the limits, and that each written record is of a known kind and is valid. The leader calls this before it
    /// proposes the commit, because the effect of a released command cannot change.
    pub fn check(&self) -> Result<(), AdminRefusal> {
        self.validate()?;
        for (key, json) in self.writes.iter().filter_map(|(key, json)| Some((key, json.as_ref()?))) {
            // The decoder's error may quote a secret.
            let invalid = || RecordRefusal::Invalid {
                problem: format!("{key} does not have the form of any known record"),
            };
            Object::decode(key, json).and_then(Result::ok).ok_or_else(invalid)?.validate()?;
        }
        Ok(())
    }

    fn validate(&self) -> Result<(), RecordRefusal> {
        let invalid = |problem: &str| Err(RecordRefusal::Invalid { problem: problem.into() });
        let is_key = |key: &String| {
            (1..=KEY_MAX).contains(&key.len()) && key.bytes().all(|byte| byte.is_ascii_graphic())
        };
        let lengths =
            || self.writes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, String::len));
        let holds = self.holds.values().flatten().flat_map(|hold| [&hold.kind, &hold.reason]);
        let mut texts = holds.chain(self.event.iter().flat_map(|event| [&event.kind, &event.text]));
        if !self.expected.keys().chain(self.writes.keys()).all(is_key) {
            invalid("a key must be 1 to 512 printable ASCII characters without spaces")
        } else if lengths().any(|length| length > VALUE_MAX) || lengths().sum::<usize>() > COMMIT_MAX {
            invalid("a record may have 256 KiB, and a commit 1 MiB")
        } else if texts.any(|text| text.len() > TEXT_MAX || text.chars().any(char::is_control)) {
            invalid("the text of a hold or an event must be one line of at most 1,000 bytes")
        } else {
            Ok(())
        }
    }
}
