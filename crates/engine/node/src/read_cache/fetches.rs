//! The read cache's own requests that are in flight, indexed so that a read finds those that it can wait for.
//!
//! A *fetch* brings a range of blocks from an [`Origin`]: one replica's copy of one chunk of a snapshot. It may first
//! try the *shared cache*, a Redis server that several nodes use. Several guests that read the same blocks, as the
//! clones of one image do when they boot, wait for the same fetch. A *token* identifies the fetch in its reply.

use super::Origin;
use crate::token::CACHE_BASE;
use cache::Reader;
use proto::limits::{BLOCK, FRAME_PAYLOAD_MAX};
use proto::message::Scope;
use proto::{BlockRange, Time};
use std::collections::{BTreeMap, BTreeSet};

/// The most blocks in one fetch.
pub(super) const BLOCKS_MAX: u32 = 256;

const _: () = assert!(BLOCKS_MAX as usize * BLOCK == FRAME_PAYLOAD_MAX);

/// Where a fetch is waiting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// In the shared cache. The range consists of whole extents.
    Shared,
    /// On the replica. With `fills_shared`, the shared cache lacked the blocks and will receive them.
    Replica { fills_shared: bool },
}

pub(super) struct Fetch {
    pub origin: Origin,
    /// The header of the read that caused the fetch.
    pub scope: Scope,
    pub reader: Reader,
    pub range: BlockRange,
    pub stage: Stage,
    /// When the current stage times out.
    pub deadline: Time,
    /// The ids of the reads that wait for it. Some may have ended.
    pub waiting: Vec<u64>,
}

#[derive(Default)]
pub(super) struct Fetches {
    by_token: BTreeMap<u64, Fetch>,
    /// The origin, first block and token of each fetch.
    by_position: BTreeSet<(Origin, u32, u64)>,
    /// The sum of their lengths.
    blocks: u64,
    last_token: u64,
}

impl Fetches {
    /// Adds a fetch under a new token, and returns that.
    pub fn insert(&mut self, fetch: Fetch) -> u64 {
        self.last_token += 1;
        let token = CACHE_BASE | self.last_token;
        self.by_position.insert((fetch.origin, fetch.range.first, token));
        self.blocks += u64::from(fetch.range.count);
        self.by_token.insert(token, fetch);
        token
    }

    pub fn remove(&mut self, token: u64) -> Option<Fetch> {
        let fetch = self.by_token.remove(&token)?;
        self.by_position.remove(&(fetch.origin, fetch.range.first, token));
        self.blocks -= u64::from(fetch.range.count);
        Some(fetch)
    }

    /// Removes and returns the fetches that satisfy `condition`.
    pub fn remove_if(&mut self, condition: impl Fn(&Fetch) -> bool) -> Vec<Fetch> {
        let tokens = self.by_token.iter().filter(|(_, fetch)| condition(fetch)).map(|(token, _)| *token);
        Vec::from_iter(tokens).into_iter().filter_map(|token| self.remove(token)).collect()
    }

    pub fn stage(&self, token: u64) -> Option<Stage> {
        self.by_token.get(&token).map(|fetch| fetch.stage)
    }

    /// Returns a fetch. The caller must not change its origin or range.
    pub fn get_mut(&mut self, token: u64) -> Option<&mut Fetch> {
        self.by_token.get_mut(&token)
    }

    /// Returns the token and range of each fetch from `origin` that has a block in common with `range`.
    pub fn overlapping(&self, origin: Origin, range: BlockRange) -> impl Iterator<Item = (u64, BlockRange)> {
        // No fetch is longer than `BLOCKS_MAX`, so one that begins earlier cannot reach the range.
        let candidates = (origin, range.first.saturating_sub(BLOCKS_MAX - 1), 0)..(origin, range.end(), 0);
        let fetches =
            self.by_position.range(candidates).map(|(.., token)| (*token, self.by_token[token].range));
        fetches.filter(move |(_, fetched)| fetched.overlaps(range))
    }

    /// Returns the number of blocks in flight.
    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    pub fn next_deadline(&self) -> Time {
        self.by_token.values().map(|fetch| fetch.deadline).min().unwrap_or(Time::NEVER)
    }
}
