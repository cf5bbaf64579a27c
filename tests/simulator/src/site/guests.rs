//! The volumes of the site, and the guests that use them.

use super::cluster::{Address, Cluster, HOSTS, Output, SHARDS, drive_of};
use super::hardware::Hardware;
use crate::cluster::net::HostIndex;
use crate::rng::Rng;
use cluster::core::placement::new_chunks::Plan;
use cluster::stored::{self, Phase};
use proto::limits::{BLOCK, CHUNK_SHIFT_MIN, LEASE_EXPIRY_WAIT};
use proto::{BranchId, ExportId, Geometry, Map, PageBuf, Payload, ShardId, SnapshotId, Span, Ticket, Time};
use replication::{GuestData, GuestOp, GuestRequest};

pub const VOLUMES: usize = 48;
const MIB: u32 = 1 << 20;
/// Streams cycle through the first chunk of their volume, and small requests use the second.
const CHUNK_BYTES: u64 = 1 << (CHUNK_SHIFT_MIN + 1);
/// The requests that a stream has in flight.
const DEPTH: usize = 16;
const COMMIT_BYTES: u32 = 8 << 10;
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

/// Returns the slice that has a volume's copy on each of its hosts.
fn slice_of(volume: usize) -> u8 {
    u8::try_from(volume / HOSTS).expect("there are few volumes") % SHARDS
}

/// The behaviour of a guest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Writes 8 KiB and then flushes.
    Commit,
    /// Reads or writes 4 KiB now and then.
    Light,
    /// Writes the first chunk once.
    Fill,
    WriteStream,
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
}

pub struct Site {
    pub cluster: Cluster,
    pub results: Results,
    /// Restricts the measurement to the commits beside a paced job's reads, if set.
    pub bulk_read_within: Option<Span>,
    guests: Vec<Guest>,
    /// The guest of each request in flight.
    in_flight: Map<Ticket, usize>,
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
            last_id: 0,
            zeroes: PageBuf::zeroed(MIB as usize / BLOCK).freeze(),
            rng: Rng::new(1),
        };
        site.run(LEASE_EXPIRY_WAIT);
        for volume in 0..VOLUMES {
            let drives =
                hosts_of(volume).into_iter().map(|host| drive_of((host, slice_of(volume)))).collect();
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

    /// Returns a volume that has the hosts of volume 0, but no shard in common with it.
    pub fn volume_on_other_shards(&self) -> usize {
        let shards = |volume| [slice_of(volume), ShardId::index_of(self.branch(volume), SHARDS)];
        let is_apart = |volume: &usize| shards(*volume).iter().all(|shard| !shards(0).contains(shard));
        (0..VOLUMES).step_by(HOSTS).find(is_apart).expect("the volumes are spread over the shards")
    }

    /// Opens a volume on the host of its guest.
    pub fn attach(&mut self, volume: usize) -> Disk {
        self.open(hosts_of(volume)[0], volume, format!("v{volume}"))
    }

    /// Takes a snapshot of a volume, and opens it on `host`.
    pub fn open_snapshot(&mut self, volume: usize, host: HostIndex) -> Disk {
        let branch = self.branch(volume);
        let id = self.cluster.state.branches()[&branch].volume;
        let item = stored::SnapshotItem { volume: id, branch, name: "s".into(), id: SnapshotId(1) };
        self.cluster.apply(stored::SnapshotCreate { items: vec![item], ..Default::default() });
        self.run(Span::secs(1));
        self.open(host, volume, format!("v{volume}@s"))
    }

    fn open(&mut self, host: HostIndex, volume: usize, name: String) -> Disk {
        let at = (host, ShardId::index_of(self.branch(volume), SHARDS));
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
        match work {
            Work::Commit | Work::Light => self.pause(number),
            Work::Fill | Work::WriteStream | Work::ReadStream => (0..DEPTH).for_each(|_| self.issue(number)),
        }
    }

    fn pause(&mut self, number: usize) {
        let limit = if self.guests[number].work == Work::Commit { COMMIT_PAUSE_MAX } else { LIGHT_PAUSE_MAX };
        self.cluster.set_alarm(self.cluster.now + Span(self.rng.below(limit.0)), number);
    }

    fn issue(&mut self, number: usize) {
        let guest = &mut self.guests[number];
        let write = |offset, len: u32| {
            let data = GuestData { payload: self.zeroes.slice(0, len as usize / BLOCK) };
            GuestOp::Write { offset, len, data, fua: false }
        };
        let position = guest.requests * u64::from(MIB);
        let is_odd = guest.requests % 2 == 1;
        let log = CHUNK_BYTES + guest.requests / 2 * u64::from(COMMIT_BYTES) % (CHUNK_BYTES / 2);
        let table = 2 * CHUNK_BYTES - BLOCK as u64;
        let op = match guest.work {
            Work::Commit if is_odd => GuestOp::Flush,
            Work::Commit => write(log, COMMIT_BYTES),
            Work::Light if is_odd => GuestOp::Read { offset: table, len: 4096 },
            Work::Light => write(table, 4096),
            Work::Fill if position >= CHUNK_BYTES => return,
            Work::Fill | Work::WriteStream => write(position % CHUNK_BYTES, MIB),
            Work::ReadStream => GuestOp::Read { offset: position % CHUNK_BYTES, len: MIB },
        };
        guest.requests += 1;
        self.last_id += 1;
        let ticket = Ticket(self.last_id);
        self.in_flight.insert(ticket, number);
        self.cluster.request(guest.disk.0, guest.disk.1, GuestRequest { ticket, op });
    }

    fn on_completed(&mut self, number: usize) {
        let now = self.cluster.now;
        let guest = &self.guests[number];
        match guest.work {
            Work::Commit if guest.requests % 2 == 1 => self.issue(number),
            Work::Commit => {
                if self.bulk_read_within.is_none_or(|time| guest.began < self.cluster.last_bulk_read + time) {
                    self.results.commits.push(now.since(guest.began));
                }
                self.pause(number);
            }
            Work::Light => self.pause(number),
            Work::Fill | Work::WriteStream | Work::ReadStream => {
                self.results.bytes += u64::from(MIB);
                self.issue(number);
            }
        }
    }

    /// Forgets the results so far.
    pub fn reset(&mut self) {
        self.results = Results::default();
    }

    pub fn run_until(&mut self, condition: impl Fn(&Site) -> bool) {
        let deadline = self.cluster.now + WAIT_TIMEOUT;
        while !condition(self) {
            assert!(self.cluster.now < deadline, "the site makes no progress");
            match self.cluster.step() {
                Some(Output::Completed(ticket)) => {
                    let number = self.in_flight.remove(&ticket).expect("a request completes once");
                    self.on_completed(number);
                }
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
