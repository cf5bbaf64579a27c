//! Remembers which client has used which volume, so that a client that reconnects is not taken for a new guest.
//!
//! A guest caches data, so it must not continue on a volume that has changed behind it. Suppose that blockd is down, a
//! guest on another host writes to the volume, and the first guest's QEMU then reconnects. In NBD, that QEMU looks
//! exactly like one that has just started. [`Clients`] therefore keeps a *record* for each [`ClientId`] and export
//! name, with the state of the volume that the client has seen ([`ResumePoint`]). The node's state machine decides from
//! that point whether the client may continue.
//!
//! The exports of all shards update the records when a client opens or closes a volume, and the control thread stores
//! them in the state directory. See `docs/design/attaching.md#recognizing-a-guest`.
//!
//! # Terms
//!
//! - A *fenced* client may not continue. It is admitted, but all its requests fail.
//! - A *plain volume* is opened by its name alone, and not as `VOLUME@SNAPSHOT` or `VOLUME:TICKET`. A *ticket* is a secret
//!   number that reserves a volume for one owner.
//! - A *lost* guest has no connection and may still be running, and blockd cannot see its exit. An example is a guest on
//!   another host whose TCP connection has broken.
//! - An identity is *shared* if several programs can have it, such as all programs of one user on a remote host.
//!
//! # Invariants
//!
//! - A client can do I/O only once its record is durable ([`Clients::is_durable`]). After a crash, it would otherwise pass
//!   for a new guest.
//! - A record that is [`ResumePoint::Fenced`] stays so until it is removed, so reconnecting does not lift a fence.
//! - A record with a connection is never removed.
//! - The record of a lost guest neither expires nor ends with another program's close ([`Clients::set_lost`]).

mod identity;
mod shared;

pub use identity::ClientId;
pub use shared::SharedClients;

use identity::Presence;
use node::ResumePoint;
use proto::control::clients::OpenView;
use proto::{ReaderPurpose, Span, Time};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The file in the state directory that holds the records, as one line of JSON each.
pub const FILE: &str = "clients";
/// Interval between checks whether disconnected clients still exist, in seconds.
const CHECK_INTERVAL_SECS: u64 = 10;
/// How long a disconnected client is remembered if blockd cannot tell whether it exists, in seconds. Only time
/// during which blockd runs counts. It does not apply to a lost guest.
const UNKNOWN_EXPIRY_SECS: u64 = 24 * 3600;
/// The most records without a connection per client. It bounds the records of a long-lived process that opens one
/// volume after another and never closes them properly. Plain volumes are counted apart from the other exports,
/// because only a record fences their guests: see [`Clients::has_room_for`].
const DISCONNECTED_MAX: usize = 1024;
/// How long blockd expects a kernel device or a remote reader to reconnect, in seconds. Either may have been removed or
/// have moved to another node, which blockd cannot see.
const PROMPT_RETURN_SECS: u64 = 120;

/// Identifies a record.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Key {
    /// The client.
    pub client: ClientId,
    /// The name under which the client opened the volume or snapshot, without the declaration of a purpose.
    pub volume: String,
    /// The purpose that blockd has accepted. It is always that of a guest for a plain volume.
    pub purpose: ReaderPurpose,
}

impl Key {
    /// Returns the key of a client that has declared no purpose.
    pub(crate) fn of_guest(client: ClientId, volume: String) -> Key {
        Key { client, volume, purpose: ReaderPurpose::Guest }
    }

    /// Returns whether a local client that runs as `uid` may declare a purpose. `daemons` are the user IDs of blockd and of
    /// the backup daemon.
    ///
    /// Root and those users control blockd anyway, but root in a container does not, and the service of kernel
    /// devices acts for other users. The writer of a plain volume always needs the protection of a guest.
    pub(crate) fn may_declare_purpose(&self, uid: u32, daemons: &[u32]) -> bool {
        let is_trusted = uid == 0 || daemons.contains(&uid);
        is_trusted && matches!(self.client, ClientId::Process { .. }) && !self.is_plain_volume()
    }

    /// Returns whether the name has neither a snapshot nor a ticket. A ticket identifies and fences its owner by itself.
    pub(crate) fn is_plain_volume(&self) -> bool {
        !self.volume.contains(['@', ':'])
    }

    /// Returns whether the client may mark blocks as lost, which is reserved for the holder of a volume.
    ///
    /// A holder is a local daemon, and metad checks its ticket before the volume opens. The device of a published
    /// volume has a ticket too, but its relay does not pass the command on.
    pub(crate) fn may_mark_lost(&self) -> bool {
        !self.client.is_remote() && self.volume.contains(':')
    }

    /// Returns whether this may be a guest whose exit blockd cannot see.
    fn can_be_lost(&self) -> bool {
        self.is_plain_volume()
            && matches!(self.client, ClientId::User { .. } | ClientId::HiddenProcess { .. })
    }
}

/// The disk as its client knows it. A fenced client is shown the same disk again, even if the volume is gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Disk {
    /// The point from which the client may continue.
    pub point: ResumePoint,
    /// The size in bytes.
    pub size: u64,
    /// True for a snapshot.
    pub read_only: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    disk: Disk,
    /// For how long the client has had no connection, in seconds.
    disconnected_secs: u64,
    /// Whether the client itself has ended its last connection. It then no longer keeps the volume in use.
    #[serde(default)]
    has_left: bool,
    /// See [`Clients::set_lost`]. It is not stored, because a restart loses every guest that has not left.
    #[serde(skip)]
    is_lost: bool,
    #[serde(skip)]
    connections: usize,
    /// The shard of the latest connection.
    #[serde(skip)]
    shard: u8,
    /// The change that created the record. It is 0 for a record that was loaded.
    #[serde(skip)]
    created_by: u64,
}

impl Record {
    /// Returns whether the client is connected or expected back, provided that it still exists.
    fn keeps_in_use(&self, key: &Key) -> bool {
        if !key.purpose.is_expected_back() {
            return self.connections > 0;
        }

        let client = &key.client;
        let returns_promptly =
            matches!(client, ClientId::Mapping { .. }) || (client.is_remote() && self.disk.read_only);
        let is_overdue = returns_promptly && self.disconnected_secs > PROMPT_RETURN_SECS;
        !self.has_left && !is_overdue
    }
}

/// The records of all clients of a node.
#[derive(Debug, Default)]
pub struct Clients {
    boot: String,
    records: BTreeMap<Key, Record>,
    /// The number of changes to the records so far.
    changes: u64,
    /// The value of `changes` when the latest save began.
    submitted: u64,
    /// The value of `changes` when the latest successful save began.
    saved: u64,
    /// Whether a save is in progress.
    saving: bool,
    /// When to look for clients that are gone, and to retry a failed save.
    check_at: Option<Time>,
}

impl Clients {
    /// Loads the records from the content of [`FILE`]. `boot` is the kernel's boot id.
    ///
    /// # Errors
    /// Fails if a line is not a valid record.
    pub fn load(text: &str, boot: [u8; 16]) -> serde_json::Result<Clients> {
        let mut records: BTreeMap<Key, Record> =
            text.lines().map(serde_json::from_str::<(Key, Record)>).collect::<Result<_, _>>()?;
        // The restart has broken every connection, and the guests behind them may still be running.
        for (key, record) in &mut records {
            record.is_lost = key.can_be_lost() && !record.has_left;
        }
        Ok(Clients { boot: hex::encode(boot), records, check_at: Some(Time::ZERO), ..Clients::default() })
    }

    /// Returns the boot id in the form that [`ClientId`] uses.
    #[must_use]
    pub fn boot(&self) -> &str {
        &self.boot
    }

    /// Returns the disk that the client knows, or `None` if it is a new guest.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Disk> {
        self.records.get(key).map(|record| record.disk)
    }

    /// Returns the shard on which a fenced client still has a connection.
    #[must_use]
    pub fn fenced_on(&self, key: &Key) -> Option<u8> {
        let record = self.records.get(key)?;
        let is_fenced = record.disk.point == ResumePoint::Fenced;
        if is_fenced && record.connections > 0 { Some(record.shard) } else { None }
    }

    /// Counts a connection on `shard` that is about to be given `disk`. It must wait for [`Clients::is_durable`].
    pub fn connect(&mut self, key: &Key, disk: Disk, shard: u8) {
        let record = self.records.entry(key.clone()).or_insert_with(|| {
            self.changes += 1;
            Record {
                disk,
                disconnected_secs: 0,
                has_left: false,
                is_lost: false,
                connections: 0,
                shard,
                created_by: self.changes,
            }
        });
        record.connections += 1;
        record.shard = shard;

        // These two fields are stored, so resetting them needs a save.
        if record.disconnected_secs > 0 {
            record.disconnected_secs = 0;
            self.changes += 1;
        }
        if record.has_left {
            record.has_left = false;
            self.changes += 1;
        }

        self.advance(key, disk.point);
    }

    /// Records a new point for a connected client.
    pub fn advance(&mut self, key: &Key, point: ResumePoint) {
        let Some(record) = self.records.get_mut(key) else { return };
        // A fence is final. The client's next flush would otherwise succeed although its earlier writes may be gone.
        if record.disk.point == ResumePoint::Fenced {
            return;
        }

        if record.disk.point != point {
            record.disk.point = point;
            self.changes += 1;
        }
    }

    /// Ends a connection. If it is the last one and the client has `closed` the volume deliberately, the client is
    /// a new guest from now on, unless it shares its identity with a lost guest.
    pub fn disconnect(&mut self, now: Time, key: &Key, closed: bool) {
        let Some(record) = self.records.get_mut(key) else { return };
        record.connections -= 1;
        if record.connections > 0 {
            return;
        }

        // The close may come from `qemu-img info` on the host of a lost guest. Removing the record would then let that
        // guest return as a new one.
        let may_be_other_program = record.is_lost && key.client.is_shared();
        let guest_has_ended = closed && !may_be_other_program;
        // No I/O has been done under a record that is not durable, so there is nothing to protect.
        let is_unused = record.created_by > self.saved;
        if guest_has_ended || is_unused {
            self.records.remove(key);
            self.changes += 1;
        } else {
            self.check_at.get_or_insert(now + Span::secs(CHECK_INTERVAL_SECS));
            self.limit_records_of(&key.client);
        }
    }

    /// Records that the client, and not blockd, has ended a connection. Call it after [`Clients::disconnect`].
    pub fn note_left(&mut self, key: &Key) {
        let Some(record) = self.records.get_mut(key) else { return };
        if record.connections > 0 {
            return;
        }

        // With a shared identity, the program that has left need not be the lost guest.
        if !key.client.is_shared() {
            record.is_lost = false;
        }
        record.has_left = !record.is_lost;
        self.changes += 1;
    }

    /// Records whether a guest may still be running after its connection has broken. Call it before
    /// [`Clients::disconnect`]. It has no effect on clients whose exit blockd can see.
    ///
    /// A new connection does not prove that such a *lost* guest is back: it may come from `qemu-img info` on the same host.
    ///
    /// A fenced local guest with a shared identity stays lost until [`Clients::forget_lost`]. Another container could
    /// otherwise lift its fence. For remote guests, the administrator has accepted that risk.
    pub fn set_lost(&mut self, key: &Key, is_lost: bool) {
        let Some(record) = self.records.get_mut(key) else { return };
        let keeps_fence =
            record.disk.point == ResumePoint::Fenced && key.client.is_shared() && !key.client.is_remote();
        let becomes_lost = is_lost && key.can_be_lost();
        let stays_lost = record.is_lost && keeps_fence;
        record.is_lost = becomes_lost || stays_lost;
    }

    /// Forgets the lost guests of `volume`, which an administrator has declared dead, and returns their number. A record
    /// with a connection stays until that is closed.
    pub fn forget_lost(&mut self, volume: &str) -> u32 {
        let mut count = 0_u32;
        self.records.retain(|key, record| {
            if key.volume != volume || !record.is_lost {
                return true;
            }
            record.is_lost = false;
            count += 1;
            record.connections > 0
        });
        self.changes += u64::from(count);
        count
    }

    /// Returns the volumes and snapshots that the clients have open. metad checks them before it destroys data. Each comes
    /// with its client if that has yet to reconnect.
    fn views(&self) -> Vec<(OpenView, Option<ClientId>)> {
        let view = |(key, record): (&Key, &Record)| {
            let view = match record.disk.point {
                // The owner of a ticket may move to another node. Its publication or hold protects the volume.
                ResumePoint::Volume { .. } if key.volume.contains(':') => return None,
                ResumePoint::Volume { branch, epoch } => OpenView::Volume(branch, epoch),
                ResumePoint::Snapshot { branch, generation, .. } => OpenView::Snapshot(branch, generation),
                ResumePoint::Fenced => return None,
            };
            if !record.keeps_in_use(key) {
                return None;
            }
            let absent_client = if record.connections == 0 { Some(key.client.clone()) } else { None };
            Some((view, absent_client))
        };
        self.records.iter().filter_map(view).collect()
    }

    /// Returns false if `key` is a further plain volume of a client that has left too many unclosed.
    ///
    /// The open is then refused. Forgetting an older record instead could let an outdated guest return as a new one.
    #[must_use]
    pub fn has_room_for(&self, key: &Key) -> bool {
        if !key.is_plain_volume() || self.records.contains_key(key) {
            return true;
        }
        let unclosed = self.disconnected(&key.client).filter(|(key, _)| key.is_plain_volume()).count();
        unclosed < DISCONNECTED_MAX
    }

    /// Returns the client's records that have no connection.
    fn disconnected(&self, client: &ClientId) -> impl Iterator<Item = (&Key, &Record)> {
        // The keys are sorted by client, and no name is less than the empty one.
        let first = Key::of_guest(client.clone(), String::new());
        let own = self.records.range(first..).take_while(move |(key, _)| key.client == *client);
        own.filter(|(_, record)| record.connections == 0)
    }

    /// Forgets the client's oldest snapshot or ticket if it has too many. A refusal would stop a long-lived backup program.
    fn limit_records_of(&mut self, client: &ClientId) {
        let others = Vec::from_iter(self.disconnected(client).filter(|(key, _)| !key.is_plain_volume()));
        if others.len() > DISCONNECTED_MAX
            && let Some((oldest, _)) = others.into_iter().min_by_key(|(_, record)| record.created_by)
        {
            let oldest = oldest.clone();
            tracing::warn!(
                ?client,
                volume = oldest.volume,
                "client has left too many exports unclosed; forgetting one"
            );
            self.records.remove(&oldest);
            self.changes += 1;
        }
    }

    /// Returns whether the client would still be recognized after a crash.
    #[must_use]
    pub fn is_durable(&self, key: &Key) -> bool {
        self.records.get(key).is_some_and(|record| record.created_by <= self.saved)
    }

    /// Returns when [`Clients::maintain`] next has work, or `Time::NEVER`.
    #[must_use]
    pub fn next_wake(&self) -> Time {
        self.check_at.unwrap_or(Time::NEVER)
    }

    /// Removes the records of clients that are gone, and retries a save that failed.
    pub fn maintain(&mut self, now: Time) {
        if self.next_wake() > now {
            return;
        }

        let before = self.records.len();
        self.records.retain(|key, record| {
            if record.connections > 0 {
                return true;
            }
            record.disconnected_secs = record.disconnected_secs.saturating_add(CHECK_INTERVAL_SECS);
            match key.client.presence(&self.boot) {
                Presence::Running => true,
                Presence::Gone => false,
                // A lost guest can stay idle for any length of time, and must still be recognized afterwards.
                Presence::Unknown => record.is_lost || record.disconnected_secs <= UNKNOWN_EXPIRY_SECS,
            }
        });

        // Counting a change causes a save.
        let save_has_failed = !self.saving && self.saved < self.submitted;
        if save_has_failed || self.records.len() < before {
            self.changes += 1;
        }

        let has_disconnected = self.records.values().any(|record| record.connections == 0);
        self.check_at = if has_disconnected { Some(now + Span::secs(CHECK_INTERVAL_SECS)) } else { None };
    }

    /// Returns the new content of [`FILE`] if the records have changed and no save is in progress.
    /// [`Clients::finish_save`] must follow.
    pub fn begin_save(&mut self) -> Option<String> {
        if self.saving || self.submitted == self.changes {
            return None;
        }

        self.saving = true;
        self.submitted = self.changes;
        let line = |entry| serde_json::to_string(&entry).expect("a record is representable in JSON") + "\n";
        Some(self.records.iter().map(line).collect())
    }

    /// Handles the result of a save.
    pub fn finish_save(&mut self, now: Time, succeeded: bool) {
        self.saving = false;
        if succeeded {
            self.saved = self.submitted;
        } else {
            self.check_at.get_or_insert(now + Span::secs(CHECK_INTERVAL_SECS));
        }
    }

    /// Returns whether no save is in progress or due.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.saving && self.submitted == self.changes
    }
}

#[cfg(test)]
mod tests;
