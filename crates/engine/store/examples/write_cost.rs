//! Measures the store's CPU time per random 4 KiB write at several queue depths. All I/O completes
//! immediately.
//!
//! Run it with `cargo run --release -p store --example write_cost`.
#![allow(clippy::disallowed_types, reason = "a benchmark needs a clock")]

#[path = "../tests/all/common.rs"]
mod common;

use proto::message::{Request, RequestFrame, Scope};
use proto::*;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::collections::VecDeque;
use store::layout::{Layout, Region};
use store::{Effect, Event, IoId, IoOp, IoResult, Store};

/// A drive that stores only its metadata, because all data blocks are equal.
struct Drive {
    medium: fake_drive::Medium,
    region: Region,
    data: Payload,
    queue: VecDeque<(IoId, IoOp)>,
}

impl Drive {
    /// Completes the store's I/O until there is none left.
    fn run(&mut self, store: &mut Store) {
        let metadata = self.region.start * 4096..self.region.data_start * 4096;
        loop {
            while let Some(effect) = store.poll() {
                match effect {
                    Effect::Io { io, op } => self.queue.push_back((io, op)),
                    Effect::Failed(failure) => panic!("{failure}"),
                    _ => {}
                }
            }
            let Some((io, op)) = self.queue.pop_front() else { break };
            let result = match op {
                IoOp::Read { offset, blocks } if offset < metadata.end => {
                    IoResult::Read(self.medium.get(offset, blocks))
                }
                IoOp::Read { blocks, .. } => IoResult::Read(self.data.slice(0, blocks as usize)),
                IoOp::Write { offset, .. } if metadata.contains(&offset) => {
                    self.medium.submit(io, op);
                    self.medium.complete(io)
                }
                IoOp::Write { .. } => IoResult::Written,
                IoOp::Discard { .. } => IoResult::Discarded,
                IoOp::Flush => IoResult::Flushed,
            };
            store.handle(Time(1), Event::Io { io, result });
        }
    }
}

fn main() {
    let size = 4u64 << 30;
    let mut drive = Drive {
        medium: common::formatted(size, None, false),
        region: Layout::for_size(size, None).expect("the size is valid").regions[0],
        data: Payload::copy_of(&[7; limits::EXTENT]),
        queue: VecDeque::new(),
    };
    let mut store = Store::new(common::mount_params(size, 1, 1));
    let mut run = |store: &mut Store| drive.run(store);
    run(&mut store);
    while !store.is_mounted() {
        store.handle(store.next_wake(), Event::Wake);
        run(&mut store);
    }
    store.handle(Time(1), Event::Confirmed);
    run(&mut store);
    let geometry = Geometry { size: 2 << 30, chunk_shift: 28 };
    let mut scope = common::scope();
    let send = |store: &mut Store, scope: Scope, request| {
        let frame = RequestFrame { token: 0, scope, request };
        store.handle(Time(1), Event::Request { source: common::SESSION, frame: frame.into() });
    };
    send(&mut store, scope, common::create(geometry, None, 1, &[common::INCARNATION.0; 8]));
    run(&mut store);
    store.handle(Time(1), Event::IterationEnd);
    run(&mut store);
    let payload = Payload::copy_of(&[7; 4096]);
    let template = common::record(RecordKind::Write, 1, 0, BlockRange::new(0, 1), &payload);
    let mut now = Time(1_000_000_000);
    for depth in [1u64, 32, 128] {
        let writes = 400_000u64;
        let mut seq = depth << 32;
        let start = std::time::Instant::now();
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        while seq < (depth << 32) + writes {
            for _ in 0..depth {
                seq += 1;
                let block: u32 = rng.random_range(0..8 * 65536);
                scope.chunk = ChunkIndex(block / 65536);
                scope.watermarks.committed = Version::new(Epoch(1), seq - depth);
                let range = BlockRange::new(block % 65536, 1);
                let version = Version::new(Epoch(1), seq);
                let record = Record { chunk: scope.chunk, range, version, ..template };
                let write = Request::Write { record, payload: payload.clone(), has_credit: true };
                send(&mut store, scope, write);
                run(&mut store);
            }
            now = now + Span::micros(depth * 10);
            store.handle(now, Event::IterationEnd);
            run(&mut store);
        }
        let micros = start.elapsed().as_secs_f64() * 1e6 / writes as f64;
        println!("depth {depth}: {micros:.2} us per write, {:?}", store.usage());
    }
}
