//! The state of each guest, and the generation of its requests.
//!
//! Each guest uses one volume. A client is one export of that volume, opened in one process. A guest normally
//! has one client, but has several during a takeover or a live migration. This module draws random requests
//! and translates requests and results into history entries for the checker. Requests that are pending when
//! their client ends have an unknown outcome.

use crate::cluster::net::HostIndex;
use crate::counts::{Counts, Guest};
use crate::properties::cut::Image;
use crate::rng::Rng;
use crate::scenario::RequestMix;
use crate::workload::layout::{InvalidRead, Layout, locate_block};
use history_checker::{Entry, OpId, OpKind, Outcome, VolumeNumber, ZERO};
use node::ResumePoint;
use proto::limits::{BLOCK, SECTOR};
use proto::message::{BlockState, Run};
use proto::{BranchId, Epoch, ExportId, Generation, Level, SnapshotId, Ticket, Time};
use replication::{GuestData, GuestError, GuestOp, GuestReply, GuestRequest};
use schema::v1::FreezeState;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientState {
    /// `OpenExport` has been sent.
    Opening,
    Open,
    /// The client issues no new requests, and closes when the pending ones have completed.
    Leaving,
    Closed,
}

#[derive(Debug)]
struct Pending {
    op: OpId,
    /// Whether the request is anything other than a read or a status query.
    changes: bool,
    /// The base generation of a changed-blocks query. Blocks reported as unchanged must match that view.
    since: Option<Generation>,
    offset: u64,
    len: u64,
}

/// One export of a volume, opened in one process.
#[derive(Debug)]
pub struct Client {
    /// Identifies the client to the checker. Assigned when the export opens, and increases per volume.
    pub number: u32,
    pub host: HostIndex,
    pub run_id: u64,
    pub export: ExportId,
    pub state: ClientState,
    pub since: Time,
    /// The guest has moved to another client. This one keeps issuing requests for a while.
    pub displaced: bool,
    /// This is the end of a live migration on which the guest is not running. It only reads.
    pub standby: bool,
    /// The ticket with which a published volume was opened.
    pub ticket: Option<u64>,
    /// The point from which the client would resume, once it has been open.
    pub point: Option<ResumePoint>,
    /// The volume size in blocks, as last reported to this export.
    pub size: u64,
    pending: BTreeMap<Ticket, Pending>,
}

impl Client {
    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }
    pub fn alive(&self) -> bool {
        self.state != ClientState::Closed
    }
}

/// The freezes of one volume. See the `freeze` module.
#[derive(Debug, Default)]
pub struct Freezer {
    /// The round that the leader has last ordered, or 0.
    pub order: u64,
    pub mapping: u64,
    pub round: u64,
    pub state: FreezeState,
    /// The snapshots that existed when the latest freeze began.
    pub earlier: BTreeSet<SnapshotId>,
    /// The snapshots that may be marked as quiesced.
    pub covered: BTreeSet<SnapshotId>,
}

/// A volume and the guest that uses it.
#[derive(Debug)]
pub struct Volume {
    pub name: String,
    pub number: VolumeNumber,
    pub layout: Layout,
    pub mix: RequestMix,
    /// The drives are small, so writes may fail for lack of space.
    pub small_drives: bool,
    /// Set once the volume exists, and never changed. A rollback creates a new `Volume` with the same name.
    pub branch: Option<BranchId>,
    /// The view that supplies the blocks that are absent from the branch.
    pub parent: Option<Level>,
    /// Set when the volume is deleted or rolled back, to the last epoch in which it can have been written.
    pub ended_at: Option<Epoch>,
    /// The volume is in the trash. It cannot be opened, but may be restored with all its data.
    pub trashed: bool,
    /// The guest stays detached for an admin operation.
    pub keep_detached: bool,
    /// The guest issues no requests because it is about to migrate.
    pub frozen: bool,
    /// Both ends of the guest's migration outlive their node's process, and a script reconnects them.
    pub reconnects: bool,
    /// The guest only reads.
    pub is_idle: bool,
    /// The guest stays idle until this time.
    pub idle_until: Time,
    pub freezer: Freezer,
    pub clients: Vec<Client>,
    /// The number of the newest client that was served.
    served: u32,
    /// The newest session epoch that served that client.
    served_epoch: Epoch,
    tickets: u64,
}

/// A generated request, in the forms that the node and the checker need.
struct Generated {
    op: GuestOp,
    kind: OpKind,
    since: Option<Generation>,
    offset: u64,
    len: u64,
}

impl Volume {
    pub fn new(
        name: String,
        number: VolumeNumber,
        layout: Layout,
        mix: RequestMix,
        small_drives: bool,
    ) -> Volume {
        Volume {
            name,
            number,
            layout,
            mix,
            small_drives,
            branch: None,
            parent: None,
            ended_at: None,
            trashed: false,
            keep_detached: false,
            frozen: false,
            reconnects: false,
            is_idle: false,
            idle_until: Time::ZERO,
            freezer: Freezer::default(),
            clients: vec![],
            served: 0,
            served_epoch: Epoch(0),
            tickets: 0,
        }
    }

    pub fn client(&mut self, host: HostIndex, run_id: u64, export: ExportId) -> Option<&mut Client> {
        self.clients
            .iter_mut()
            .find(|c| c.host == host && c.run_id == run_id && c.export == export && c.alive())
    }
    /// Returns whether the volume is neither deleted nor in the trash.
    pub fn is_live(&self) -> bool {
        self.ended_at.is_none() && !self.trashed
    }
    /// Removes and returns the clients that are still opening.
    pub fn take_opening(&mut self) -> Vec<Client> {
        self.clients.extract_if(.., |c| c.state == ClientState::Opening).collect()
    }
    /// Removes and returns the live client of the given export.
    pub fn take_client(&mut self, host: HostIndex, run_id: u64, export: ExportId) -> Vec<Client> {
        let is = |c: &mut Client| (c.host, c.run_id, c.export) == (host, run_id, export) && c.alive();
        self.clients.extract_if(.., is).collect()
    }
    /// Returns the client on which the guest currently runs.
    pub fn current_client(&self) -> Option<&Client> {
        self.clients.iter().rev().find(|c| c.alive() && !c.displaced)
    }

    pub fn add_client(&mut self, host: HostIndex, run_id: u64, export: ExportId, now: Time) {
        self.clients.push(Client {
            number: 0,
            host,
            run_id,
            export,
            state: ClientState::Opening,
            since: now,
            displaced: false,
            standby: false,
            ticket: None,
            point: None,
            size: 0,
            pending: BTreeMap::new(),
        });
    }

    /// Marks an export as open that is a migration standby or has no local session. The checker treats it as
    /// the same client as the one being served.
    pub fn opened_standby(&mut self, at: (HostIndex, u64, ExportId), now: Time) {
        let number = self.served;
        if let Some(c) = self.client(at.0, at.1, at.2) {
            c.number = number;
            c.state = ClientState::Open;
            c.since = now;
        }
    }

    /// Returns whether the guest's region extends beyond the size known to `client`, so that the volume must
    /// grow.
    pub fn must_grow(&self, client: &Client) -> bool {
        client.size < self.layout.first + self.layout.blocks
    }

    pub fn newest_client(&self) -> u32 {
        self.served
    }

    /// Allocates the next client number, and returns the checker's entry.
    pub fn begin_client(&mut self) -> Entry {
        self.served += 1;
        Entry::Attached { volume: self.number, client: self.served }
    }

    fn is_shared(&self) -> bool {
        self.clients.iter().any(|c| c.alive() && c.number > 0 && c.number == self.served)
    }

    /// Records the epoch that served a request of the newest client. A handover raises it without a new
    /// client.
    pub fn served_by(&mut self, at: (HostIndex, u64, ExportId), epoch: Epoch) {
        let served = self.served;
        if self.client(at.0, at.1, at.2).is_some_and(|c| c.number == served) {
            self.served_epoch = self.served_epoch.max(epoch);
        }
    }

    /// Marks an export as open on a session of `epoch`, assigns its client number, and returns the checker's
    /// entry.
    pub fn opened(&mut self, at: (HostIndex, u64, ExportId), epoch: Epoch, now: Time) -> Option<Entry> {
        // Exports of one volume in one process share a session, so they do not count as a newer client.
        // Neither does an export on a session that has been superseded without knowing it.
        let shares = |c: &&Client| c.alive() && c.number > 0 && (c.host, c.run_id) == (at.0, at.1);
        let standby = self.clients.iter().filter(shares).map(|c| c.number).max();
        let number = match standby {
            Some(n) if n == self.served || epoch < self.served_epoch => n,
            None if epoch < self.served_epoch => 0,
            // The session is shared with a client that has the volume open on another node.
            None if epoch == self.served_epoch && self.is_shared() => self.served,
            _ => self.served + 1,
        };
        let c = self.client(at.0, at.1, at.2).filter(|c| c.state == ClientState::Opening)?;
        c.number = number;
        c.state = ClientState::Open;
        c.since = now;
        if number >= self.served {
            self.served = number;
            self.served_epoch = epoch;
        }
        Some(Entry::Attached { volume: self.number, client: number })
    }

    /// Ends a client and returns an unknown outcome for each of its pending requests.
    pub fn end_client(&mut self, index: usize, counts: &mut Counts) -> Vec<Entry> {
        let c = &mut self.clients[index];
        c.state = ClientState::Closed;
        let left = std::mem::take(&mut c.pending);
        left.into_values()
            .map(|p| {
                counts.guest(Guest::Unanswered);
                Entry::Complete { op: p.op, outcome: Outcome::Unknown }
            })
            .collect()
    }

    /// Generates a random request for a client. `op` identifies it to the checker.
    pub fn issue_request(
        &mut self,
        index: usize,
        op: OpId,
        since: Option<Generation>,
        rng: &mut Rng,
        counts: &mut Counts,
    ) -> (GuestRequest, Entry) {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        let writing = self.clients[index].pending.values().filter(|p| p.changes).count();
        let may_change = writing < self.mix.writers && !self.is_idle && !self.clients[index].standby;
        let blocks = self.layout.blocks.min(self.clients[index].size - self.layout.first);
        let mut drawn = self.draw(op, (may_change, blocks), rng, counts);
        if let (GuestOp::Map { offset, len }, Some(since)) = (&drawn.op, since) {
            drawn.since = Some(since);
            drawn.op = GuestOp::Changes { offset: *offset, len: *len, since };
        }
        self.issue(index, op, ticket, drawn)
    }

    /// Generates a read of `blocks` blocks, starting at `block` of the region.
    pub fn issue_read(&mut self, index: usize, op: OpId, block: u64, blocks: u64) -> (GuestRequest, Entry) {
        self.tickets += 1;
        let offset = (self.layout.first + block) * BLOCK as u64;
        let len = blocks * BLOCK as u64;
        let drawn = self.read(offset, len);
        self.issue(index, op, Ticket(self.tickets), drawn)
    }

    /// Generates a write of `blocks` blocks, starting at `block` of the region.
    pub fn issue_write(&mut self, index: usize, op: OpId, block: u64, blocks: u64) -> (GuestRequest, Entry) {
        self.tickets += 1;
        let drawn = self.write((self.layout.first + block) * BLOCK as u64, blocks * BLOCK as u64, op, false);
        self.issue(index, op, Ticket(self.tickets), drawn)
    }

    fn issue(&mut self, index: usize, op: OpId, ticket: Ticket, d: Generated) -> (GuestRequest, Entry) {
        let c = &mut self.clients[index];
        let changes = !matches!(d.kind, OpKind::Read { .. });
        c.pending.insert(ticket, Pending { op, changes, since: d.since, offset: d.offset, len: d.len });
        let entry = Entry::Invoke { op, volume: self.number, client: c.number, kind: d.kind };
        (GuestRequest { ticket, op: d.op }, entry)
    }

    /// Draws a request within the first `blocks` blocks of the region.
    fn draw(
        &mut self,
        op: OpId,
        (may_change, blocks): (bool, u64),
        rng: &mut Rng,
        counts: &mut Counts,
    ) -> Generated {
        let mix = &self.mix;
        if may_change && mix.marks > 0 && rng.permille(mix.marks) {
            counts.guest(Guest::Mark);
            let (offset, len) = self.range(false, blocks, rng);
            let fua = rng.permille(mix.fua);
            let kind = OpKind::Write { span: self.layout.registers(offset, len), value: op.0, fua };
            return Generated { op: GuestOp::MarkLost { offset, len, fua }, kind, since: None, offset, len };
        }

        let total = if may_change {
            mix.read + mix.write + mix.discard + mix.zeroes + mix.flush + mix.map
        } else {
            mix.read
        };
        let k = rng.below(total);
        let fua = rng.permille(mix.fua);
        let sub_block = rng.permille(mix.sub_block);
        if k < mix.read {
            counts.guest(Guest::Read);
            let (offset, len) = self.range(sub_block, blocks, rng);
            return self.read(offset, len);
        }
        if k < mix.read + mix.write {
            let (offset, len) = self.range(sub_block, blocks, rng);
            let partial = offset % BLOCK as u64 != 0 || len % BLOCK as u64 != 0;
            counts.guest(if partial { Guest::SubBlock } else { Guest::Write });
            if fua {
                counts.guest(Guest::Fua);
            }
            return self.write(offset, len, op, fua);
        }
        if k < mix.read + mix.write + mix.discard {
            counts.guest(Guest::Discard);
            let (offset, len) = self.range(sub_block, blocks, rng);
            let b = BLOCK as u64;
            let first = offset.div_ceil(b) * b;
            let end = (offset + len) / b * b;
            let aligned = self.layout.registers(first, end.saturating_sub(first));
            let kind = OpKind::Zero { span: aligned, fua };
            return Generated { op: GuestOp::Discard { offset, len, fua }, kind, since: None, offset, len };
        }
        if k < mix.read + mix.write + mix.discard + mix.zeroes {
            counts.guest(Guest::Zeroes);
            let (offset, len) = self.range(sub_block, blocks, rng);
            let kind = OpKind::Zero { span: self.layout.registers(offset, len), fua };
            let no_hole = rng.permille(mix.no_hole);
            return Generated {
                op: GuestOp::WriteZeroes { offset, len, fua, no_hole },
                kind,
                since: None,
                offset,
                len,
            };
        }
        if k < mix.read + mix.write + mix.discard + mix.zeroes + mix.flush {
            counts.guest(Guest::Flush);
            return Generated { op: GuestOp::Flush, kind: OpKind::Flush, since: None, offset: 0, len: 0 };
        }
        counts.guest(Guest::Map);
        let (offset, len) = self.range(false, blocks, rng);
        let kind = OpKind::Read { span: self.layout.registers(offset, len) };
        Generated { op: GuestOp::Map { offset, len }, kind, since: None, offset, len }
    }

    fn write(&self, offset: u64, len: u64, op: OpId, fua: bool) -> Generated {
        let data = GuestData { payload: self.layout.payload(offset, len, op.0, self.mix.contents) };
        let kind = OpKind::Write { span: self.layout.registers(offset, len), value: op.0, fua };
        let len32 = u32::try_from(len).expect("the request length fits in u32");
        Generated { op: GuestOp::Write { offset, len: len32, data, fua }, kind, since: None, offset, len }
    }

    fn read(&self, offset: u64, len: u64) -> Generated {
        let kind = OpKind::Read { span: self.layout.registers(offset, len) };
        let len32 = u32::try_from(len).expect("the request length fits in u32");
        Generated { op: GuestOp::Read { offset, len: len32 }, kind, since: None, offset, len }
    }

    /// Draws a byte range as (offset, length): sectors if `sub_block` is set, otherwise blocks or whole extents.
    fn range(&self, sub_block: bool, blocks: u64, rng: &mut Rng) -> (u64, u64) {
        let layout = &self.layout;
        if sub_block {
            let sectors = layout.sub_block * (BLOCK / SECTOR) as u64;
            let first = rng.below(sectors);
            let count = rng.within(1, (sectors - first).min(20));
            return (layout.first * BLOCK as u64 + first * SECTOR as u64, count * SECTOR as u64);
        }
        let (first, count) = if rng.permille(self.mix.extents) {
            let extents = blocks / 16;
            let first = rng.below(extents);
            let count = rng.within(1, (extents - first).min(self.mix.longest.div_ceil(16)));
            (first * 16, count * 16)
        } else {
            let longest = if rng.permille(700) { self.mix.longest.min(8) } else { self.mix.longest };
            // Concentrate half of the requests in a small area, so that they overlap.
            let reach = if rng.permille(500) { blocks.min(48) } else { blocks };
            let first = rng.below(reach);
            (first, rng.within(1, longest.min(blocks - first)))
        };
        ((layout.first + first) * BLOCK as u64, count * BLOCK as u64)
    }

    /// Returns whether a pending request is a flush, the only request of length zero.
    pub fn is_flush(&mut self, at: (HostIndex, u64, ExportId), ticket: Ticket) -> bool {
        self.client(at.0, at.1, at.2).and_then(|c| c.pending.get(&ticket)).is_some_and(|p| p.len == 0)
    }

    /// Returns the base generation of a pending changed-blocks query.
    pub fn since(&mut self, at: (HostIndex, u64, ExportId), ticket: Ticket) -> Option<Generation> {
        self.client(at.0, at.1, at.2)?.pending.get(&ticket)?.since
    }

    /// Converts a block status reply into the register values that it implies. `image` is the content of the
    /// base view of a changed-blocks query.
    fn status(&self, p: &Pending, runs: &[Run], image: Option<&Image>) -> Outcome {
        let mut block = p.offset / BLOCK as u64;
        let mut implied = vec![];
        for run in runs {
            for b in block..block + u64::from(run.count) {
                let registers = self.layout.of_block(b).registers();
                let seen = image.and_then(|i| i.seen.get(&locate_block(b)));
                match (p.since, run.state, seen) {
                    (None, BlockState::Zero | BlockState::Absent, _) => {
                        implied.extend(registers.map(|r| (r, ZERO)));
                    }
                    (Some(_), BlockState::Absent, Some(seen)) => {
                        implied.extend(registers.zip(seen.values.iter().copied()));
                    }
                    _ => {}
                }
            }
            block += u64::from(run.count);
        }
        let complete = block * BLOCK as u64 == p.offset + p.len;
        if complete { Outcome::Partial(implied) } else { Outcome::Read(vec![]) }
    }

    /// Completes a pending request and returns the checker's entry for its result.
    pub fn complete_request(
        &mut self,
        at: (HostIndex, u64, ExportId),
        ticket: Ticket,
        result: &Result<GuestReply, GuestError>,
        image: Option<&Image>,
        counts: &mut Counts,
    ) -> Option<Entry> {
        let layout = self.layout;
        let c = self.client(at.0, at.1, at.2)?;
        let p = c.pending.remove(&ticket)?;
        let outcome = match result {
            Ok(GuestReply::Read(pieces)) => match layout.values(p.offset, p.len, pieces) {
                Ok(values) => Outcome::Read(values),
                Err(InvalidRead::Torn(r)) => Outcome::Torn(r),
                Err(InvalidRead::Length) => Outcome::Read(vec![]),
            },
            Ok(GuestReply::Map(runs)) => self.status(&p, runs, image),
            // A replica had no space to record the discard, so it may or may not have taken effect.
            Ok(GuestReply::PartlyDiscarded) if self.small_drives => {
                counts.guest(Guest::NoSpace);
                Outcome::Unknown
            }
            Ok(GuestReply::PartlyDiscarded) => Outcome::Failed,
            Ok(_) => Outcome::Done,
            // The base snapshot may have been deleted.
            Err(_) if p.since.is_some() => Outcome::Unknown,
            // A write that failed for lack of space may or may not have taken effect.
            Err(GuestError::NoSpace) if self.small_drives => {
                counts.guest(Guest::NoSpace);
                Outcome::Unknown
            }
            Err(GuestError::SessionClosed) => {
                counts.guest(Guest::Unanswered);
                Outcome::Unknown
            }
            Err(_) => Outcome::Failed,
        };
        Some(Entry::Complete { op: p.op, outcome })
    }
}
