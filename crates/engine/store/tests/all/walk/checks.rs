//! Checks that compare the store's state and responses with the model.

use super::world::{BLOCKS, BRANCH, BlockValue, CHUNKS, PendingRead, World};
use proto::message::{BlockState, Run, View};
use proto::{ChunkIndex, Generation, Payload};
use store::view::BlockView;

impl World {
    /// Returns the value of every block in a view, according to the store's metadata.
    pub fn content(&self, view: View) -> Result<Vec<BlockValue>, String> {
        let mut out = Vec::new();
        for chunk in 0..CHUNKS {
            for block in 0..BLOCKS {
                if let Some((state, _)) =
                    self.store.block(BRANCH, ChunkIndex(chunk), block, view, &self.medium)
                {
                    let value = self.model.value_of(state).ok_or(format!(
                        "block {block} of chunk {chunk} has a checksum that was never written"
                    ))?;
                    out.push(((chunk, block), value));
                }
            }
        }
        Ok(out)
    }
    /// Runs the checks that follow every step.
    pub fn check(&self) -> Result<(), String> {
        if !self.mounted {
            return Ok(());
        }
        self.store.check();
        for (at, value) in self.content(View::Head)? {
            self.model.allows(at, View::Head, value, false)?;
        }
        self.check_views(false)?;
        if self.steps.is_multiple_of(8) {
            self.check_data_zone()?;
        }
        Ok(())
    }
    /// Checks that sealed views never change while they are retained, and that only complete replicas serve
    /// them.
    pub fn check_views(&self, flushed_only: bool) -> Result<(), String> {
        let Some((index, open, retained)) = self.store.retention(BRANCH) else { return Ok(()) };
        if index.0 > self.snapshots.index || (index.0 < self.snapshots.confirmed && self.replicas.created) {
            return Err(format!(
                "list {index:?}, newest {}, confirmed {}",
                self.snapshots.index, self.snapshots.confirmed
            ));
        }
        for generation in 1..self.generation {
            let readable = Generation(generation) >= open || retained.contains(Generation(generation));
            if self.snapshots.retained.contains(&generation) && !readable {
                return Err(format!("{generation} is withdrawn: {retained:?} below {open:?}"));
            }
            for chunk in 0..CHUNKS {
                let serves = self.store.serves_snapshot(BRANCH, ChunkIndex(chunk), Generation(generation));
                if serves && !self.snapshots.held[chunk as usize].contains(&generation) {
                    return Err(format!("view {generation} of chunk {chunk} is served but incomplete"));
                }
            }
            if readable {
                for (at, value) in self.content(View::At(Generation(generation)))? {
                    self.model.allows(at, View::At(Generation(generation)), value, flushed_only)?;
                }
            }
        }
        Ok(())
    }
    /// Checks that an idle store holds no extent that no view references.
    pub fn check_space(&self) -> Result<(), String> {
        let snapshots = self.snapshots.retained.iter().map(|generation| View::At(Generation(*generation)));
        let views: Vec<View> = snapshots.chain([View::Head]).collect();
        for chunk in (0..CHUNKS).map(ChunkIndex) {
            let unseen = self.store.unreferenced_extents(BRANCH, chunk);
            if !unseen.is_empty() {
                let extents = self.store.extents(BRANCH, chunk);
                let markers = self.store.zero_extents(BRANCH, chunk);
                return Err(format!(
                    "{unseen:?} of {extents:?} {markers:?} were not freed; retained: {:?}",
                    self.snapshots.retained
                ));
            }
            for (extent, generation) in self.store.extents(BRANCH, chunk) {
                let sees = |v: &View| {
                    let mut blocks = extent * 16..extent * 16 + 16;
                    blocks.any(|block| self.store.generation(BRANCH, chunk, block, *v) == Some(generation))
                };
                if generation.0 < self.generation && !views.iter().any(sees) {
                    return Err(format!(
                        "extent {extent} of {chunk} was not freed in {generation}; retained: {:?}",
                        self.snapshots.retained
                    ));
                }
            }
        }
        Ok(())
    }
    /// Checks that the bytes in the data zone match their checksums, in every view that is not withdrawn.
    pub fn check_data_zone(&self) -> Result<(), String> {
        let Some((_, open, retained)) = self.store.retention(BRANCH) else { return Ok(()) };
        let sealed = (1..self.generation)
            .map(Generation)
            .filter(|generation| *generation >= open || retained.contains(*generation));
        for view in sealed.map(View::At).chain([View::Head]) {
            for (chunk, block) in (0..CHUNKS).flat_map(|c| (0..BLOCKS).map(move |block| (c, block))) {
                let at = ChunkIndex(chunk);
                let Some((BlockView::Data(sum), _)) = self.store.block(BRANCH, at, block, view, &self.medium)
                else {
                    continue;
                };
                let bytes = self.store.read_block(BRANCH, at, block, view, &self.medium);
                if bytes.map(|bytes| proto::record::Checksum::of(crate::common::CLUSTER, bytes.bytes()))
                    != Some(sum)
                {
                    return Err(format!(
                        "checksum mismatch in the data zone for block {block} of chunk {chunk} in {view:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that a read returned, for each block, a write no older than the last one acknowledged before
    /// it.
    pub fn check_read(
        &self,
        read: &PendingRead,
        runs: &[Run],
        sums: usize,
        payload: &Payload,
    ) -> Result<(), String> {
        let mut block = read.first;
        let mut data = 0;
        for run in runs {
            for _ in 0..run.count {
                let value = match run.state {
                    BlockState::Data => {
                        let bytes = payload.block(data);
                        data += 1;
                        u64::from_le_bytes(bytes[..8].try_into().unwrap())
                    }
                    BlockState::Zero => 0,
                    BlockState::Absent => self.model.unwritten,
                    BlockState::Bad => return Err(format!("bad block {block} of chunk {}", read.chunk)),
                };
                let history = self.model.visible((read.chunk, block), read.view);
                let oldest = read.oldest_allowed[(block - read.first) as usize];
                let allowed = history.iter().skip(oldest).any(|write| write.value == value)
                    || (history.is_empty() && value == self.model.unwritten);
                if !allowed {
                    return Err(format!(
                        "read of block {block} returned {value}, older than write {oldest} of {history:?}"
                    ));
                }
                block += 1;
            }
        }
        if data != payload.blocks() || data != sums {
            return Err("payload and runs differ".into());
        }
        Ok(())
    }
    /// Checks that a fence report lists every block written above its durable watermark.
    pub fn check_report(&self, report: &proto::message::FenceReport) -> Result<(), String> {
        if report.watermarks.durable > self.session.durable {
            return Err(format!(
                "durable mark {} is above the real watermark {}",
                report.watermarks.durable, self.session.durable
            ));
        }
        for (at, history) in &self.model.blocks {
            let state = self.store.block(BRANCH, ChunkIndex(at.0), at.1, View::Head, &self.medium);
            let Some((state, _)) = state else { continue };
            let Some(value) = self.model.value_of(state) else { continue };
            let Some(last) = history.iter().rposition(|write| write.value == value) else { continue };
            // Different discards have the same value, so assume the oldest of the adjacent ones.
            let first = (0..last).rev().take_while(|i| history[*i].value == value).last().unwrap_or(last);
            let write = &history[first];
            let listed = report
                .runs
                .iter()
                .any(|r| r.chunk.0 == at.0 && (r.first..r.first + r.count).contains(&(at.1 / 16)));
            if state != BlockView::Absent && write.version > report.watermarks.durable && !listed {
                let v = write.version;
                return Err(format!("block {at:?} ({v} {state:?}) is not reported: {history:?}"));
            }
        }
        Ok(())
    }
}
