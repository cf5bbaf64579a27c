//! The volumes of the site, and the guests that use them.

use super::cluster::{Address, Cluster, HOSTS, Output, SHARDS, drive_of};
use super::hardware::Hardware;
use super::queues::{DiskQueue, Frontend};
use crate::cluster::net::HostIndex;
use crate::rng::Rng;
use cluster::core::placement::new_chunks::Plan;
use cluster::stored::{self, Phase, setting_set::Setting};
use proto::limits::{BLOCK, CHUNK_SHIFT_MIN, LEASE_EXPIRY_WAIT};
use proto::{BranchId, ExportId, Geometry, Map, PageBuf, Payload, ShardId, SnapshotId, Span, Ticket, Time};
use replication::{GuestData, GuestOp, GuestRequest};
use schema::properties::{Property, Value};

pub const VOLUMES: usize = 48;
const MIB: u32 = 1 << 20;
/// Streams cycle through the first chunk of their volume, and small requests use the second.
const CHUNK_BYTES: u64 = 1 << (CHUNK_SHIFT_MIN + 1);
/// The requests that a stream has in flight.
const DEPTH: usize = 16;
/// The bytes that a Linux guest queues while it copies a file. Up to 160 MiB were measured.
const WRITEBACK_BYTES: u32 = 100 * MIB;
/// The length of a checkpoint's writes, and their number in flight.
const CHECKPOINT: (u32, usize) = (64 << 10, 128);
/// The longest pause between two commits.
const COMMIT_PAUSE_MAX: Span = Span::millis(1);
/// The longest pause between two requests of a lightly used volume, which makes 25 per second on average.
const LIGHT_PAUSE_MAX: Span = Span::millis(80);
/// The longest virtual time for which a condition is awaited.
const WAIT_TIMEOUT: Span = Span::secs(600);

/// Returns the hosts with a volume's copies. The first runs its guest. Each host has the same load.
pub fn hosts_of(volume: usize) -> [HostIndex; 3] {
    [0, 1, 3].map(|step| (volume + step) % HOSTS)
}

/// Returns the shard of a volume's session. As the planner would, the model puts its copies on that shard's slices.
fn shard_of(volume: usize) -> u8 {
    ShardId::index_of(BranchId(volume as u64 + 1), SHARDS)
}

/// Returns a volume that has the hosts of volume 0, and either the same shards or others.
pub fn neighbor(shares_shards: bool) -> usize {
    let mut others = (HOSTS..VOLUMES).step_by(HOSTS);
    others
        .find(|volume| (shard_of(*volume) == shard_of(0)) == shares_shards)
        .expect("the volumes are spread evenly")
}

/// The behaviour of a guest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Writes this many bytes and then flushes.
    Commit(u32),
    /// Reads or writes 4 KiB now and then.
    Light,
    /// Writes the first chunk once.
    Fill,
    /// Overwrites a quarter of the first chunk's blocks, at random.
    Scatter,
    WriteStream,
    /// A stream of writes as Linux queues them.
    Writeback(Frontend),
    /// Writes of 64 KiB with gaps between them.
    Checkpoint,
    ReadStream,
}

/// An open volume or snapshot.
#[derive(Clone, Copy)]
pub struct Disk(Address, ExportId);

struct Guest {
    disk: Disk,
    work: Work,
    requests: u64,
    /// When the current commit began.
    began: Time,
}

/// The results since the last [`Site::reset`].
#[derive(Default)]
pub struct Results {
    /// The bytes that the streams have moved.
    pub bytes: u64,
    /// The latency of each commit that ended within [`Site::bulk_read_within`] of a bulk read.
    pub commits: Vec<Span>,
    /// The longest time in which no request of a stream has completed.
    pub stall: Span,
    last_progress: Option<Time>,
}

pub struct Site {
    pub cluster: Cluster,
    pub results: Results,
    /// Restricts the measurement to the commits beside a paced job's reads, if set.
    pub bulk_read_within: Option<Span>,
    guests: Vec<Guest>,
    /// The guest and the length of each request that has not completed.
    in_flight: Map<Ticket, (usize, u32)>,
    /// The disks whose requests do not go straight to blockd.
    queues: Map<ExportId, DiskQueue>,
    last_id: u64,
    /// The data of all writes. The simulated drives need no memory for zeroes, and the engine treats them as any data.
    zeroes: Payload,
    rng: Rng,
}

impl Site {
    /// Starts the cluster, and creates the volumes.
    pub fn new(hardware: Hardware) -> Site {
        let mut site = Site {
            cluster: Cluster::new(hardware),
            results: Results::default(),
            bulk_read_within: None,
            guests: Vec::new(),
            in_flight: Map::default(),
            queues: Map::default(),
            last_id: 0,
            zeroes: PageBuf::zeroed(MIB as usize / BLOCK).freeze(),
            rng: Rng::new(1),
        };
        site.run(LEASE_EXPIRY_WAIT);
        for volume in 0..VOLUMES {
            let drives =
                hosts_of(volume).into_iter().map(|host| drive_of((host, shard_of(volume)))).collect();
            site.cluster.apply(stored::VolumeCreate {
                name: format!("v{volume}"),
                geometry: Geometry { size: 2 * CHUNK_BYTES, chunk_shift: CHUNK_SHIFT_MIN + 1 },
                plan: Plan { groups: vec![drives], chunks: vec![0; 2] },
                ..Default::default()
            });
        }
        site.run_until(|site| {
            let mut branches = site.cluster.state.branches().values();
            branches.all(|branch| branch.phase() == Phase::Ready && branch.session.is_none())
        });
        site
    }

    fn branch(&self, volume: usize) -> BranchId {
        self.cluster.state.volume_named(&format!("v{volume}")).expect("the volume exists").1.branch
    }

    /// Opens a volume on the host of its guest.
    pub fn attach(&mut self, volume: usize) -> Disk {
        self.open(hosts_of(volume)[0], volume, format!("v{volume}"))
    }

    /// Takes a snapshot of a volume, and opens it on `host`.
    pub fn open_snapshot(&mut self, volume: usize, host: HostIndex) -> Disk {
        self.snapshot(volume);
        self.open(host, volume, format!("v{volume}@s"))
    }

    /// Takes a snapshot of a filled volume, and then changes a quarter of its blocks.
    pub fn fragment(&mut self, volume: usize, disk: Disk) {
        self.snapshot(volume);
        self.start(disk, Work::Scatter);
        self.run_until(|site| site.in_flight.is_empty());
    }

    /// Waits until the local copy of a filled volume is compressed.
    pub fn compress(&mut self, volume: usize) {
        self.cluster.apply(stored::SettingSet { setting: Some(Setting::SettleTime(1000)) });
        let id = self.cluster.state.branches()[&self.branch(volume)].volume;
        let edit = stored::PropertyEdit { property: Property::Compression, value: Some(Value::switch(true)) };
        self.cluster.apply(stored::VolumeSet { volume: id, edits: vec![edit], ..Default::default() });
        while self.cluster.saved_bytes(hosts_of(volume)[0]) < CHUNK_BYTES / 8 * 7 {
            assert!(self.cluster.now < Time::ZERO + WAIT_TIMEOUT, "the volume is not compressed");
            self.run(Span::secs(1));
        }
    }

    fn snapshot(&mut self, volume: usize) {
        let branch = self.branch(volume);
        let id = self.cluster.state.branches()[&branch].volume;
        let item = stored::SnapshotItem { volume: id, branch, name: "s".into(), id: SnapshotId(1) };
        self.cluster.apply(stored::SnapshotCreate { items: vec![item], ..Default::default() });
        self.run(Span::secs(1));
    }

    fn open(&mut self, host: HostIndex, volume: usize, name: String) -> Disk {
        assert_eq!(ShardId::index_of(self.branch(volume), SHARDS), shard_of(volume));
        let at = (host, shard_of(volume));
        self.last_id += 1;
        let export = ExportId(self.last_id);
        self.cluster.open(at, export, name);
        self.run_until(|site| site.cluster.open_exports.contains(&export));
        Disk(at, export)
    }

    /// Writes the part of a volume that streams use.
    pub fn fill(&mut self, disk: Disk) {
        self.start(disk, Work::Fill);
        self.run_until(|site| site.in_flight.is_empty());
    }

    pub fn start(&mut self, disk: Disk, work: Work) {
        let number = self.guests.len();
        self.guests.push(Guest { disk, work, requests: 0, began: self.cluster.now });
        let depth = match work {
            Work::Commit(_) | Work::Light => return self.pause(number),
            Work::Fill | Work::Scatter | Work::WriteStream | Work::ReadStream => DEPTH,
            Work::Checkpoint => CHECKPOINT.1,
            Work::Writeback(frontend) => {
                self.queues.insert(disk.1, DiskQueue::new(frontend));
                (WRITEBACK_BYTES / frontend.limits().1) as usize
            }
        };
        for _ in 0..depth {
            self.issue(number);
        }
    }

    fn pause(&mut self, number: usize) {
        let limit = if self.guests[number].work == Work::Light { LIGHT_PAUSE_MAX } else { COMMIT_PAUSE_MAX };
        self.cluster.set_alarm(self.cluster.now + Span(self.rng.below(limit.0)), number);
    }

    /// Returns the next request of a guest, or `None` if its work is done.
    fn next_op(&mut self, number: usize) -> Option<GuestOp> {
        let Guest { work, requests, .. } = self.guests[number];
        let write = |offset, len: u32| {
            let data = GuestData { payload: self.zeroes.slice(0, len as usize / BLOCK) };
            GuestOp::Write { offset, len, data, fua: false }
        };
        let position = |stride: u32| requests * u64::from(stride) % CHUNK_BYTES;
        let is_odd = requests % 2 == 1;
        let table = 2 * CHUNK_BYTES - BLOCK as u64;
        let blocks = CHUNK_BYTES / BLOCK as u64;

        Some(match work {
            Work::Commit(_) if is_odd => GuestOp::Flush,
            Work::Commit(len) => write(CHUNK_BYTES + requests / 2 * u64::from(len) % (CHUNK_BYTES / 2), len),
            Work::Light if is_odd => GuestOp::Read { offset: table, len: 4096 },
            Work::Light => write(table, 4096),
            Work::Fill if requests * u64::from(MIB) >= CHUNK_BYTES => return None,
            Work::Fill | Work::WriteStream => write(position(MIB), MIB),
            Work::Scatter if requests >= blocks / 4 => return None,
            Work::Scatter => write(self.rng.below(blocks) * BLOCK as u64, 4096),
            Work::Writeback(frontend) => write(position(frontend.limits().1), frontend.limits().1),
            Work::Checkpoint => write(position(3 * CHECKPOINT.0), CHECKPOINT.0),
            Work::ReadStream => GuestOp::Read { offset: position(MIB), len: MIB },
        })
    }

    fn issue(&mut self, number: usize) {
        let Some(op) = self.next_op(number) else { return };
        let guest = &mut self.guests[number];
        guest.requests += 1;
        self.last_id += 1;
        let ticket = Ticket(self.last_id);
        let len = if let GuestOp::Read { len, .. } | GuestOp::Write { len, .. } = op { len } else { 0 };
        self.in_flight.insert(ticket, (number, len));

        let (disk, request) = (guest.disk, GuestRequest { ticket, op });
        match self.queues.get_mut(&disk.1) {
            Some(queue) => queue.push(request, matches!(guest.work, Work::Commit(_))),
            None => self.cluster.request(disk.0, disk.1, request),
        }
        self.fill_slots(disk);
    }

    fn fill_slots(&mut self, disk: Disk) {
        while let Some(request) = self.queues.get_mut(&disk.1).and_then(DiskQueue::pop) {
            self.cluster.request(disk.0, disk.1, request);
        }
    }

    fn on_completed(&mut self, ticket: Ticket) {
        let (number, len) = self.in_flight.remove(&ticket).expect("a request completes once");
        let Guest { disk, work, requests, began } = self.guests[number];
        if let Some(queue) = self.queues.get_mut(&disk.1) {
            queue.complete(ticket);
        }
        self.fill_slots(disk);

        let now = self.cluster.now;
        match work {
            Work::Commit(_) if requests % 2 == 1 => self.issue(number),
            Work::Commit(_) => {
                if self.bulk_read_within.is_none_or(|time| began < self.cluster.last_bulk_read + time) {
                    self.results.commits.push(now.since(began));
                }
                self.pause(number);
            }
            Work::Light => self.pause(number),
            _ => {
                self.results.bytes += u64::from(len);
                let previous = self.results.last_progress.replace(now).unwrap_or(now);
                self.results.stall = self.results.stall.max(now.since(previous));
                self.issue(number);
            }
        }
    }

    /// Forgets the results so far.
    pub fn reset(&mut self) {
        self.results = Results::default();
        self.cluster.bytes_sent.fill(0);
    }

    pub fn run_until(&mut self, condition: impl Fn(&Site) -> bool) {
        let deadline = self.cluster.now + WAIT_TIMEOUT;
        while !condition(self) {
            assert!(self.cluster.now < deadline, "the site makes no progress");
            match self.cluster.step() {
                Some(Output::Completed(ticket)) => self.on_completed(ticket),
                Some(Output::Alarm(number)) => {
                    self.guests[number].began = self.cluster.now;
                    self.issue(number);
                }
                None => {}
            }
        }
    }

    pub fn run(&mut self, duration: Span) {
        let end = self.cluster.now + duration;
        self.run_until(|site| site.cluster.now >= end);
    }
}
