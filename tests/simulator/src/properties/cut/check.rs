//! Checks the property against the simulated cluster.

use crate::cluster::disk::Block;
use crate::cluster::metad::CLUSTER;
use crate::counts::Property;
use crate::directed::Trigger;
use crate::properties::cut::{BlockAddress, Image, Key, VisibleBlock};
use crate::workload::cipher::decrypted;
use crate::workload::layout::{Layout, block_at, locate_block};
use crate::workload::operator::SnapshotRow;
use crate::world::World;
use history_checker::{Value, ZERO};
use proto::limits::BLOCK;
use proto::message::View;
use proto::record::Checksum;
use proto::{Level, ReplicaLocation};
use replication::ReadPiece;
use schedule::calendar::MINUTE;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

impl World {
    /// Drops the images of deleted views, and captures and checks those of newly sealed ones.
    pub fn snapshots_changed(&mut self) {
        if !self.scenario.has_views() {
            return;
        }
        let rows = self.snapshot_rows();
        let mut images = std::mem::take(&mut self.properties.cuts.images);
        // The image of a former parent still tells what the absent blocks of its clones must read as.
        let released = images.extract_if(.., |k, _| !self.metad.state_for(k.0).retained(k.0).contains(k.1));
        let is_origin =
            |k: &Key| self.volumes.iter().filter_map(|v| v.parent).any(|l| (l.branch, l.generation) == *k);
        self.properties.cuts.former_parents.extend(released.filter(|(k, _)| is_origin(k)));
        self.properties.cuts.incomplete.retain(|k| images.contains_key(k));
        self.properties.cuts.images = images;
        for row in rows.iter().filter(|r| r.sealed) {
            let key = (row.branch, row.generation);
            if let Entry::Vacant(new) = self.properties.cuts.images.entry(key) {
                new.insert(Image { volume: row.volume, own: BTreeMap::new(), seen: BTreeMap::new() });
                self.fill_image(key, true);
            }
            self.check_idle_minutes(row);
        }
        self.note_spoiled_blocks();
        let asked: Vec<String> =
            self.snapshots.requested.iter().filter(|(_, s)| !s.checked).map(|(n, _)| n.clone()).collect();
        for name in asked {
            self.check_cut(&name, &rows);
        }
    }

    /// Begins a cut of each volume if a new minute has started. The leader must not see the minute before this call.
    pub fn observe_minute(&mut self) {
        let minute_ms = self.wall_clock_ms() / MINUTE * MINUTE;
        if !self.has_rewind() || self.properties.cuts.minute_ms == minute_ms {
            return;
        }
        self.properties.cuts.minute_ms = minute_ms;
        for branch in Vec::from_iter(self.volumes.iter().filter_map(|volume| volume.branch)) {
            let number = self.begin_cut();
            self.properties.cuts.minutes.insert((branch, minute_ms), number);
        }
        self.on_trigger(Trigger::MinuteBegun);
    }

    /// Passes the minutes to the checker by which a rewind point has been extended.
    fn check_idle_minutes(&mut self, row: &SnapshotRow) {
        let stored = self.metad.state.snapshots().get(&(row.branch, row.generation));
        let Some(point) = stored.and_then(|stored| stored.rewind) else { return };
        for minute in point.first_ms / MINUTE + 1..=point.last_ms / MINUTE {
            if let Some(snapshot) = self.properties.cuts.minutes.remove(&(row.branch, minute * MINUTE)) {
                let volumes = vec![(self.volumes[row.volume].number, self.values_of(row))];
                self.record(history_checker::Entry::SnapshotCreated { snapshot, volumes });
                self.counts.checked(Property::IdleMinute, 1);
            }
        }
    }

    /// Passes a snapshot to the checker once all of its volumes are sealed.
    fn check_cut(&mut self, name: &str, rows: &[SnapshotRow]) {
        let Some(s) = self.snapshots.requested.get(name) else { return };
        let sealed_rows: Vec<&SnapshotRow> = rows.iter().filter(|r| r.name == name && r.sealed).collect();
        if sealed_rows.len() != s.volumes {
            return;
        }
        let number = s.number;
        let volumes =
            sealed_rows.iter().map(|r| (self.volumes[r.volume].number, self.values_of(r))).collect();
        if let Some(s) = self.snapshots.requested.get_mut(name) {
            s.checked = true;
        }
        self.trace.note(self.now, || format!("snapshot {name} is sealed"));
        self.record(history_checker::Entry::SnapshotCreated { snapshot: number, volumes });
        self.counts.checked(Property::Cut, 1);
    }

    /// Tries to fill the gaps in incomplete images from replicas that have become available.
    pub fn complete_images(&mut self) {
        for key in self.properties.cuts.incomplete.clone() {
            self.fill_image(key, false);
        }
    }

    /// Reads the missing blocks of an image. `sealed` means that the view was sealed just now, so that every
    /// in-sync replica has it even if its retention list does not include it yet.
    fn fill_image(&mut self, key: Key, sealed: bool) {
        let Some(mut image) = self.properties.cuts.images.remove(&key) else { return };
        let before = image.seen.len();
        let layout = self.volumes[image.volume].layout;
        let mut complete = true;
        for block in layout.each() {
            if let Err((property, text)) = self.fill_block(key, &mut image, &layout, block, sealed) {
                self.fail(property, text);
                break;
            }
            complete &= image.seen.contains_key(&locate_block(block));
        }
        let known = image.seen.len() > before;
        self.properties.cuts.images.insert(key, image);
        if complete {
            self.properties.cuts.incomplete.remove(&key);
        } else {
            self.properties.cuts.incomplete.insert(key);
        }
        if known && !sealed {
            self.update_clones_of(key);
        }
    }

    /// Reads one block from all available replicas, which must agree.
    fn fill_block(
        &mut self,
        (branch, generation): Key,
        image: &mut Image,
        layout: &Layout,
        block: u64,
        sealed: bool,
    ) -> Result<(), (&'static str, String)> {
        let at = locate_block(block);
        if image.seen.contains_key(&at) {
            return Ok(());
        }
        let Some(config) = self.metad.configuration(branch, at.0) else { return Ok(()) };
        let mut from = None;
        for m in config.in_sync().filter(|m| !self.promise.is_outdated(m.location.drive, (branch, at.0))) {
            let asked = if sealed {
                !self.in_doubt(m.location, branch)
            } else {
                self.serves_view(m.location, branch, at.0, generation)
            };
            let view = View::At(generation);
            let Some(held) = self.stored_block_in(m.location, branch, at.0, at.1, view).filter(|_| asked)
            else {
                continue;
            };
            let first = *image.own.entry(at).or_insert(held);
            self.counts.checked(Property::Views, 1);
            if first != held && self.promise.breach((branch, at.0)).is_none() {
                let text = format!(
                    "{branch} {generation} is sealed, but {} block {} is {held:?} on {} and {first:?} elsewhere",
                    at.0, at.1, m.location.drive
                );
                return Err(("VIEWS", text));
            }
            from.get_or_insert((m.location, held));
        }
        let Some((location, held)) = from else { return Ok(()) };
        if let Some(seen) = self.resolve_visible((branch, generation), location, held, layout, block)? {
            image.seen.insert(at, seen);
        }
        Ok(())
    }

    /// Resolves a block that the branch stores as `held` to the contents that a reader sees, if they are
    /// known.
    fn resolve_visible(
        &self,
        (branch, generation): Key,
        location: ReplicaLocation,
        held: Block,
        layout: &Layout,
        block: u64,
    ) -> Result<Option<VisibleBlock>, (&'static str, String)> {
        let at = locate_block(block);
        let values = vec![
            ZERO;
            usize::try_from(layout.of_block(block).count)
                .expect("a block has at most 8 registers")
        ];
        let zero = VisibleBlock { block: Block::Zero, values };
        match held {
            Block::Zero => Ok(Some(zero)),
            Block::Absent => {
                let v = self.volume_of_branch(branch).and_then(|v| self.volumes[v].parent);
                let Some(level) = v.filter(|layout| (block + 1) * BLOCK as u64 <= layout.size) else {
                    return Ok(Some(zero));
                };
                let Some(parent) = self.properties.cuts.parent(level) else {
                    return Err(("RETENTION", format!("{branch} has lost its parent's view {level:?}")));
                };
                let layout = self.volumes[parent.volume].layout;
                let beyond = !(layout.first..layout.first + layout.blocks).contains(&block);
                Ok(if beyond { Some(zero) } else { parent.seen.get(&at).cloned() })
            }
            // No read returns a value for a mark.
            Block::Data(Checksum::LOST) => Ok(Some(VisibleBlock { block: held, values: Vec::new() })),
            Block::Data(_) => {
                let view = View::At(generation);
                let Some(payload) = self.bytes_in(location, branch, at.0, at.1, view) else {
                    return Ok(None);
                };
                let payload = decrypted(self.key_of_branch(branch), block, payload.bytes());
                // The checksum is that of what a reader gets, whichever key the block is stored under.
                let held = match self.key_of_branch(branch) {
                    Some(_) => Block::Data(Checksum::of(CLUSTER, payload.bytes())),
                    None => held,
                };
                let piece = ReadPiece::Data { payload, skip: 0, len: 4096 };
                match layout.values(block * BLOCK as u64, BLOCK as u64, &[piece]) {
                    Ok(values) => Ok(Some(VisibleBlock { block: held, values })),
                    Err(odd) => {
                        let d = location.drive;
                        Err(("CUT", format!("{branch} {generation} {} block {} on {d}: {odd:?}", at.0, at.1)))
                    }
                }
            }
        }
    }

    /// Returns what a branch with this parent reads where it has no block, if that is known.
    pub fn inherited_block(&self, parent: Option<Level>, block: u64) -> Option<Block> {
        let Some(level) = parent.filter(|level| (block + 1) * BLOCK as u64 <= level.size) else {
            return Some(Block::Zero);
        };
        let image = self.properties.cuts.parent(level)?;
        let layout = self.volumes[image.volume].layout;
        if !(layout.first..layout.first + layout.blocks).contains(&block) {
            return Some(Block::Zero);
        }
        image.seen.get(&locate_block(block)).map(|seen| seen.block)
    }

    /// Returns the known register values of a snapshot.
    fn values_of(&self, row: &SnapshotRow) -> Vec<(u64, Value)> {
        let Some(image) = self.properties.cuts.images.get(&(row.branch, row.generation)) else {
            return vec![];
        };
        let layout = self.volumes[image.volume].layout;
        let of = |(at, seen): (&BlockAddress, &VisibleBlock)| {
            let registers = layout.of_block(block_at(*at)).registers();
            registers.zip(seen.values.clone()).collect::<Vec<_>>()
        };
        image.seen.iter().flat_map(of).collect()
    }
}
