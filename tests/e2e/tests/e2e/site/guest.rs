//! The site's guests, and the record of their requests that the history checker checks.

use crate::{BLOCK_SIZE, TestRng};
use anyhow::{Context, Result, anyhow, bail};
use client::nbd_client::{Client, Error, Settings};
use e2e::site::Disk;
use e2e::{Cluster, eventually};
use history_checker::history::Span;
use history_checker::{Checker, Entry, History, OpId, OpKind, Outcome, SnapshotNumber, VolumeNumber};
use load_generator::{BlockContent, Stamp};
use os::locked;
use rand::{Rng, SeedableRng};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

const BLOCK: u64 = BLOCK_SIZE as u64;
/// The blocks in a database's page, which is the unit of all writes.
const PAGE_BLOCKS: u64 = 2;
/// A guest uses this many regions, which are spread evenly over its disk and therefore over the drives.
const REGIONS: u64 = 8;
const RECONNECT_SECS: u64 = 300;

/// The requests of all guests, in their order.
#[derive(Default)]
pub struct Record {
    history: Mutex<History>,
    requests: AtomicU64,
    pub writes: AtomicU64,
}

/// An interval in the record, within which the cluster has captured the state of its volumes.
#[derive(Clone, Copy)]
pub struct Capture(usize);

impl Record {
    /// Appends an entry, and returns its index.
    fn push(&self, entry: Entry) -> usize {
        let mut history = locked(&self.history);
        history.0.push(entry);
        history.0.len() - 1
    }

    /// Runs `work`, during which the cluster takes snapshots or records a minute.
    pub fn capture<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(Capture, T)> {
        let snapshot = SnapshotNumber(self.requests.fetch_add(1, Relaxed));
        self.push(Entry::SnapshotRequested { snapshot });
        let result = work()?;
        Ok((Capture(self.push(Entry::SnapshotCreated { snapshot, volumes: Vec::new() })), result))
    }

    /// Reads the export at `uri`. [`Record::check`] then requires that this was the disk's state during `capture`.
    pub fn sample(&self, capture: Capture, layout: &Layout, uri: &str) -> Result<()> {
        let mut client = connect(uri, Settings::default())?;
        let mut values = Vec::new();
        for span in layout.regions() {
            let bytes = client.read(span.first * BLOCK, usize::try_from(span.count * BLOCK)?)?;
            values.extend(span.registers().zip(decode(span, &bytes).with_context(|| uri.to_owned())?));
        }
        client.disconnect();
        match &mut locked(&self.history).0[capture.0] {
            Entry::SnapshotCreated { volumes, .. } => volumes.push((layout.number, values)),
            other => unreachable!("a capture ends with {other:?}"),
        }
        Ok(())
    }

    /// Fails if any read or sample has returned the wrong data.
    pub fn check(&self) -> Result<history_checker::Counts> {
        Checker::check_history(&locked(&self.history)).map_err(|violation| anyhow!("{violation:?}"))
    }
}

/// A disk, and the parts of it that its guest uses.
#[derive(Clone)]
pub struct Layout {
    pub disk: Disk,
    pub number: VolumeNumber,
    pub region_pages: u64,
}

impl Layout {
    fn page(&self, region: u64, page: u64) -> Span {
        let distance = (self.disk.gib << 30) / BLOCK / REGIONS;
        Span {
            first: region % REGIONS * distance + page % self.region_pages * PAGE_BLOCKS,
            count: PAGE_BLOCKS,
        }
    }

    fn regions(&self) -> Vec<Span> {
        (0..REGIONS)
            .map(|region| Span { count: self.region_pages * PAGE_BLOCKS, ..self.page(region, 0) })
            .collect()
    }
}

/// A cluster to which guests can connect.
pub trait Exports: Sync {
    /// Returns the NBD URI of `volume` on `node`.
    fn uri(&self, node: &str, volume: &str) -> String;
}

impl Exports for Cluster {
    fn uri(&self, node: &str, volume: &str) -> String {
        Cluster::uri(self, node, volume)
    }
}

/// An NBD client with one request in flight. Like QEMU, it repeats a request after a lost connection.
pub struct Guest<'a> {
    pub layout: Layout,
    pub settings: Settings,
    cluster: &'a dyn Exports,
    record: &'a Record,
    client: Option<Client>,
    rng: TestRng,
    commits: u64,
    /// The duration of each request, including any wait for a connection.
    pub latencies: Vec<Duration>,
}

impl<'a> Guest<'a> {
    /// Returns a guest that attaches with its first request.
    pub fn new(layout: Layout, cluster: &'a dyn Exports, record: &'a Record) -> Self {
        let rng = TestRng::seed_from_u64(layout.number.0.into());
        let settings = Settings::default();
        Guest { layout, settings, cluster, record, client: None, rng, commits: 0, latencies: Vec::new() }
    }

    /// Acts like a database: it writes random pages and the next page of a circular log, flushes, and reads a page.
    pub fn commit(&mut self, pages: u32) -> Result<()> {
        let mut spans = Vec::from_iter((0..pages).map(|_| self.random_page()));
        spans.push(self.layout.page(0, self.commits));
        self.commits += 1;
        for span in spans {
            let value = self.record.writes.fetch_add(1, Relaxed) + 1;
            let mut data = vec![0; usize::try_from(span.count * BLOCK)?];
            for (index, block) in span.registers().zip(data.chunks_mut(BLOCK_SIZE)) {
                Stamp { run: 1, offset: index * BLOCK, sequence: value }.fill_compressible(block);
            }
            let kind = OpKind::Write { span, value, fua: false };
            let (op, ()) = self.request(kind, |client| client.write(span.first * BLOCK, &data))?;
            self.record.push(Entry::Complete { op, outcome: Outcome::Done });
        }
        let (op, ()) = self.request(OpKind::Flush, Client::flush)?;
        self.record.push(Entry::Complete { op, outcome: Outcome::Done });
        self.read_page()
    }

    pub fn read_page(&mut self) -> Result<()> {
        let span = self.random_page();
        self.read(span)
    }

    pub fn read_all(&mut self) -> Result<()> {
        self.layout.regions().into_iter().try_for_each(|span| self.read(span))
    }

    pub fn detach(&mut self, cluster: &Cluster) -> Result<()> {
        if let Some(client) = self.client.take() {
            client.disconnect();
        }
        cluster.wait(&self.layout.disk.name, "detached")
    }

    fn random_page(&mut self) -> Span {
        self.layout.page(self.rng.next_u64(), self.rng.next_u64())
    }

    fn read(&mut self, span: Span) -> Result<()> {
        let len = usize::try_from(span.count * BLOCK)?;
        let (op, bytes) =
            self.request(OpKind::Read { span }, |client| client.read(span.first * BLOCK, len))?;
        let values = decode(span, &bytes).with_context(|| self.layout.disk.name.clone())?;
        self.record.push(Entry::Complete { op, outcome: Outcome::Read(values) });
        Ok(())
    }

    /// Records the start of a request, and sends it. The caller records its outcome.
    fn request<T>(
        &mut self,
        kind: OpKind,
        send: impl Fn(&mut Client) -> Result<T, Error>,
    ) -> Result<(OpId, T)> {
        let op = OpId(self.record.requests.fetch_add(1, Relaxed));
        self.record.push(Entry::Invoke { op, volume: self.layout.number, client: 1, kind });
        let Disk { name, node, .. } = &self.layout.disk;
        let started = Instant::now();
        let result = match self.client.as_mut().map(&send) {
            None | Some(Err(Error::Io(_) | Error::Closed | Error::Request(nbd::Errno::Shutdown))) => {
                self.client = None;
                send(self.client.insert(connect(&self.cluster.uri(node, name), self.settings)?))
            }
            Some(result) => result,
        };
        self.latencies.push(started.elapsed());
        Ok((op, result.with_context(|| format!("the guest of {name} on {node} has seen an error"))?))
    }
}

fn connect(uri: &str, settings: Settings) -> Result<Client> {
    eventually(RECONNECT_SECS, || Ok(Client::connect(&uri.parse()?, settings)?))
        .with_context(|| format!("cannot open {uri}"))
}

/// Returns the number of the write that each block holds.
fn decode(span: Span, bytes: &[u8]) -> Result<Vec<u64>> {
    let value = |(index, block): (u64, &[u8])| match Stamp::read(block, index * BLOCK) {
        BlockContent::Zeroes => Ok(history_checker::ZERO),
        BlockContent::Stamped(stamp) => Ok(stamp.sequence),
        other => bail!("block {index} is damaged: {other:?}"),
    };
    span.registers().zip(bytes.chunks(BLOCK_SIZE)).map(value).collect()
}
