//! The requests that must wait for checksums from the drive, or for free space.
//!
//! The checksums of most blocks are not in memory. They are stored in *rows* of 16, one row for each *home*
//! (the place of up to 64 KiB of data), and the table has only each row's *digest*. Two kinds of request need
//! rows: a *fetch*, which stores an extent that a resync has copied, and a *description*, which lists or
//! hashes a replica's contents. On a nearly full drive, a fetch also waits for the packer to compress earlier
//! ones.
//!
//! A fetch, or one step of a description, is evaluated once to learn which rows it lacks, and again when it
//! has them. It keeps copies, so it does not depend on the size of the cache. Its result describes the moment
//! of the last evaluation.

use crate::context::Context;
use crate::event::{FetchedExtent, Source};
use crate::format::checksums::Row;
use crate::ids::LayerId;
use crate::replica::describe::Description;
use crate::state::Disk;
use crate::table::Allocation;
use crate::table::rows::{Copies, layers_of, page_of};
use proto::{Map, Time};
use std::collections::{BTreeSet, VecDeque};

/// The pages that one request loads at a time.
const LOADS_IN_FLIGHT: usize = 16;

/// The rows that one request has collected, and those that it lacks.
#[derive(Default)]
pub(crate) struct Collected {
    by_digest: Map<u64, Row>,
    missing: BTreeSet<u32>,
}

impl Collected {
    /// Returns the checksums of a layer's data blocks. They are meaningless if the row is then missing.
    pub fn checksums(&mut self, disk: &Disk, layer: LayerId) -> Row {
        let entry = disk.table.get(layer);

        // Loose blocks have their checksums in the map, so the row is needed only for data in the home.
        let uses_home = entry.states.data_mask().count_ones() > entry.loose.into();
        let mut row =
            if uses_home { self.collect_row(disk, layer).unwrap_or_default() } else { Row::default() };
        for (loose, _) in disk.table.loose(&entry) {
            row[loose.block as usize] = loose.checksum;
        }
        row
    }

    /// Takes a copy of a layer's row if it is in memory, and otherwise notes it as missing.
    fn collect_row(&mut self, disk: &Disk, layer: LayerId) -> Option<Row> {
        // The layer may change while the request waits. A row that is kept by its digest cannot be outdated.
        let digest = disk.table.get(layer).digest;
        let row = self.by_digest.get(&digest).copied().or_else(|| disk.rows.get(&disk.table, layer));
        if let Some(row) = row {
            self.by_digest.insert(digest, row);
        } else {
            self.missing.insert(layer.0);
        }
        row
    }

    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// Takes the missing rows that are in memory now, and loads the next pages.
    fn advance(&mut self, cx: &mut Context) {
        let mut from = 0;
        let mut loads = 0;
        while loads < LOADS_IN_FLIGHT
            && let Some(layer) = self.missing.range(from..).next().copied().map(LayerId)
        {
            self.missing.remove(&layer.0);
            if cx.disk().table.get(layer).allocation == Allocation::Owned
                && self.collect_row(cx.disk(), layer).is_none()
            {
                cx.load_checksums(page_of(layer), Copies::First);
                loads += 1;

                // This load also brings the other missing rows of the page.
                from = layers_of(page_of(layer)).end;
            }
        }
    }
}

/// A request to evaluate again.
pub(crate) enum Postponed {
    Describe(Box<Description>),
    Fetch(FetchedExtent),
}

/// The requests that wait.
#[derive(Default)]
pub(crate) struct WaitingRoom {
    requests: Vec<(Postponed, Collected)>,
    /// The fetches that wait for space, oldest first, each with the end of its wait.
    for_space: VecDeque<(FetchedExtent, Time)>,
}

impl WaitingRoom {
    pub fn add_for_space(&mut self, fetched: FetchedExtent, deadline: Time) {
        self.for_space.push_back((fetched, deadline));
    }

    /// Returns when the wait of the oldest fetch for space ends, or [`Time::NEVER`] if none waits.
    pub fn deadline(&self) -> Time {
        self.for_space.front().map_or(Time::NEVER, |(_, deadline)| *deadline)
    }

    pub fn take_for_space(&mut self) -> FetchedExtent {
        self.for_space.pop_front().expect("a fetch is waiting").0
    }

    pub fn add(&mut self, cx: &mut Context, request: Postponed, mut rows: Collected) {
        rows.advance(cx);
        self.requests.push((request, rows));
    }

    /// Returns the requests that are complete now that a page has been loaded.
    pub fn take_ready(&mut self, cx: &mut Context) -> Vec<(Postponed, Collected)> {
        for (_, rows) in &mut self.requests {
            rows.advance(cx);
        }
        self.requests.extract_if(.., |(_, rows)| rows.is_complete()).collect()
    }

    /// Forgets the requests whose response cannot be sent. Fetches stay, because the node counts them.
    pub fn on_source_closed(&mut self, source: Source) {
        self.requests.retain(
            |(request, _)| !matches!(request, Postponed::Describe(waiting) if waiting.to.source == source),
        );
    }
}
