//! Opens snapshots, reads them, and checks the results.

use crate::cluster::disk::Block;
use crate::cluster::host::Input;
use crate::cluster::metad::CLUSTER;
use crate::cluster::net::HostIndex;
use crate::counts::{Operator, Property};
use crate::workload::layout::locate_block;
use crate::workload::operator::SnapshotRow;
use crate::workload::readers::{ExportKey, ReadKind, Reader};
use crate::world::{Phase, Scheduled, World};
use history_checker::ZERO;
use node::{Event, ResumePoint};
use proto::limits::BLOCK;
use proto::message::{BlockState, Run};
use proto::record::Checksum;
use proto::{BranchId, ExportId, Generation, Payload, Span, Ticket};
use replication::{GuestError, GuestOp, GuestReply, GuestRequest, ReadPiece};
use std::collections::BTreeMap;
use std::ops::Range;

/// Blocks per request.
const BLOCKS_PER_READ: u64 = 24;

impl World {
    /// Starts a reader of a sealed snapshot.
    pub fn open_reader(&mut self, row: &SnapshotRow, host: HostIndex) {
        if !self.hosts[host].runs() || !row.sealed {
            return;
        }
        self.counts.operator(Operator::Read);
        let run_id = self.hosts[host].run_id;
        let export = ExportId(self.rng.next() >> 1);
        let name = format!("{}@{}", self.volumes[row.volume].name, row.name);
        let kind = self.draw_read_kind(row);
        let reader = Reader {
            kind,
            name: name.clone(),
            volume: row.volume,
            key: (row.branch, row.generation),
            id: None,
            in_flight: BTreeMap::new(),
            next: 0,
            since: self.now,
            asked_at: self.now,
        };
        self.readers.open.insert((host, run_id, export), reader);
        self.input(host, run_id, Input::Event(Event::OpenExport { export, volume: name }));
    }

    fn draw_read_kind(&mut self, row: &SnapshotRow) -> ReadKind {
        if self.scenario.operator.clones == 0 || self.rng.permille(600) {
            return ReadKind::Data;
        }
        let older = (row.branch, Generation(0))..(row.branch, row.generation);
        let older: Vec<Generation> = self.properties.cuts.images.range(older).map(|((_, g), _)| *g).collect();
        let none = older.is_empty() || self.rng.permille(300);
        if none { ReadKind::Status } else { ReadKind::Changes(self.rng.pick(&older)) }
    }

    /// Starts reading if the opened export belongs to a reader, and returns whether it does.
    pub fn reader_opened(&mut self, at: ExportKey, point: ResumePoint) -> bool {
        let Some(reader) = self.readers.open.get_mut(&at) else { return false };
        if let ResumePoint::Snapshot { id, .. } = point {
            reader.id = Some(id);
        }
        self.reader_next_request(at);
        true
    }

    fn reader_next_request(&mut self, at: ExportKey) {
        let Some(reader) = self.readers.open.get_mut(&at) else { return };
        let layout = self.volumes[reader.volume].layout;
        if reader.next >= layout.blocks {
            return self.close_reader(at);
        }
        self.readers.tickets += 1;
        // Keep these tickets distinct from those of the guests.
        let ticket = Ticket(1 << 40 | self.readers.tickets);
        let first = layout.first + reader.next;
        let count = BLOCKS_PER_READ.min(layout.blocks - reader.next);
        reader.in_flight.insert(ticket, (first, count));
        reader.next += count;
        reader.asked_at = self.now;
        let offset = first * BLOCK as u64;
        let len = count * BLOCK as u64;
        let op = match reader.kind {
            ReadKind::Data => {
                GuestOp::Read { offset, len: u32::try_from(len).expect("the request length fits in u32") }
            }
            ReadKind::Status => GuestOp::Map { offset, len },
            ReadKind::Changes(since) => GuestOp::Changes { offset, len, since },
        };
        let request = GuestRequest { ticket, op };
        self.schedule_input(at, Input::Event(Event::Guest { export: at.2, request }));
    }

    fn close_reader(&mut self, at: ExportKey) {
        self.readers.open.remove(&at);
        self.schedule_input(at, Input::Event(Event::CloseExport { export: at.2 }));
    }

    fn schedule_input(&mut self, at: ExportKey, input: Input) {
        self.schedule(Span(1), Scheduled::Input { host: at.0, run_id: at.1, input });
    }

    /// Checks a result if the export belongs to a reader, and returns whether it does.
    pub fn complete_reader_request(
        &mut self,
        at: ExportKey,
        ticket: Ticket,
        result: &Result<GuestReply, GuestError>,
    ) -> bool {
        let Some(reader) = self.readers.open.get_mut(&at) else { return false };
        let Some((first, count)) = reader.in_flight.remove(&ticket) else { return true };
        // A rolled-back volume keeps its earlier snapshots and takes them into the trash.
        let name = reader.name.clone();
        let key = reader.key;
        let kind = reader.kind;
        let volume = reader.volume;
        let asked_at = reader.asked_at;
        let current_id = self.metad.state.snapshots().get(&key).map(|row| row.id.0);
        let has_new_id = reader.id.zip(current_id).is_some_and(|(opened, current)| opened != current);
        let chunks = (first..first + count).map(|block| locate_block(block).0).collect();
        match result {
            Ok(GuestReply::Read(pieces)) => {
                self.check_reader_data(&name, key, first, count, pieces);
                self.reader_next_request(at);
            }
            Ok(GuestReply::Map(runs)) => {
                self.check_reader_status(&name, key, kind, first, runs);
                self.reader_next_request(at);
            }
            // The node is shutting down, or the snapshot was deleted.
            Err(GuestError::SessionClosed) => {}
            // `accept-stale` or a rescue has replaced the snapshot, and the reader must not mix the two.
            Err(GuestError::Io) if has_new_id => self.close_reader(at),
            Err(_) if matches!(kind, ReadKind::Changes(since) if !self.metad.state.retained(key.0).contains(since)) =>
            {
                self.close_reader(at);
            }
            Err(GuestError::Io)
                if kind == ReadKind::Data && self.has_mark(volume, key, first..first + count) =>
            {
                self.reader_next_request(at);
            }
            // Such a read can fail before the node has learned of a deletion, and the export then stays open.
            Err(GuestError::Io)
                if kind == ReadKind::Data && self.may_be_unreadable(key.0, &chunks, asked_at) =>
            {
                self.close_reader(at)
            }
            Err(_) if self.volumes[volume].trashed || self.is_trashed(key) => {
                // A data reader waits for its export to be closed. Status queries can also fail for other
                // reasons.
                if kind != ReadKind::Data {
                    self.close_reader(at);
                }
            }
            Err(GuestError::Io)
                if self.lineage(key.0).any(|branch| self.branch_lacks_usable_replica(branch)) =>
            {
                self.close_reader(at)
            }
            other => {
                self.fail("VIEWS", format!("a reader of {name} got {other:?} although the snapshot exists"))
            }
        }
        true
    }

    /// Returns whether the snapshot may have a block in this range that is marked lost.
    fn has_mark(&self, volume: usize, key: (BranchId, Generation), mut blocks: Range<u64>) -> bool {
        // A deleted snapshot has no image, but its export stays open until the node learns of the deletion.
        let Some(image) = self.properties.cuts.images.get(&key) else {
            return blocks.any(|block| self.was_ever_marked(volume, block));
        };
        blocks.filter(|block| self.was_ever_marked(image.volume, *block)).any(|block| {
            let seen = image.seen.get(&locate_block(block));
            seen.is_none_or(|seen| seen.block == Block::Data(Checksum::LOST))
                || self.may_read_old_snapshot(key.0, block)
        })
    }

    fn check_reader_data(
        &mut self,
        name: &str,
        key: (BranchId, Generation),
        first: u64,
        count: u64,
        pieces: &[ReadPiece],
    ) {
        let Some(image) = self.properties.cuts.images.get(&key) else { return };
        let bytes = bytes_of(pieces);
        if bytes.len() as u64 != count * BLOCK as u64 {
            return self
                .fail("VIEWS", format!("a reader of {name} got the wrong length: {} bytes", bytes.len()));
        }
        let mut wrong = None;
        let mut checked = 0;
        for (b, bytes) in (first..).zip(bytes.as_chunks::<BLOCK>().0) {
            let (chunk, block) = locate_block(b);
            let Some(kept) = image.seen.get(&(chunk, block)).map(|s| s.block) else { continue };
            checked += 1;
            let same = match kept {
                Block::Zero | Block::Absent => bytes.iter().all(|x| *x == 0),
                Block::Data(sum) => sum == Checksum::of(CLUSTER, bytes),
            };
            // Beyond the promise, the data must still be that of a write to this block.
            let is_old = || {
                let piece = ReadPiece::Data { payload: Payload::copy_of(bytes), skip: 0, len: 4096 };
                let layout = self.volumes[image.volume].layout;
                self.may_read_old_snapshot(key.0, b)
                    && layout.values(b * BLOCK as u64, BLOCK as u64, &[piece]).is_ok()
            };
            if !same && !is_old() {
                wrong = Some(format!(
                    "a reader of {name} got data that differs from {kept:?} in {chunk} block {block}"
                ));
            }
        }
        self.counts.checked(Property::Readers, checked);
        if let Some(text) = wrong {
            self.fail("VIEWS", text);
        }
    }

    /// Returns whether the snapshot is deleted or its volume is in the trash.
    fn is_trashed(&self, key: (BranchId, Generation)) -> bool {
        let state = &self.metad.state;
        state.snapshots().get(&key).is_none_or(|s| state.trash().contains_key(&s.volume))
    }

    /// Checks a block status or changed-blocks reply. It may conservatively report data, but a block reported
    /// as zero or unchanged must really be so.
    fn check_reader_status(
        &mut self,
        name: &str,
        key: (BranchId, Generation),
        kind: ReadKind,
        first: u64,
        runs: &[Run],
    ) {
        let images = &self.properties.cuts.images;
        let Some(image) = images.get(&key) else { return };
        let older = match kind {
            ReadKind::Changes(since) => images.get(&(key.0, since)),
            ReadKind::Data | ReadKind::Status => None,
        };
        let states = runs.iter().flat_map(|reader| (0..reader.count).map(|_| reader.state));
        let mut checked = 0;
        let mut wrong = None;
        for (b, state) in (first..).zip(states) {
            let at = locate_block(b);
            let Some(seen) = image.seen.get(&at) else { continue };
            let good = match (kind, state) {
                (ReadKind::Status, BlockState::Zero | BlockState::Absent) => {
                    seen.block != Block::Data(Checksum::LOST) && seen.values.iter().all(|v| *v == ZERO)
                }
                (ReadKind::Changes(_), BlockState::Absent) => {
                    older.and_then(|o| o.seen.get(&at)).is_none_or(|o| o.values == seen.values)
                }
                _ => continue,
            };
            checked += 1;
            if !good && !self.may_read_old_snapshot(key.0, b) {
                wrong = Some(format!(
                    "a reader of {name} got the wrong state {state:?} ({kind:?}) for {} block {}",
                    at.0, at.1
                ));
            }
        }
        self.counts.checked(Property::Status, checked);
        if let Some(text) = wrong {
            self.fail("VIEWS", text);
        }
    }

    /// Forgets a closed export, and returns whether it belonged to a reader.
    pub fn end_reader(&mut self, at: ExportKey) -> bool {
        self.readers.open.remove(&at).is_some()
    }

    pub fn end_readers_on(&mut self, host: HostIndex) {
        self.readers.open.retain(|at, _| at.0 != host);
    }

    /// Describes a reader that has not finished during the recovery phase, if there is one.
    pub fn unfinished_reader(&self) -> Option<String> {
        let rest = matches!(self.phase, Phase::Recovery { .. });
        let (at, reader) = self.readers.open.iter().next().filter(|_| rest)?;
        Some(format!(
            "a reader of {} on n{} has been waiting since {:?}",
            reader.name,
            at.0 + 1,
            reader.since
        ))
    }
}

fn bytes_of(pieces: &[ReadPiece]) -> Vec<u8> {
    let mut out = Vec::new();
    for p in pieces {
        match p {
            ReadPiece::Zero { bytes } => out.resize(out.len() + *bytes as usize, 0),
            ReadPiece::Data { payload, skip, len } => {
                out.extend_from_slice(&payload.bytes()[*skip as usize..(*skip + *len) as usize]);
            }
        }
    }
    out
}
