//! Keeps the volumes of disconnected guests attached while the node cannot report those guests to metad.
//!
//! Below feature level 4, metad knows a guest only by its session, and an idle QEMU does not reconnect. A *stand-in* is an
//! export without I/O that resumes in the guest's place, which a leader of any release understands. It passes the same
//! checks as the guest, so it never takes a volume from another node.
//!
//! # Invariants
//!
//! - The guest's record follows the stand-in, as it would follow the guest's own connection.
//! - No stand-in starts while another export of its branch is resuming. Their epochs could arrive out of order, which
//!   breaks exports.

use crate::clients::{ClientId, Key, SharedClients};
use node::{Event, ResumePoint};
use proto::{BranchId, ExportId, ShardId, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// The hub counts the clients' exports from 0.
const FIRST_ID: u64 = 1 << 63;
/// The least time between two attempts for a guest. It is below the timeout of an open, so a volume that waits for its
/// drives is requested again before its session closes.
const RETRY_INTERVAL: Span = Span::secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Opening,
    Open,
    Ended,
}

struct StandIn {
    key: Key,
    point: ResumePoint,
    phase: Phase,
    retry_at: Time,
}

/// The stand-ins of one shard.
#[derive(Default)]
pub(super) struct StandIns {
    /// The clients that have a record but will not return, or `None` if the node needs no stand-ins.
    pub departed: Option<BTreeSet<ClientId>>,
    all: BTreeMap<ExportId, StandIn>,
    started: u64,
}

fn branch_of(point: ResumePoint) -> Option<BranchId> {
    if let ResumePoint::Volume { branch, .. } = point { Some(branch) } else { None }
}

impl StandIns {
    /// Returns the events that start and end stand-ins. `resuming` has the points from which clients are resuming.
    pub fn update(
        &mut self,
        now: Time,
        shard: ShardId,
        records: &SharedClients,
        resuming: impl Iterator<Item = ResumePoint>,
    ) -> Vec<Event> {
        let mut wanted = BTreeMap::new();
        if let Some(departed) = &self.departed {
            wanted = records.absent_guests();
            wanted.retain(|key, _| !departed.contains(&key.client));
        }
        let mut events = Vec::new();
        self.all.retain(|&export, own| {
            let stays = match own.phase {
                Phase::Opening => true,
                Phase::Open => wanted.get(&own.key) == Some(&own.point),
                Phase::Ended => now < own.retry_at,
            };
            if stays {
                wanted.remove(&own.key);
            } else if own.phase == Phase::Open {
                events.push(Event::CloseExport { export });
            }
            stays
        });
        if wanted.is_empty() {
            return events;
        }
        let opening = self.all.values().filter(|own| own.phase == Phase::Opening).map(|own| own.point);
        let mut busy: BTreeSet<BranchId> = opening.chain(resuming).filter_map(branch_of).collect();
        for (key, point) in wanted {
            if branch_of(point).is_some_and(|branch| shard.owns(branch) && busy.insert(branch)) {
                let export = ExportId(FIRST_ID + self.started);
                self.started += 1;
                events.push(Event::ResumeExport { export, volume: key.volume.clone(), from: point });
                self.all.insert(
                    export,
                    StandIn { key, point, phase: Phase::Opening, retry_at: now + RETRY_INTERVAL },
                );
            }
        }
        events
    }

    /// Handles an export that has opened, continues in a new session, or is fenced. Returns whether it is a stand-in.
    pub fn advance(&mut self, records: &mut SharedClients, export: ExportId, point: ResumePoint) -> bool {
        let Some(own) = self.all.get_mut(&export) else { return false };
        let mut records = records.change();
        // The guest may have returned, and its record may even describe another volume by now.
        if records.get(&own.key).is_some_and(|disk| disk.point == own.point) {
            records.advance(&own.key, point);
        }
        own.point = point;
        own.phase = Phase::Open;
        true
    }

    /// Handles an export that the state machine has refused or closed.
    pub fn end(&mut self, export: ExportId) {
        if let Some(own) = self.all.get_mut(&export) {
            own.phase = Phase::Ended;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::{Clients, Disk};
    use proto::Epoch;

    const FIRST: ExportId = ExportId(FIRST_ID);
    const SHARD: ShardId = ShardId { index: 0, count: 1 };

    fn disk(epoch: u32) -> Disk {
        Disk {
            point: ResumePoint::Volume { branch: BranchId(1), epoch: Epoch(epoch) },
            size: 4096,
            read_only: false,
        }
    }

    fn guest() -> Key {
        Key { client: ClientId::Process { boot: String::new(), pid: 1, start: 1 }, volume: "v".into() }
    }

    fn update(own: &mut StandIns, records: &SharedClients, secs: u64) -> Vec<Event> {
        own.update(Time::ZERO + Span::secs(secs), SHARD, records, std::iter::empty())
    }

    /// Returns the state after a restart, with a stand-in that is opening.
    fn restarted() -> (StandIns, SharedClients) {
        let mut before = Clients::default();
        before.connect(&guest(), disk(1), 0);
        let records = SharedClients::from(Clients::load(&before.begin_save().unwrap(), [0; 16]).unwrap());
        let mut own = StandIns { departed: Some(BTreeSet::new()), ..StandIns::default() };
        assert!(own.update(Time::ZERO, SHARD, &records, std::iter::once(disk(1).point)).is_empty());
        assert!(
            matches!(update(&mut own, &records, 0)[..], [Event::ResumeExport { from, .. }] if from == disk(1).point)
        );
        (own, records)
    }

    #[test]
    fn a_stand_in_lasts_until_its_guest_returns_exits_is_fenced_or_is_reported() {
        let ends: [fn(&mut StandIns, &mut SharedClients); 4] = [
            |_, records| records.change().connect(&guest(), disk(2), 0),
            |own, _| own.departed = Some([guest().client].into()),
            |own, records| assert!(own.advance(records, FIRST, ResumePoint::Fenced)),
            |own, _| own.departed = None,
        ];
        for end in ends {
            let (mut own, mut records) = restarted();
            own.advance(&mut records, FIRST, disk(2).point);
            assert_eq!(records.get(&guest()), Some(disk(2)));
            assert!(update(&mut own, &records, 60).is_empty());
            end(&mut own, &mut records);
            assert!(
                matches!(update(&mut own, &records, 60)[..], [Event::CloseExport { export }] if export == FIRST)
            );
        }
    }

    #[test]
    fn a_refused_stand_in_tries_again_after_a_pause() {
        let (mut own, records) = restarted();
        own.end(FIRST);
        assert!(update(&mut own, &records, 1).is_empty());
        assert!(matches!(update(&mut own, &records, 5)[..], [Event::ResumeExport { .. }]));
    }

    #[test]
    fn a_late_stand_in_does_not_fence_a_guest_that_has_moved_on() {
        let (mut own, mut records) = restarted();
        records.change().connect(&guest(), disk(3), 0);
        own.advance(&mut records, FIRST, ResumePoint::Fenced);
        assert_eq!(records.get(&guest()), Some(disk(3)));
    }
}
